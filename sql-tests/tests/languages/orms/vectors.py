"""Merges a table of sqlite-vec that a branch has created, changed or dropped."""

import sqlite3

import sqlite_vec

from cases import case, run_case
from expecting import assert_equal, raises
from harness import duckdb

FILL = """WITH n(i) AS (SELECT {} UNION ALL SELECT i + 1 FROM n WHERE i < {})
    INSERT INTO v(rowid, e, label, note) SELECT i, json_array(i, i), 'a label of some length ' || i, '' || i FROM n;"""
CREATE = "CREATE VIRTUAL TABLE v USING vec0(e float[2], label text, +note text, chunk_size=8);"


def connect(branch):
    db = sqlite3.connect(
        f"file:shop.maniac?vfs=maniac&branch={branch}", uri=True, isolation_level=None
    )
    db.enable_load_extension(True)
    sqlite_vec.load(db)
    return db


def content(db):
    """Returns the rows of sqlite-vec's shadow tables, and of `v_own`."""
    tables = db.execute(
        "SELECT name FROM sqlite_schema WHERE name LIKE 'v_%' AND type = 'table'"
    ).fetchall()
    return {name: db.execute(f"SELECT _rowid_, * FROM {name}").fetchall() for (name,) in tables}


@case(packages="orms", stderr="empty")
def sqlite_vec_is_merged_exactly_and_left_out_of_mirrors():
    main = connect("main")
    main.executescript("CREATE TABLE v_own(x); SELECT maniac_branch_create('dev')")
    dev = connect("dev")

    for change in (
        CREATE + FILL.format(1, 40) + "DELETE FROM v WHERE rowid <= 16",
        "DROP TABLE v",
        CREATE + FILL.format(1, 8),
        FILL.format(9, 40)
        + "DELETE FROM v WHERE rowid <= 8; UPDATE v SET e = '[99, 99]' WHERE rowid = 9",
    ):
        dev.executescript(change)
        (before,) = main.execute("SELECT maniac_head()").fetchone()
        main.execute("SELECT maniac_merge('dev')").fetchall()
        assert content(main) == content(dev), change
    nearest = "SELECT rowid, note FROM v WHERE e MATCH '[20, 20]' AND k = 1"
    assert_equal(main.execute(nearest).fetchall(), [(20, "20")])

    # Applying the last change as a changeset is a conflict.
    main.execute("SELECT maniac_branch_create('old', 'main', ?)", [before]).fetchall()
    changeset = main.execute("SELECT maniac_changeset(?, maniac_head())", [before]).fetchone()
    old = connect("old")
    with raises(sqlite3.Error, "conflict"):
        old.execute("SELECT maniac_apply(?)", changeset).fetchall()
    assert_equal(old.execute("SELECT kind FROM maniac_conflicts").fetchall(), [("virtual table",)])

    # A mirror has neither the virtual table nor its shadow tables.
    for db in main, dev, old:
        db.close()
    run = duckdb("CALL maniac_attach('shop.maniac')")
    tables = run("SELECT table_name FROM duckdb_tables() WHERE table_name LIKE 'v%'")
    assert_equal(tables, ["v_own"])


run_case(globals())
