"""Each option of DuckLake's ATTACH gives a correct mirror, or is refused."""

import datetime
import os
import pathlib
import re
import subprocess
import tempfile

from cases import case, run_case
from lake_catalog import TOOLS, DuckDB, Postgres, open_store, refused

ATTACH = "CALL maniac_attach('shop.maniac', lake := 'lake'{})"


def check(options, catalog="lake.ducklake", before=None, after="", mirror=""):
    """Mirrors the values that need guards, across a kill and a maintenance."""
    os.chdir(tempfile.mkdtemp(dir=HOME))
    db = open_store()
    db.executescript("""CREATE TABLE t(id INTEGER PRIMARY KEY, x REAL, v TEXT);
        WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT 2000) INSERT INTO t SELECT i, i, 'a' FROM s""")

    def start():
        run = DuckDB(":memory:", "DATA_PATH 'unused'")
        run(
            f"DETACH lake; LOAD '{TOOLS}/httpfs.duckdb_extension'; LOAD '{TOOLS}/sqlite_scanner.duckdb_extension'; {before or ''}"
        )
        run(f"ATTACH 'ducklake:{catalog}' AS lake ({options}); {ATTACH.format(mirror)}; {after}")
        return run

    def commit(*statements):
        for sql in statements:
            db.execute(sql)
            run("CALL maniac_wait('shop')")

    def assert_equal():
        for condition in "true", "v = 'a'":
            rows = run(f"SELECT id, x::VARCHAR, v FROM lake.shop.t WHERE {condition} ORDER BY id")
            assert [(id, float(x), v) for id, x, v in rows] == db.execute(
                f"SELECT * FROM t WHERE {condition}"
            ).fetchall(), options

    run = start()
    commit(*["INSERT INTO t(x, v) VALUES (1, 'b')"] * 3, "DELETE FROM t WHERE id BETWEEN 9 AND 300")

    run.kill()
    run = start()
    commit(
        f"UPDATE t SET x = 0.41000000000000003, v = '{'日' * 90}' WHERE id = 1",
        "INSERT INTO t(x, v) VALUES (1, 'z{SNAPSHOT_ID}')",
    )
    commit("DELETE FROM t WHERE id = 2")

    assert_equal()

    run("CALL maniac_maintain('shop')")
    assert_equal()
    assert run("SELECT errors FROM maniac_status()") == [(0,)], options
    run.kill()


@case
def locations():
    """The mirror finds the catalog and the files wherever the options put them."""
    check(
        """METADATA_CATALOG 'my "catalog"', METADATA_SCHEMA 'my.schema'""",
        mirror=", iceberg := true",
    )
    check("METADATA_PATH 'other.ducklake', METADATA_PARAMETERS MAP {'BLOCK_SIZE': '16384'}")
    check(
        "BUSY_TIMEOUT 900",
        "s",
        "CREATE SECRET s (TYPE ducklake, METADATA_PATH 'c.ducklake', METADATA_SCHEMA 'm')",
    )
    check("META_TYPE 'sqlite', DATA_PATH 'files', META_JOURNAL_MODE 'WAL'", "lake.sqlite")
    created = "ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'old'); DETACH lake"
    check(
        "DATA_PATH 'new', OVERRIDE_DATA_PATH, CREATE_IF_NOT_EXISTS false, AUTOMATIC_MIGRATION",
        before=created,
    )


@case
def storage_options_change_no_value():
    """Options for storage change no value, and a lake that is read-only is refused."""
    for options in "ENCRYPTED", "WRITE_DELETION_VECTORS", "DATA_INLINING_ROW_LIMIT 50":
        check(options)
    check(
        "DATA_PATH 'files'",
        after="CALL lake.set_option('data_inlining_row_limit', 50, schema => 'shop', table_name => 't')",
    )

    now = datetime.datetime.now(datetime.UTC)
    for options in "READ_ONLY", "SNAPSHOT_VERSION 1", f"SNAPSHOT_TIME '{now}'":
        run = DuckDB("lake.ducklake", options)
        refused(run, ATTACH.format(""), "read only")
        run.kill()


@case
def two_lakes_in_one_database():
    """A mirror writes nothing to another lake whose catalog is in the same database."""
    server = Postgres()
    DuckDB(server.catalog, "DATA_PATH 'first'").kill()

    check("DATA_PATH 'second', METADATA_SCHEMA 'second'", server.catalog)

    assert server.sql("SELECT count(*) FROM public.ducklake_snapshot") == "1"


@case
def grants():
    """The guide's grants let another role read the lake."""
    server = Postgres()
    db = open_store()
    server.sql(
        "CREATE ROLE mirror LOGIN; CREATE ROLE reader LOGIN; GRANT CREATE ON SCHEMA public TO mirror"
    )
    db.execute(
        "CREATE TABLE t AS WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT 999) SELECT CAST(i AS INT) AS i FROM s"
    )
    run = DuckDB(server.catalog.replace("user=postgres", "user=mirror"))
    run(ATTACH.format(""))

    manual = (TOOLS.parent.parent / "docs/guides/lake-operations.md").read_text()
    server.sql(manual[manual.index("GRANT USAGE") :].partition("```")[0])
    db.execute("DELETE FROM t WHERE i = 1")
    run("CALL maniac_wait('shop')")

    reader = DuckDB(
        server.catalog.replace("user=postgres", "user=reader"), "READ_ONLY", maniac=False
    )
    assert reader("SELECT min(i) FROM lake.shop.t") == [(2,)]


@case
def a_snapshot_is_exact_or_refused():
    """`maniac_at` gives a snapshot of exactly the version, or refers to `maniac_query_at`."""
    db = open_store()
    run = DuckDB("lake.ducklake")
    db.executescript("CREATE TABLE t(n INT); INSERT INTO t VALUES (2)")
    run(ATTACH.format("") + "; CALL maniac_pause('shop')")
    db.executescript("SELECT maniac_branch_create('b'); UPDATE t SET n = 4; UPDATE t SET n = 5")

    refused(run, "SELECT maniac_at('shop', 5)", "maniac_query_at")

    run("CALL maniac_resume('shop'); CALL maniac_wait('shop')")
    refused(run, "SELECT maniac_at('shop', 4)", "maniac_query_at")
    for function, version, n in ("at", 2, 2), ("at", 3, 2), ("at_or_before", 4, 2), ("at", 5, 5):
        assert run(
            f"FROM lake.shop.t AT (VERSION => maniac_{function}('shop', {version})) SELECT n"
        ) == [(n,)]


@case
def the_shared_lake_from_another_directory():
    """The recipe's reader works from another working directory than its writer."""
    recipes = (pathlib.Path(__file__).parents[3] / "docs/guides/recipes.md").read_text()
    writer, reader = re.findall(r"ATTACH 'ducklake:sqlite:catalog[^;]*", recipes)
    shell = [f"{TOOLS}/duckdb", "-csv", "-noheader", "-c"]
    load = (
        f"LOAD '{TOOLS}/ducklake.duckdb_extension'; LOAD '{TOOLS}/sqlite_scanner.duckdb_extension'"
    )

    subprocess.run(
        [*shell, f"{load}; {writer}; CREATE TABLE lake.t AS FROM range(1000)"],
        env=os.environ | {"PWD": HOME},
        check=True,
    )

    query = f"{load}; {reader.replace('catalog', f'{HOME}/catalog')}; SELECT sum(range) FROM lake.t"
    assert subprocess.check_output([*shell, query], cwd="/", text=True).split() == ["499500"]


HOME = os.getcwd()
run_case(globals())
