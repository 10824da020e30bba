"""Secondary indexes under schema changes, evolutions, old readers and crashes."""

import contextlib
import glob
import os
import shutil

import duckdb

from cases import case, run_case
from lake_catalog import DIST, open_store
from polling import eventually

INDEXES = "indexes := ['a', 'b']"


class Mirror:
    """A store, and its native mirror with two secondary indexes and a view."""

    def __init__(self, rows):
        self.app = open_store()
        self.table = "t"
        self.crashes = 0
        self.app.executescript(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, spare TEXT, a INTEGER, b TEXT); "
            f"WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {rows}) "
            "INSERT INTO t SELECT i, '', i / 3, 'b' || (i / 2) FROM s"
        )
        self.open()
        self.run(f"CALL maniac_map('shop', 't', {INDEXES})")
        self.run("CALL maniac_view('shop', 'sevens', 'SELECT id FROM t WHERE a = 7')")

    def open(self):
        self.db = duckdb.connect(
            f"olap{self.crashes}.db", config={"allow_unsigned_extensions": True, "threads": 2}
        )
        self.run(
            f"SET wal_autocheckpoint = '1GB'; LOAD '{DIST}/maniac.duckdb_extension'; CALL maniac_attach('shop.maniac')"
        )

    def run(self, sql):
        return self.db.execute(sql).fetchall()

    def write(self, sql):
        """Commits `sql` in the store, and waits for the mirror."""
        self.app.executescript(f"BEGIN; {sql}; COMMIT")
        self.run("CALL maniac_wait('shop')")

    def evolve(self, call, state="Done"):
        """Starts an evolution, and requires that it ends in `state`."""
        self.run(f"CALL {call}")
        status = self.run("SELECT state, error FROM maniac_evolve_status('shop', wait := true)")
        assert status == [(state, None)], status

    def check(self, indexed="ab"):
        """Moves rows into and out of the lookups' results, and compares those with SQLite."""
        self.write(f"UPDATE {self.table} SET a = (a + 1) % 10, b = 'b' || a WHERE id < 30")

        for column, value in ("a", 7), ("b", "'b7'"):
            lookup = f"SELECT b, id, a FROM {{}}{self.table} WHERE {column} = {value}"
            rows = sorted(self.run(lookup.format("shop.")))
            assert rows == sorted(self.app.execute(lookup.format("")))
            assert rows != []
            [(_, plan)] = self.run("EXPLAIN ANALYZE " + lookup.format("shop."))
            assert ("Index Scan" in plan) == (column in indexed), plan

        assert sorted(self.run("FROM shop.sevens")) == sorted(
            self.app.execute(f"SELECT id FROM {self.table} WHERE a = 7")
        )
        status = self.run("SELECT errors, repaired_tables, last_error FROM maniac_status()")
        assert status == [(0, 0, None)], status

    def crash(self):
        """Continues with the files that a crash would leave, after a client has opened and closed them."""
        self.run("CALL maniac_pause('shop')")
        for path in glob.glob(f"olap{self.crashes}.db*"):
            shutil.copy(path, path.replace(str(self.crashes), str(self.crashes + 1)))
        self.run("CALL maniac_detach('shop')")
        self.db.close()
        self.crashes += 1
        duckdb.connect(f"olap{self.crashes}.db").close()
        self.open()

    def survives(self, action, indexed="ab", before="ab"):
        """Runs an action while a reader still sees replaced rows, and then crashes."""
        reader = self.db.cursor()
        lookup = f"SELECT id FROM shop.{self.table} WHERE a = 7 ORDER BY id"
        seen = reader.execute(f"BEGIN; {lookup}").fetchall()
        self.check(before)

        action()
        self.check(indexed)
        assert reader.execute(lookup).fetchall() == seen
        reader.close()

        self.crash()
        self.check(indexed)


@case(duckdb="1.5.5")
def schema_changes():
    """The indexes survive changes of the schema, and an attach restores one that was dropped."""
    mirror = Mirror(3000)
    for sql in (
        "ALTER TABLE t RENAME spare TO old",
        "ALTER TABLE t DROP old",
        "ALTER TABLE t ADD c",
        "UPDATE t SET a = 0.5 WHERE id = 99",
    ):
        mirror.survives(lambda sql=sql: mirror.write(sql))

    mirror.write("ALTER TABLE t RENAME TO u")
    mirror.table = "u"
    mirror.survives(
        lambda: mirror.run("CALL maniac_detach('shop'); CALL maniac_attach('shop.maniac')")
    )

    mirror.run(
        "CALL maniac_detach('shop'); DROP INDEX shop._maniac_secondary_0_u; CALL maniac_attach('shop.maniac')"
    )
    mirror.check()


@case(duckdb="1.5.5")
def evolutions():
    """The table exceeds a row group, and the size up to which any table gets its primary key."""
    mirror = Mirror(130_000)
    mirror.survives(
        lambda: mirror.evolve(
            "maniac_evolve('shop', 't', indexes := ['b'], sort_by := ['id DESC'])"
        ),
        "b",
    )
    assert mirror.run("SELECT id FROM shop.t LIMIT 1") == [(130_000,)]

    mirror.survives(
        lambda: mirror.evolve("maniac_evolve_rollback('shop', 't')", "RolledBack"), before="b"
    )
    assert mirror.run("SELECT has_primary_key FROM duckdb_tables() WHERE table_name = 't'") == [
        (True,)
    ]

    mirror.survives(lambda: mirror.evolve("maniac_evolve('shop', 't')"), "")


@case(duckdb="1.5.5")
def readers_without_a_mirror():
    """A DuckDB without the extension finds the right rows in the mirror's file."""

    def connect():
        # A closed instance lives on until its mirrors have stopped.
        with contextlib.suppress(duckdb.ConnectionException):
            return duckdb.connect("olap0.db")

    mirror = Mirror(3000)
    mirror.check()
    if duckdb.__version__ < "2":
        eventually(lambda: not os.path.exists("olap0.db.wal"))
    mirror.check()

    mirror.db.close()
    eventually(connect).close()
    rows = duckdb.connect("olap0.db").execute("SELECT id FROM shop.t WHERE a = 7").fetchall()
    assert sorted(rows) == sorted(mirror.app.execute("SELECT id FROM t WHERE a = 7"))


@case(duckdb="2.0.1")
def schema_changes_in_the_newest_duckdb():
    schema_changes()


@case(duckdb="2.0.1", torture="it repeats another case")
def evolutions_in_the_newest_duckdb():
    evolutions()


@case(duckdb="2.0.1")
def readers_without_a_mirror_in_the_newest_duckdb():
    readers_without_a_mirror()


@case(duckdb="1.5.6", torture="it repeats another case")
def schema_changes_in_duckdb_1_5_6():
    schema_changes()


@case(duckdb="1.5.6", torture="it repeats another case")
def evolutions_in_duckdb_1_5_6():
    evolutions()


@case(duckdb="1.5.6", torture="it repeats another case")
def readers_without_a_mirror_in_duckdb_1_5_6():
    readers_without_a_mirror()


run_case(globals())
