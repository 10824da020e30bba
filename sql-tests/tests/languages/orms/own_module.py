"""Merges the creation, a change and the drop of a virtual table of an application's own module."""

from apsw_host import open_uri
from cases import case, run_case
from expecting import assert_equal

ROWS = "SELECT rowid, x FROM v_rows ORDER BY rowid"


class Module:
    """Keeps the rows of its only table, v, in v_rows. It also serves as that table."""

    def Create(self, db, *_):
        db.execute(
            "CREATE TABLE v_rows(x TEXT PRIMARY KEY); CREATE INDEX v_index ON v_rows(length(x))"
        )
        db.execute("INSERT INTO v_rows VALUES ('initial')")
        return self.Connect(db)

    def Connect(self, db, *_):
        self.db = db
        return "CREATE TABLE v(x)", self

    def UpdateInsertRow(self, rowid, values):
        self.db.execute("INSERT INTO v_rows(rowid, x) VALUES (?, ?)", (rowid, *values))

    def BestIndex(self, *_):
        pass

    def Destroy(self):
        self.db.execute("DROP TABLE v_rows")


def connect(branch):
    db = open_uri(f"file:shop.maniac?vfs=maniac&branch={branch}")
    db.create_module("own", Module())
    return db


@case(python="venv", stderr="empty")
def tables_of_an_unknown_module_are_merged_exactly():
    main = connect("main")
    main.execute("CREATE TABLE t(x); SELECT maniac_branch_create('dev')").fetchall()

    def merge(change):
        connect("dev").execute(change)
        main.execute("INSERT INTO t VALUES (1); SELECT maniac_merge('dev')").fetchall()

    merge("CREATE VIRTUAL TABLE v USING own; INSERT INTO v(rowid, x) VALUES (7, 'a')")
    assert_equal(main.execute(ROWS).fetchall(), [(1, "initial"), (7, "a")])

    merge("INSERT INTO v(rowid, x) VALUES (20, 'b')")
    assert_equal(main.execute(ROWS).fetchall(), [(1, "initial"), (7, "a"), (20, "b")])

    merge("DROP TABLE v")
    assert_equal(main.execute("SELECT name FROM sqlite_schema").fetchall(), [("t",)])


run_case(globals())
