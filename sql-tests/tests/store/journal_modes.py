"""An exported file has the journal mode of the imported one.

Arguments: the SQLite extension, and the name of a case.
"""

import contextlib
import pathlib
import sqlite3

from cases import case, run_case
from harness import connect, maniac, value

STORE = "shop.maniac?vfs=maniac"
#: The bytes of the header that SQLite reserves.
RESERVED = slice(72, 92)


def create_file(mode):
    with contextlib.closing(sqlite3.connect(f"{mode}.db")) as db:
        db.executescript(f"PRAGMA journal_mode = {mode}; CREATE TABLE t AS SELECT 1 AS x")
    return f"{mode}.db"


def mode_of(path):
    """Returns the journal mode of an exported file, and removes it."""
    file = pathlib.Path(path)
    assert not any(file.read_bytes()[RESERVED])
    with contextlib.closing(sqlite3.connect(path)) as db:
        assert value(db, "PRAGMA integrity_check") == "ok"
        mode = value(db, "PRAGMA journal_mode")
    file.unlink()
    return mode


def exported_mode(db):
    value(db, "SELECT maniac_export('out.db')")
    return mode_of("out.db")


@case
def each_import_sets_the_mode():
    db = connect(STORE)
    for mode in "wal", "delete":
        value(db, "SELECT maniac_import(?)", create_file(mode))
        assert exported_mode(db) == mode

        for sql in [
            "INSERT INTO t VALUES (2)",
            "VACUUM",
            "CREATE INDEX by_x ON t(x)",
            "SELECT maniac_reset(maniac_head() - 1)",
            "SELECT maniac_checkpoint()",
        ]:
            db.execute(sql).fetchall()
            assert exported_mode(db) == mode, sql


@case
def a_kept_temporary_branch_has_the_mode():
    db = connect(STORE)
    value(db, "SELECT maniac_import(?)", create_file("wal"))
    name = value(db, "SELECT maniac_temporary_branch()")
    connect(f"{STORE}&branch={name}").execute("VACUUM")
    value(db, "SELECT maniac_branch_keep(?, 'kept')", name)
    assert exported_mode(connect(f"{STORE}&branch=kept")) == "wal"


@case
def a_merge_keeps_the_mode():
    db = connect(STORE)
    value(db, "SELECT maniac_import(?)", create_file("wal"))
    value(db, "SELECT maniac_branch_create('dev')")
    dev = connect(f"{STORE}&branch=dev")

    # The first merge is a fast-forward, and the second one applies rows.
    for sql in "SELECT 1", "CREATE TABLE other(x)":
        dev.execute("INSERT INTO t VALUES (2)")
        db.execute(sql).fetchall()
        value(db, "SELECT maniac_merge('dev')")
        assert exported_mode(db) == "wal"


@case
def the_backup_api_brings_the_mode():
    db = connect(STORE)
    for mode in "wal", "delete":
        sqlite3.connect(create_file(mode)).backup(db)
        # SQLite has cached the file's header, which must not replace the store's.
        db.execute("INSERT INTO t VALUES (2)")
        assert exported_mode(db) == mode

        copy = connect("copy.maniac?vfs=maniac")
        db.backup(copy)
        assert exported_mode(copy) == mode
        db.execute("VACUUM")


@case
def the_commands_keep_the_mode():
    maniac("import", create_file("wal"), "shop.maniac")
    maniac("export", "shop.maniac", "exported.db")
    maniac("backup", "shop.maniac", "backup.maniac")
    maniac("restore", "backup.maniac", "restored.db")

    assert mode_of("exported.db") == "wal"
    assert mode_of("restored.db") == "wal"


run_case(globals())
