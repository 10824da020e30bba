"""Interrupts maniac_merge and maniac_apply at each of their statements. Arguments: the SQLite extension, and a case."""

import itertools
import sqlite3
import sys

from cases import case, run_case

loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])


def connect(branch="main"):
    return sqlite3.connect(
        f"file:shop.maniac?vfs=maniac&branch={branch}", uri=True, isolation_level=None
    )


def state(db):
    """Returns the rows, the schemas and a setting, all of which an interrupt must preserve."""
    queries = [
        "SELECT * FROM t",
        "SELECT sql FROM sqlite_master",
        "SELECT sql FROM sqlite_temp_master",
    ]
    return [
        db.execute(query).fetchall() for query in queries + ["PRAGMA reverse_unordered_selects"]
    ]


def run(call, begin):
    """Interrupts `call` at each statement in turn. It must change everything or nothing."""
    db = connect()
    db.executescript("CREATE TABLE t(id INTEGER PRIMARY KEY, v); SELECT maniac_branch_create('b')")
    other = connect("b")
    other.execute("INSERT INTO t VALUES (1, 1), (2, 2), (3, 3)")
    changeset = other.execute("SELECT maniac_changeset(1, maniac_head())").fetchone()[0]
    other.execute("ALTER TABLE t ADD w")
    db.executescript("CREATE TEMP TRIGGER r AFTER DELETE ON main.t BEGIN SELECT 1; END")
    db.execute("PRAGMA reverse_unordered_selects = ON")
    before = state(db)

    def interrupt_at_the_last_statement(_sql):
        if next(statements) == last:
            db.interrupt()

    for last in itertools.count(2):
        db.execute(begin)
        statements = itertools.count(1)
        db.set_trace_callback(interrupt_at_the_last_statement)
        try:
            db.execute(call, {"changeset": changeset}).fetchall()
        except sqlite3.OperationalError:
            pass
        db.set_trace_callback(None)
        db.commit()

        after = state(db)
        if after != before:
            assert len(after[0]) == 3, f"{call}, statement {last}: {after}"
            assert after[2:] == before[2:], f"{call}, statement {last}: {after}"
            assert last > 10, f"{call} was not interrupted"
            return
        # The next commit must not count as the merge.
        db.execute("PRAGMA application_id = 7")


@case
def merged():
    run("SELECT maniac_merge('b')", "")


@case
def applied():
    run("SELECT maniac_apply(:changeset)", "")


@case
def applied_in_a_transaction():
    run("SELECT maniac_apply(:changeset)", "BEGIN")


run_case(globals())
