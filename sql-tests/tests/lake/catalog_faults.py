"""A mirror repairs itself when connections to its catalog break, or the catalog goes back.

After each fault a reader without the extension must see what SQLite has. MANIAC_SEED chooses the
rows and the statements. MANIAC_SCALE divides the strides of the sweeps, and from 40 on they break
the connection at every distinct statement, which can take over an hour.
"""

import contextlib
import itertools
import json
import os
import pathlib
import random
import re
import shutil
import sys
import threading
import zlib

from cases import case, run_case
from lake_catalog import DuckDB, Postgres, Proxy, SqlError, eventually, open_store, refused
from repairs import allow_repairs, assert_repaired

SEED = int(os.environ.get("MANIAC_SEED", 1))
SCALE = int(os.environ.get("MANIAC_SCALE", 1))
ATTACH = "CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0{})"
TIERS = ", tiered := true, flush_interval := '1 hour', hot_for := '1 day', age_column := {plain: 'day'}, iceberg := true"
WAIT = "CALL maniac_wait('shop')"
MAINTAIN = "CALL maniac_maintain('shop')"
RELATIVE = "DATA_PATH 'files'"
GROUPS = "SELECT k, count(*) AS n, max(v) AS top FROM t GROUP BY k"
# DuckLake deletes the new files of a commit whose answer is lost. The mirror then reloads the
# tables that the commit has written, but never a history.
WRITTEN_TABLES = "lake.shop.t", "lake.shop.plain", "lake.shop._maniac_view_groups"
HOT_TABLES = "hot.shop.t", "hot.shop.plain"


class Shop:
    """A store, and its mirror with a plain table, a table with a history, and a view."""

    def __init__(self, options="", server=None):
        self.server = server or Postgres()
        self.db = open_store()
        self.random = random.Random(SEED)
        self.proxy = Proxy(self.server)
        self.options = options
        self.past = {}
        self.value = 0

        for table in "t", "plain":
            self.db.execute(
                f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, k INTEGER, v INTEGER, day DATE)"
            )
        self.write(300)

        self.start()
        self.duck("CALL maniac_map('shop', 't', history_table := 'past')")
        self.duck(f"CALL maniac_view('shop', 'groups', '{GROUPS}')")

    def start(self, more="", lake_options=RELATIVE):
        """Starts a DuckDB that reaches the catalog through the proxy, and attaches the mirror."""
        self.duck = DuckDB(self.proxy.catalog, lake_options, database="hot.db")
        self.duck(ATTACH.format(self.options + more))

    def write(self, rows=2):
        """Commits inserts, an update and a deletion. Each new value lies outside the earlier bounds."""
        self.db.execute("BEGIN")
        for table in "t", "plain":
            self.value += 1
            new = [(self.random.randrange(5), self.value) for _ in range(rows)]
            self.db.executemany(f"INSERT INTO {table}(k, v, day) VALUES (?, ?, '2020-01-01')", new)
            self.db.execute(
                f"UPDATE {table} SET v = -{self.value} WHERE id = {self.random.randrange(300)}"
            )
            self.db.execute(f"DELETE FROM {table} WHERE id = {self.random.randrange(300)}")
        self.db.execute("COMMIT")

        version = self.db.execute("SELECT maniac_head()").fetchone()[0]
        self.past[version] = self.db.execute("SELECT id, v FROM t ORDER BY id").fetchall()

    def sync(self):
        """Waits until the lake has all commits. A tiered mirror needs a flush for that."""
        return self.duck("CALL maniac_flush('shop')" if self.options else WAIT)

    def work(self):
        """Runs a small batch, a large batch and maintenance, any of which may fail."""
        for rows in 2, 250:
            self.write(rows)
            with contextlib.suppress(SqlError):
                self.sync()
        with contextlib.suppress(SqlError):
            self.duck(MAINTAIN)

    def compare(self, reader, schema, has_views=True):
        """Requires that `reader` sees SQLite's present and past rows in `schema`."""
        for table in "t", "plain":
            for condition in "true", f"v >= {self.value - 3}", f"v <= {3 - self.value}":
                query = f"SELECT * FROM {{}}{table} WHERE {condition} ORDER BY id"
                assert (
                    reader(query.format(schema)) == self.db.execute(query.format("")).fetchall()
                ), query
            query = f"SELECT count(*) FROM {{}}{table}"
            assert reader(query.format(schema)) == self.db.execute(query.format("")).fetchall(), (
                query
            )
        if has_views:
            assert reader(f"FROM {schema}groups ORDER BY k") == self.db.execute(GROUPS).fetchall()

        rows = reader(
            f"SELECT id, v, from_version, ifnull(to_version, 1000000) FROM {schema}past ORDER BY id"
        )
        for version, expected in self.past.items():
            assert [row[:2] for row in rows if row[2] <= version < row[3]] == expected, (
                f"history at {version}"
            )
        return True

    def check_outside(self):
        """Compares the lake with SQLite in a DuckDB without the extension or the proxy."""
        reader = DuckDB(self.server.catalog, maniac=False)
        try:
            return self.compare(reader, "lake.shop.", not self.options)
        finally:
            reader.kill()

    def check(self):
        """Once the mirror says that it is current, it must be right."""
        eventually(self.sync, 45)
        self.check_outside()
        if self.options:
            self.compare(self.duck, "shop.")

    def check_iceberg(self):
        """Requires that each Iceberg table counts as many rows as the mirror's table has."""
        for name, location in self.duck("CALL maniac_iceberg('shop')"):
            metadata = json.loads(pathlib.Path(location.removeprefix("file://")).read_text())
            summary = metadata["snapshots"][-1]["summary"]
            rows = int(summary["total-records"]) - int(summary["total-position-deletes"])
            assert [(rows,)] == self.duck(f"SELECT count(*) FROM shop.{name}"), name


def sweep(shop, faults, stride, wanted=b""):
    """Injects each fault at one in `stride` of the distinct statements that match `wanted`."""
    stride = max(1, stride // SCALE)
    done = set()
    connection = threading.local()

    def choose(statement):
        # Statements differ by their words, and a COMMIT by what it commits.
        words = re.findall(rb"[a-zA-Z_]{4,}", re.sub(rb"[0-9a-f-]{12,}", b"", statement))
        shape = b" ".join(sorted(set(words))) or statement
        if statement == b"COMMIT":
            shape += b" " + getattr(connection, "last", b"")
        connection.last = shape

        if len(done) >= limit or not re.match(wanted, shape):
            return None
        for fault in faults:
            is_selected = (zlib.crc32(shape + fault.encode()) + SEED) % stride == 0
            if is_selected and (fault, shape) not in done:
                done.add((fault, shape))
                print(fault, "at", shape.decode(), file=sys.stderr)
                return fault
        return None

    for _ in itertools.count() if SCALE > 1 else range(2):
        before = len(done)
        limit = before + shop.random.randint(2, 6)
        shop.proxy.fault = choose
        shop.work()
        shop.proxy.fault = lambda statement: None

        shop.check()
        if any(fault.endswith("answer") for fault, _ in done):
            allow_repairs(*WRITTEN_TABLES, *HOT_TABLES)
        if not done and stride > 1:
            stride = 1  # This seed selects none of the statements.
        elif len(done) == before:
            break
    assert done, "the sweep injected no fault"
    print(len(done), "faults")


@case
def random_statements_are_cut():
    """The mirror recovers from a connection that is cut before or after any statement."""
    shop = Shop()
    sweep(shop, ["cut", "cut answer"], 12)
    assert shop.server.sql("SELECT count(*) FROM ducklake_inlined_data_tables") == "0"


@case(torture="random, and slow")
def random_statements_are_silenced():
    """The server's timeouts end a connection on which nothing arrives."""
    server = Postgres()
    for timeout in "idle_session_timeout", "idle_in_transaction_session_timeout":
        server.sql(f"ALTER DATABASE lake SET {timeout} = '5s'")
    sweep(Shop(server=server), ["silence", "silence answer"], 40)


@case
def random_commits_lose_their_answers():
    """The mirror recovers when a commit has succeeded but its answer is lost."""
    sweep(Shop(), ["cut answer"], 2, rb"COMMIT .*ducklake_data_file .*ducklake_snapshot_changes")


@case(torture="it takes several minutes; `make torture` runs it")
def random_commits_of_tiers_are_cut():
    """A tiered mirror and its Iceberg metadata recover from cuts at commits."""
    shop = Shop(TIERS)
    sweep(shop, ["cut", "cut answer"], 2, rb"COMMIT .*INSERT")
    shop.check_iceberg()


@case
def a_successor_repairs_after_a_lost_answer():
    """The catalog is unreachable from the lost answer until the process has died."""
    shop = Shop()
    for call, text in (WAIT, b"inserted_into_table"), (MAINTAIN, b"past compacted at"):
        seen = []

        def fault(statement):
            if "lost" in seen:
                return "cut"
            if seen and statement == b"COMMIT":
                seen.append("lost")
                return "cut answer"
            if text in statement and b"ducklake_data_file VALUES" in statement:
                seen.append("written")
            return None

        shop.proxy.fault = fault
        if call == MAINTAIN:
            shop.db.execute("UPDATE t SET k = k + 1 WHERE id % 2")
        shop.write(250 if call == WAIT else 2)
        with contextlib.suppress(SqlError):
            shop.sync()
            shop.duck(call)
        assert "lost" in seen

        shop.duck.kill()
        shop.proxy.fault = lambda statement: None

        shop.start()
        shop.check()
        assert_repaired(*(WRITTEN_TABLES if call == WAIT else []))


@case
def set_backs():
    """The mirror applies lost commits again when the catalog is set back to a backup."""
    shop = Shop()

    # An idle mirror notices by itself. The lost commits change the schema and create catalog tables.
    shop.server.back_up()
    shop.db.execute("ALTER TABLE plain ADD COLUMN note TEXT")
    shop.write()
    shop.sync()
    shop.duck("CALL maniac_view('shop', 'later', 'SELECT count(*) AS n FROM plain')")
    shop.server.set_back()
    eventually(lambda: shop.duck("FROM maniac_status() WHERE last_error LIKE '%has gone back%'"))
    eventually(shop.check_outside)
    shop.compare(shop.duck, "lake.shop.")
    assert (
        shop.duck("FROM lake.shop.later")
        == shop.db.execute("SELECT count(*) FROM plain").fetchall()
    )

    def newest():
        return int(shop.server.sql("SELECT max(snapshot_id) FROM ducklake_snapshot"))

    # Another client reuses the snapshot ids before the next batch.
    shop.server.back_up()
    shop.write()
    shop.sync()
    shop.proxy.fault = lambda statement: "cut"
    last = newest()
    shop.server.set_back()
    other = DuckDB(shop.server.catalog, maniac=False)
    while newest() < last:
        other("CREATE OR REPLACE TABLE lake.theirs AS SELECT 1 AS one")
    shop.write()
    shop.proxy.fault = lambda statement: None
    shop.check()
    shop.compare(other, "lake.shop.")

    # The standby names an earlier owner, and maintenance comes first.
    shop.server.back_up()
    shop.duck("CALL maniac_detach('shop');" + ATTACH.format(""))
    shop.work()
    shop.server.set_back()
    shop.duck(MAINTAIN)
    shop.check()


@case
def set_back_before_the_mirror():
    """The mirror keeps its mapping and its view if the catalog goes back to before the attach."""
    server = Postgres()
    db = open_store()
    db.executescript("CREATE TABLE t(id INTEGER PRIMARY KEY, secret); INSERT INTO t VALUES (1, 2)")
    duck = DuckDB(server.catalog)
    server.back_up()
    duck(ATTACH.format(""))
    duck("CALL maniac_map('shop', 't', exclude_columns := ['secret'], keep_snapshots := true)")
    duck("CALL maniac_view('shop', 'n', 'SELECT count(*) AS n FROM t')")

    server.set_back()
    duck(WAIT)

    assert DuckDB(server.catalog, maniac=False)("FROM lake.shop.t, lake.shop.n") == [(1, 1)]


@case
def unfinished_restore():
    """The mirror writes nothing to a restored catalog until that has its primary keys."""
    shop = Shop()
    shop.server._client("pg_dump", "-Fc", "-fdump", "lake")
    shop.write()
    shop.sync()

    # Restore the catalog without its constraints.
    for sql in "DROP DATABASE lake WITH (FORCE)", "CREATE DATABASE lake":
        shop.server.sql(sql, "postgres")
    shop.server._client("pg_restore", "-dlake", "--section=pre-data", "--section=data", "dump")
    snapshots = shop.server.sql("SELECT count(*) FROM ducklake_snapshot")

    shop.write()
    eventually(
        lambda: shop.duck("FROM maniac_status() WHERE last_error LIKE '%lacks its primary keys%'")
    )
    assert shop.server.sql("SELECT count(*) FROM ducklake_snapshot") == snapshots

    # Finish the restore.
    shop.server._client("pg_restore", "-dlake", "--section=post-data", "dump")
    shop.check()


@case
def tiers_and_iceberg_follow_a_set_back():
    """Both tiers and the Iceberg metadata recover when the catalog is set back."""
    shop = Shop(TIERS)
    shop.sync()
    shop.server.back_up()
    shop.work()

    shop.server.set_back()

    eventually(lambda: shop.compare(shop.duck, "shop."))
    eventually(shop.check_outside)
    shop.write()
    shop.check()
    shop.check_iceberg()
    # The hot tier read this table's old rows from a snapshot that is lost.
    assert_repaired("hot.shop.plain")


@case
def a_resync_needs_neither_files_nor_state():
    """Tables are loaded again at an attach. Only a resync gives up the rows of a history."""
    shop = Shop()

    def lose(*tables):
        shop.work()
        shop.duck.kill()
        for table in tables:
            shutil.rmtree(f"files/shop/{table}")
        pathlib.Path("files/shop/_maniac_spare.parq").unlink(missing_ok=True)

    lose("plain", "_maniac_columns")
    shop.start()
    shop.check()
    assert_repaired("lake.shop._maniac_state")

    # An attach that is refused changes nothing, so restoring the state's file is enough.
    shop.work()
    shop.duck.kill()
    os.rename("files/shop/_maniac_state", "state")
    pathlib.Path("files/shop/_maniac_spare.parq").unlink(missing_ok=True)
    for _ in range(2):
        refused(lambda _: shop.start(), None, "restore the files")
        shop.duck.kill()
    os.rename("state", "files/shop/_maniac_state")
    shop.start()
    shop.check()

    # With all files lost, an attach fails with advice.
    pathlib.Path("mirror.toml").write_text(shop.duck("FROM maniac_config('shop')")[0][0])
    lose("")
    absolute = f"DATA_PATH '{os.path.abspath('files')}', OVERRIDE_DATA_PATH"
    for lake_options, advice in (RELATIVE, "OVERRIDE_DATA_PATH"), (absolute, "resync := true"):
        shop.duck.kill()
        try:
            shop.start(lake_options=lake_options)
            raise AssertionError("the loss was not reported")
        except SqlError as error:
            assert advice in str(error), error

    # A resync rebuilds the mirror, even without its own state tables.
    shop.duck(ATTACH.format(", resync := true, config := 'mirror.toml'"))
    shop.duck(f"CALL maniac_view('shop', 'groups', '{GROUPS}')")
    shop.past.clear()
    for harm in "DELETE FROM lake.shop._maniac_state", "DROP TABLE lake.shop._maniac_columns":
        shop.duck(f"{harm}; CALL maniac_resync('shop')")
    shop.write()
    shop.check()
    assert_repaired("lake.shop._maniac_state")


run_case(globals())
