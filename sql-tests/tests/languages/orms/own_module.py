"""Merges the creation, a change and the drop of a virtual table whose module the application defines."""

import os

import apsw

loader = apsw.Connection(":memory:")
loader.enable_load_extension(True)
loader.load_extension(os.environ["EXTENSION"])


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
    flags = apsw.SQLITE_OPEN_URI | apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE
    db = apsw.Connection(f"file:shop.maniac?vfs=maniac&branch={branch}", flags=flags)
    db.create_module("own", Module())
    return db


main = connect("main")
main.execute("CREATE TABLE t(x); SELECT maniac_branch_create('dev')").fetchall()
ROWS = "SELECT rowid, x FROM v_rows ORDER BY rowid"
for change, query in [
    ("CREATE VIRTUAL TABLE v USING own; INSERT INTO v(rowid, x) VALUES (7, 'a')", ROWS),
    ("INSERT INTO v(rowid, x) VALUES (20, 'b')", ROWS),
    ("DROP TABLE v", "SELECT name FROM sqlite_schema"),
]:
    connect("dev").execute(change)
    main.execute("INSERT INTO t VALUES (1); SELECT maniac_merge('dev')").fetchall()
    print(main.execute(query).fetchall())
