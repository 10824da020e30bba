"""Every kept snapshot of a lake equals SQLite at its version, for readers without the extension.
The guide's consumer arrives at the same rows, and `table_changes` has all changes.

MANIAC_SEED selects the history, and MANIAC_STEPS its length. With MANIAC_STRIDE=1, each other
implementation reads both kinds of catalog.
"""

import contextlib
import functools
import os
import random
import sqlite3
import sys
import tempfile
import threading

from cases import case, run_case
from feed_check import FeedCheck
from lake_catalog import TOOLS, DuckDB, Postgres, Proxy, SqlError, eventually, open_store, refused
from lake_consumer import Consumer
from repairs import assert_repaired

SEED = int(os.environ.get("MANIAC_SEED", 1))
STEPS = int(os.environ.get("MANIAC_STEPS", 15))
ATTACH = "CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0, on_mismatch := 'widen'{})"
WAIT = "CALL maniac_wait('shop')"
MAINTAIN = "CALL maniac_maintain('shop')"
NEWEST = "SELECT id::BIGINT FROM lake.current_snapshot()"
SQLITE = "sqlite:catalog.sqlite"
FACTS = "SELECT k, count(*) AS rows, max(n) AS top FROM t JOIN log ON log.id = t.id GROUP BY k"
FILTERS = "true", "id <= 40", "id = 3", "n < 0", "n >= 20", "n IS NULL", "note = 'a'", "note > 'a'"
FACTS_VIEW = f"CALL maniac_view('shop', 'facts', '{FACTS}', partition_by := ['k'])"
SERIES = "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {})"
# Changes of this many documents with such a body are applied in pieces.
LARGE_ROWS = 3600
LARGE_BODY = "printf('%.10000c', '{}')"
DIGESTS = {
    "docs": "SELECT count(*), CAST(sum(n * unicode(body)) AS BIGINT), max(id) FROM {}",
    "bulk": "SELECT count(*), max(tag), count(*) FILTER (WHERE CAST(n AS TEXT) LIKE '7%') FROM {}",
}
TEXTS = "a", "b", "日" * 90, None
HOME = os.getcwd()
rng = random.Random(SEED)
sys.path.insert(0, str(TOOLS.parent / "hosts/lake_readers"))


class Shop:
    """A store, its answers at each version, and its mirror."""

    def __init__(self, catalog, options="", lake_options="", settings="SELECT 1"):
        self.catalog = catalog
        self.options = options
        self.lake_options = lake_options
        self.settings = settings
        self.app = open_store()
        self.past = {}
        self.added = []
        self.app.executescript(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER, note TEXT, filename TEXT);"
            "CREATE TABLE log(id INTEGER PRIMARY KEY, k INTEGER)"
        )
        self.digests = {}
        self.app.executemany(
            "INSERT INTO t(n, note) VALUES (?, 'a')", [[n - 50] for n in range(100)]
        )
        self.commit("INSERT INTO log SELECT id, id % 3 FROM t")
        self.start()

    def client(self, maniac=False):
        """Starts another DuckDB on the lake, by default without the extension."""
        # See findings/ducklake-sdk-absolute-data-path.sh.
        options = f"DATA_PATH 'file://{os.getcwd()}/files'{self.lake_options}"
        return DuckDB(self.catalog, options, maniac)

    def start(self):
        self.duck = self.client(maniac=True)
        self.duck(self.settings)
        self.duck(ATTACH.format(self.options))

    def commit(self, sql, parameters=()):
        """Commits `sql` with a row in `log`, and records SQLite's answers at that version."""
        self.app.execute("BEGIN")
        self.app.execute(sql, parameters)
        self.app.execute("INSERT INTO log(k) VALUES (?)", [rng.randrange(3)])
        self.app.execute("COMMIT")

        queries = [
            ("t", f"SELECT * FROM {{}} WHERE {condition} ORDER BY id") for condition in FILTERS
        ]
        queries += [
            ("t", "SELECT count(*), min(id), max(n) FROM {}"),
            ("log", "SELECT * FROM {} ORDER BY id"),
        ]
        queries += self.digests.items()
        answers = {
            (table, query): self.app.execute(query.format(table)).fetchall()
            for table, query in queries
        }
        answers["facts", "FROM {} ORDER BY k"] = self.app.execute(FACTS).fetchall()
        version = self.app.execute("SELECT maniac_head()").fetchone()[0]
        self.past[version] = answers

    def current_files(self):
        """Returns the paths of the data files and delete files of the lake's newest snapshot."""
        tables = self.duck(
            "SELECT schema_name, table_name FROM duckdb_tables() WHERE database_name = 'lake'"
        )
        paths = set()
        for schema, table in tables:
            listed = f"ducklake_list_files('lake', '{table}', schema => '{schema}')"
            for row in self.duck(f"SELECT data_file, delete_file FROM {listed}"):
                paths.update(path.removeprefix("file://") for path in row if path)
        return paths

    def change_rows(self):
        """Deletes the ends of columns, and writes files without bounds."""
        values = rng.choice([None, rng.randint(-99, 99)]), rng.choice(TEXTS)
        match rng.randrange(5):
            case 0:
                self.commit(
                    f"DELETE FROM t WHERE id IN (SELECT id FROM t ORDER BY {rng.choice(['id', 'n DESC'])} LIMIT 15)"
                )
            case 1 | 2:
                self.commit(
                    f"INSERT INTO t(n, note) SELECT ?, ? FROM log LIMIT {rng.randint(1, 20)}",
                    values,
                )
            case _:
                self.commit(
                    f"UPDATE t SET n = ?, note = ? WHERE id % 9 = {rng.randrange(9)}", values
                )

    def change_schema(self):
        """Adds a column, or renames or drops the one that was added last."""
        name = f"c{len(self.past)}"
        if not self.added or rng.random() < 0.4:
            self.commit(
                f"ALTER TABLE t ADD COLUMN {name} INTEGER DEFAULT {rng.choice([7, 'NULL'])}"
            )
        elif rng.random() < 0.5:
            self.commit(f"ALTER TABLE t RENAME COLUMN {self.added.pop()} TO {name}")
        else:
            self.commit(f"ALTER TABLE t DROP COLUMN {self.added.pop()}")
            return
        self.added.append(name)

    def add_tables(self, bulk_rows):
        """Adds `docs`, which has text keys, and `bulk`, in which reloads and wider types occur."""
        self.commit("CREATE TABLE docs(id TEXT PRIMARY KEY, n INTEGER, body TEXT)")
        self.commit("CREATE TABLE bulk(id INTEGER PRIMARY KEY, n INTEGER, tag TEXT)")
        self.digests = DIGESTS
        self.commit(f"{SERIES.format(300)} INSERT INTO docs SELECT 'd' || i, i, 'a' FROM s")
        self.commit(f"{SERIES.format(bulk_rows)} INSERT INTO bulk SELECT i, i, 'a' FROM s")

    def change_docs(self):
        """Updates a few documents, and changes the keys of a few."""
        step = len(self.past)
        self.commit(f"UPDATE docs SET n = n + 1 WHERE rowid % 31 = {rng.randrange(31)}")
        self.commit(f"UPDATE docs SET id = id || '.{step}' WHERE rowid % 301 = {step}")

    def change_many_docs(self):
        """Imports large documents, or replaces or deletes those of the last import."""
        step = len(self.past)
        [(has_large,)] = self.app.execute("SELECT max(length(body)) > 1 FROM docs")
        if not has_large:
            body = LARGE_BODY.format("b")
            self.commit(
                f"{SERIES.format(LARGE_ROWS)} INSERT INTO docs SELECT '{step}-' || i, i, {body} FROM s"
            )
        elif rng.random() < 0.5:
            body = LARGE_BODY.format(chr(ord("c") + step % 20))
            self.commit(f"UPDATE docs SET body = {body} WHERE length(body) > 1")
        else:
            self.commit("DELETE FROM docs WHERE length(body) > 1")

    def change_all_of_bulk(self):
        self.commit(f"UPDATE bulk SET tag = 'v{len(self.past)}'")

    def change_type(self):
        """Widens a column to DOUBLE, then to VARCHAR, and then narrows it again."""
        [(present,)] = self.app.execute("SELECT typeof(n) FROM bulk WHERE id = 1")
        value = {"integer": 0.5, "real": "text", "text": 1}[present]
        self.commit("UPDATE bulk SET n = ? WHERE id = 1", [value])

    def consumers(self):
        """Returns a consumer and a check of the change feed for each of the three tables."""
        return [
            *(Consumer(self.duck, table) for table in ("t", "docs", "bulk")),
            FeedCheck(self.duck, "t", "id", "concat(n, note)"),
            FeedCheck(self.duck, "docs", "id", "concat(n, body[:2])"),
            FeedCheck(self.duck, "bulk", "id", "concat(n, tag)"),
        ]

    def versions(self, reader, condition="true"):
        """Returns the source's version by snapshot, from the initial load on."""
        first = 'SELECT min(snapshot_id) FROM lake.snapshots() WHERE commit_extra_info LIKE \'%"shop", "version"%\''
        ids = reader(
            f"SELECT snapshot_id FROM lake.snapshots() WHERE snapshot_id >= ({first}) AND {condition}"
        )
        return {
            id: reader(f"SELECT version FROM lake.shop._maniac_state AT (VERSION => {id})")[0][0]
            for (id,) in ids
        }

    def check(self, condition="true", facts_from=None):
        """Kills the mirror, and compares each snapshot with SQLite's answers. Returns the reader.

        The view is compared only from the snapshot `facts_from` on."""
        self.duck.kill()
        reader = self.client()
        versions = self.versions(reader, condition)
        assert max(versions.values()) == max(self.past)
        for snapshot, version in versions.items():
            for (table, query), rows in self.past[version].items():
                if table != "facts" or (facts_from and snapshot >= facts_from):
                    query = query.format(f"lake.shop.{table} AT (VERSION => {snapshot})")
                    assert reader(query) == rows, f"version {version}: {query}"

        inlined_tables = reader(
            "FROM __ducklake_metadata_lake.ducklake_inlined_data_tables JOIN __ducklake_metadata_lake.ducklake_table "
            "USING (table_id) WHERE schema_id > 0 AND end_snapshot IS NULL"
        )
        assert inlined_tables == []
        return reader


def history(catalog, options=""):
    """Runs changes, maintenance and kills in a random order, and then checks every snapshot."""
    shop = Shop(catalog, options)
    sync = "CALL maniac_flush('shop')" if options else WAIT
    shop.add_tables(bulk_rows=30_000)
    shop.duck(f"{sync}; {FACTS_VIEW}; {sync}; CREATE TABLE lake.theirs(n INTEGER)")
    [(facts_from,)] = shop.duck(NEWEST)
    consumers = shop.consumers()

    def consume():
        for consumer in consumers:
            consumer.catch_up(shop.duck)

    def resync():
        shop.duck("CALL maniac_resync('shop')")

    def write_beside_a_batch():
        # Only a catalog in PostgreSQL admits a second process that writes.
        other = shop.client() if catalog.startswith("postgres") else shop.duck
        shop.change_rows()
        shop.change_docs()
        for _ in range(8):
            # The other writer can lose too.
            with contextlib.suppress(SqlError):
                other("INSERT INTO lake.theirs FROM range(20)")

    def query_during_a_flush():
        queries = [digest.format(f"lake.shop.{table}") for table, digest in DIGESTS.items()]
        query = "; ".join([*queries, "SELECT count(id), sum(n) FROM lake.shop.t"])
        before = shop.duck(f"BEGIN; {query}")
        shop.change_rows()
        shop.change_docs()
        shop.duck(sync if options else "CALL maniac_wait('shop', next_transaction := true)")
        assert shop.duck(f"{query}; COMMIT") == before

    def kill():
        shop.change_rows()
        timer = threading.Timer(rng.uniform(0, 0.6), shop.duck.kill)
        timer.start()
        with contextlib.suppress(EOFError, OSError):
            shop.duck(f"{sync}; {MAINTAIN}")
        timer.join()
        shop.start()

    def checkpoint():
        # A catalog in a DuckDB file admits one process. The threshold makes the rewrite do something.
        other = shop.client() if ":" in catalog else shop.duck
        other("CALL lake.set_option('rewrite_delete_threshold', 0.05); CHECKPOINT lake")

    def expire():
        consume()
        ids = [id for (id,) in shop.duck("SELECT snapshot_id FROM lake.snapshots() ORDER BY 1")]
        shop.duck(f"CALL ducklake_expire_snapshots('lake', versions => {rng.sample(ids[:-1], 2)})")
        shop.duck("CALL maniac_maintain('shop', step := 'clean', older_than := 0)")

    kinds = (
        [shop.change_rows] * 8
        + [shop.change_schema, lambda: shop.duck(MAINTAIN)] * 2
        + [shop.change_docs, shop.change_many_docs] * 2
        + [shop.change_type] * 3
        + [shop.change_all_of_bulk, resync, write_beside_a_batch, query_during_a_flush]
        + [kill, checkpoint]
    )
    if not options:
        kinds.append(expire)
    steps = kinds * (STEPS // 15)
    for step in rng.sample(steps, len(steps)):
        step()
        shop.duck(sync)
        if rng.random() < 0.3:
            consume()

    # The second deletion replaces delete files, which running queries may still need.
    recent_files = set()
    for condition in "id % 2", "id % 6 = 0 OR id <= 40":
        shop.commit(f"DELETE FROM t WHERE {condition}")
        shop.duck(sync)
        recent_files |= shop.current_files()
    done = {row[0] for row in shop.duck(MAINTAIN)}
    assert "rewrite" in done, done
    replaced_files = recent_files - shop.current_files()
    assert any("delete" in os.path.basename(path) for path in replaced_files), replaced_files
    assert [path for path in replaced_files if not os.path.exists(path)] == []

    assert shop.duck("SELECT errors, repaired_tables, last_error FROM maniac_status()") == [
        (0, 0, None)
    ]
    consume()
    shop.check(facts_from=facts_from)


@case
def smoke_short_history(lake_options="", settings="SELECT 1"):
    """Runs each kind of write once, in a lake with these options of ATTACH and these settings."""
    print(lake_options, settings, file=sys.stderr)
    os.chdir(tempfile.mkdtemp(dir=HOME))
    shop = Shop("lake.ducklake", "", lake_options, settings)
    shop.add_tables(bulk_rows=5000)
    shop.duck(f"{WAIT}; {FACTS_VIEW}")
    [(facts_from,)] = shop.duck(NEWEST)
    consumers = shop.consumers()

    for step in shop.change_docs, shop.change_type, shop.change_type:
        shop.commit(f"DELETE FROM t WHERE id % 5 = {len(shop.past) % 5}")
        shop.change_rows()
        step()
        shop.duck(WAIT)
    shop.duck(f"{MAINTAIN}; CALL maniac_resync('shop')")
    shop.change_docs()
    shop.duck(WAIT)

    for consumer in consumers:
        consumer.catch_up(shop.duck)
    assert shop.duck("SELECT errors, repaired_tables FROM maniac_status()") == [(0, 0)]
    shop.check(facts_from=facts_from).kill()


@case(torture="it repeats another case")
def options_of_attach():
    """No option of ATTACH makes a snapshot wrong."""
    for option in (
        "ENCRYPTED",
        "WRITE_DELETION_VECTORS",
        "DATA_INLINING_ROW_LIMIT 50",
        "METADATA_SCHEMA 'main', BUSY_TIMEOUT 900, AUTOMATIC_MIGRATION",
    ):
        smoke_short_history(f", {option}", f"LOAD '{TOOLS}/httpfs.duckdb_extension'")


# Each group has options of `set_option` that do not hide each other's effects.
OPTION_GROUPS = (
    {"write_deletion_vectors": True, "require_commit_message": True, "parquet_version": 1},
    {"data_inlining_row_limit": 50, "auto_compact": False, "hive_file_pattern": False},
    {"per_thread_output": True, "parquet_row_group_size": 10, "sort_on_insert": False},
    {"target_file_size": "1KB", "parquet_compression": "gzip", "rewrite_delete_threshold": 0},
    {"parquet_compression": "zstd", "parquet_compression_level": 9, "delete_older_than": "0 s"},
    {"parquet_row_group_size_bytes": "1MB", "expire_older_than": "0 s"},
)


@case(torture="it repeats another case")
def options_of_the_lake():
    """No option of `set_option` makes a snapshot wrong."""
    for group in OPTION_GROUPS:
        calls = [f"CALL lake.set_option('{name}', {value!r})" for name, value in group.items()]
        smoke_short_history(settings="; ".join(calls))


@case
def options_that_are_set_later():
    """The options of a table take precedence over those that the mirror has set for its schema."""
    shop = Shop("lake.ducklake")
    feed = FeedCheck(shop.duck, "t", "id", "n")

    for scope in "schema => 'shop'", "schema => 'shop', table_name => 't'":
        for option in "'write_deletion_vectors', true", "'data_inlining_row_limit', 50":
            shop.duck(f"CALL lake.set_option({option}, {scope})")
        for _ in range(2):
            shop.commit("DELETE FROM t WHERE id = (SELECT min(id) FROM t)")
            shop.duck(WAIT)

    feed.catch_up(shop.duck)
    shop.check()


@case(torture="it repeats another case")
def random_history_in_duckdb():
    history("lake.ducklake")


@case(torture="it repeats another case")
def random_history_in_sqlite():
    history(SQLITE)


@case
def random_history_in_postgres():
    history(Postgres().catalog)


@case(torture="it repeats another case")
def random_history_with_tiers_in_sqlite():
    history(SQLITE, ", tiered := true")


def read_with(scan, reads_the_past, default, offset):
    """`scan` reads with Polars. docs/guides/lakes.md lists the faults that the next two arguments avoid."""
    server = Postgres()
    stride = int(os.environ.get("MANIAC_STRIDE", 2))
    catalogs = (
        (SQLITE, "sqlite:///catalog.sqlite"),
        (server.catalog, f"postgresql://postgres@127.0.0.1:{server.port}/lake"),
    )
    for catalog, url in catalogs[offset % stride :: stride]:
        os.chdir(tempfile.mkdtemp(dir="."))
        shop = Shop(catalog)
        versions = {}
        shop.duck(FACTS_VIEW)

        def compare(snapshot):
            for (table, query), rows in shop.past[versions[snapshot]].items():
                assert (
                    scan(url, table, snapshot).sql(query.format("self")).collect().rows() == rows
                ), (snapshot, table, query)

        for change in (
            f"ALTER TABLE t ADD x INTEGER DEFAULT {default}",
            "ALTER TABLE t RENAME filename TO y",
            "DELETE FROM t WHERE id % 2",
        ):
            for _ in range(2):
                shop.change_rows()
                shop.duck(WAIT)
            shop.commit(change)
            shop.commit("INSERT INTO t(n) VALUES (1)")
            for call in WAIT, MAINTAIN:
                done = shop.duck(call)
                versions[shop.duck(NEWEST)[0][0]] = max(shop.past)
                compare(max(versions))
        assert {"rewrite", "merge"} <= {row[0] for row in done}

        if reads_the_past:
            for snapshot in versions:
                compare(snapshot)


@case(MANIAC_LAKE_FORMAT="1.0")
def ducklake_sdk():
    """The package `ducklake` reads the current rows."""
    from ducklake import connect

    def scan(url, table, _snapshot):
        return connect(url).table(("shop", table)).scan_polars()

    read_with(scan, reads_the_past=False, default=7, offset=1)


@case(MANIAC_LAKE_FORMAT="1.0")
def ducklake_dataframe():
    """The package `ducklake_polars` reads the current rows and earlier snapshots."""
    from ducklake_polars import scan_ducklake

    # Polars calls the reader on several threads, which share its connection.
    sqlite3.connect = functools.partial(sqlite3.connect, check_same_thread=False)

    def scan(url, table, snapshot):
        return scan_ducklake(
            url.removeprefix("sqlite:///"), table, schema="shop", snapshot_version=snapshot
        )

    read_with(scan, reads_the_past=True, default="NULL", offset=0)


@case
def beside_another_writer():
    """The other writer takes the snapshot id of chosen commits."""
    server = Postgres()
    proxy = Proxy(server)
    shop = Shop(proxy.catalog)
    other = DuckDB(server.catalog, "CREATE_IF_NOT_EXISTS false", maniac=False)
    other("CREATE TABLE lake.theirs(n INTEGER)")
    feed = FeedCheck(other, "t", "id", "n")

    def overtake(times, work):
        """Runs `work`, while the other writer commits just before the mirror `times` times."""
        left = list(range(times))

        def fault(statement):
            if left and b"ducklake_snapshot VALUES" in statement:
                other(f"INSERT INTO lake.theirs VALUES ({left.pop()})")

        proxy.fault = fault
        result = work()
        assert not left
        return result

    def update(key):
        shop.commit(f"UPDATE t SET n = 0 WHERE id = {key}")
        shop.duck(WAIT)

    # Batches and compactions that lose a few times still commit, without an error.
    update(1)
    overtake(2, lambda: update(2))
    shop.commit("DELETE FROM t WHERE id > 60")
    shop.duck(WAIT)
    assert overtake(2, lambda: shop.duck(MAINTAIN)) == [("rewrite", "t", 1, "files")]
    assert shop.duck(
        "SELECT count(delete_file) FROM ducklake_list_files('lake', 't', schema => 'shop')"
    ) == [(0,)]
    update(3)
    overtake(3, lambda: update(4))
    assert shop.duck("SELECT errors FROM maniac_status()") == [(0,)]
    feed.catch_up(other)

    # A writer that wins every time starves batches and compactions, and no snapshot lacks a row.
    def always_overtake(statement):
        if b"ducklake_snapshot VALUES" in statement:
            other("INSERT INTO lake.theirs VALUES (0)")

    shop.commit("DELETE FROM t WHERE id > 30")
    shop.duck(WAIT)
    proxy.fault = always_overtake
    refused(shop.duck, MAINTAIN, "METADATA_SCHEMA")
    shop.commit("UPDATE t SET n = 0 WHERE id = 5")
    status = "SELECT state, starvation LIKE '%METADATA_SCHEMA%' FROM maniac_status()"
    eventually(lambda: shop.duck(status) == [("Error", True)])
    refused(shop.duck, "CALL maniac_wait('shop', timeout := '1 second')", "METADATA_SCHEMA")

    proxy.fault = lambda _: None
    eventually(lambda: shop.duck(WAIT))
    assert shop.duck(status) == [("Streaming", None)]
    feed.catch_up(shop.duck)
    shop.check()

    # The advice ends the starvation while the other writer goes on.
    shop.start()
    proxy.fault = always_overtake
    shop.commit("UPDATE t SET n = 0 WHERE id = 6")
    eventually(lambda: shop.duck(status) == [("Error", True)])
    shop.duck(
        f"ATTACH 'ducklake:{server.catalog}' AS mirrors (METADATA_SCHEMA 'mirrors', DATA_PATH 'own')"
    )
    shop.duck("CALL maniac_detach('shop')")
    shop.duck("CALL maniac_attach('shop.maniac', lake := 'mirrors', move := true)")
    assert shop.duck("SELECT n FROM mirrors.shop.t WHERE id = 6") == [(0,)]
    assert shop.duck(status) == [("Streaming", None), ("Moved", None)]


@case
def an_evolution_repeats_the_steps_that_lose_to_another_writer():
    """Each commit of the mirror loses once, and the evolved table still has all rows."""
    server = Postgres()
    proxy = Proxy(server)
    shop = Shop(proxy.catalog)
    other = DuckDB(server.catalog, "CREATE_IF_NOT_EXISTS false", maniac=False)
    other("CREATE TABLE lake.theirs(n INTEGER)")
    attempts = 0

    def overtake_every_other_attempt(statement):
        nonlocal attempts
        if b"ducklake_snapshot VALUES" in statement:
            attempts += 1
            if attempts % 2 == 1:
                other("INSERT INTO lake.theirs VALUES (0)")

    proxy.fault = overtake_every_other_attempt
    shop.duck("CALL maniac_evolve('shop', 't', computed := {twice: 'n * 2'})")
    for key in range(1, 6):
        shop.app.execute("UPDATE t SET n = 1000 WHERE id = ?", [key])
        shop.duck(WAIT)
    outcome = shop.duck("SELECT error FROM maniac_evolve_status('shop', wait := true)")

    assert outcome == [(None,)], outcome
    assert attempts >= 6
    expected = shop.app.execute("SELECT id, n * 2 FROM t ORDER BY id").fetchall()
    assert shop.duck("SELECT id, twice FROM lake.shop.t ORDER BY id") == expected


@case
def a_long_transaction_commits_beside_another_mirror():
    """A reload takes longer than the pauses between another process's batches, and still commits."""
    server = Postgres()
    proxy = Proxy(server)
    shop = Shop(proxy.catalog)
    feed = FeedCheck(shop.duck, "t", "id", "n")
    neighbour = DuckDB(server.catalog, "CREATE_IF_NOT_EXISTS false")
    busy_app = open_store("busy")
    busy_app.executescript("CREATE TABLE counter(n INTEGER); INSERT INTO counter VALUES (0)")
    neighbour("CALL maniac_attach('busy.maniac', lake := 'lake')")
    is_done = threading.Event()

    def keep_writing():
        app = open_store("busy")
        while not is_done.wait(0.1):
            app.execute("UPDATE counter SET n = n + 1")

    def delay_long_commits(statement):
        if b"ducklake_snapshot VALUES" in statement and b"ducklake_data_file" in statement:
            is_done.wait(3)

    writer = threading.Thread(target=keep_writing, daemon=True)
    writer.start()
    proxy.fault = delay_long_commits
    shop.commit("UPDATE t SET n = 0.5 WHERE id = 1")
    shop.duck("CALL maniac_wait('shop', timeout := '90 seconds')")
    is_done.set()
    writer.join()

    neighbour("CALL maniac_wait('busy')")
    expected = busy_app.execute("SELECT n FROM counter").fetchall()
    assert neighbour("SELECT n FROM lake.busy.counter") == expected
    errors = neighbour("SELECT last_error FROM maniac_status() WHERE mirror = 'busy'")
    assert errors == [(None,)], errors
    feed.catch_up(shop.duck)


@case
def second_process():
    """With a catalog in SQLite, a second process may attach only once the first has no mirror."""
    shop = Shop(SQLITE)
    second = shop.client(maniac=True)
    attach = ATTACH.format(", schema := 'second'")

    refused(second, attach, "PostgreSQL")

    shop.duck(attach + "; CALL maniac_detach('shop')")
    refused(second, ATTACH.format(""), "PostgreSQL")

    shop.duck("CALL maniac_detach('second')")
    second(attach)


@case(duckdb="1.5.5")
def smoke_unknown_format():
    """The mirror writes nothing to a lake of a newer format, and continues once that is undone."""
    shop = Shop("lake.ducklake")
    set_format = (
        "UPDATE __ducklake_metadata_lake.ducklake_metadata SET value = '{}' WHERE key = 'version'"
    )
    [(known,)] = shop.duck("SELECT value FROM lake.options() WHERE option_name = 'version'")
    before = shop.duck(set_format.format("2.0") + ";" + NEWEST)

    shop.change_rows()
    for call in WAIT, MAINTAIN, ATTACH.format(", schema := 'second'"):
        refused(shop.duck, call, "has format 2.0")
    assert shop.duck(NEWEST) == before

    shop.duck(set_format.format(known))
    eventually(lambda: shop.duck(WAIT))
    shop.check()


@case
def failed_step():
    """A table that cannot be rewritten stops neither the other tables nor the later steps."""
    shop = Shop("lake.ducklake", ", snapshot_retention := 0")
    shop.commit("DELETE FROM log WHERE id < 50")
    shop.commit("DELETE FROM t WHERE id < 50")
    shop.duck(WAIT)

    def count_delete_files(table):
        return shop.duck(
            f"SELECT count(delete_file) FROM ducklake_list_files('lake', '{table}', schema => 'shop')"
        )

    for broken, other in ("log", "t"), ("t", "log"):
        os.rename(f"files/shop/{broken}", "aside")
        refused(shop.duck, MAINTAIN, "step rewrite")
        assert count_delete_files(other) == [(0,)]
        assert shop.duck("SELECT count(*) FROM lake.snapshots()") == [(2,)]

        os.rename("aside", f"files/shop/{broken}")
        shop.commit("DELETE FROM t WHERE id < 80")
        shop.duck(WAIT)


@case
def smoke_earlier_release():
    """The lake has inlined rows and deletions, an open state row, and fewer metadata columns."""
    shop = Shop("lake.ducklake")
    shop.duck(
        f"CALL maniac_map('shop', 't', history_table := 'past'); CALL maniac_view('shop', 'facts', '{FACTS}')"
    )
    [(since,)] = shop.duck(NEWEST)
    opened_at = max(shop.past)
    shop.commit("UPDATE t SET n = 0 WHERE id < 4")
    shop.duck(WAIT)
    shop.duck.kill()

    # Make the lake look as an earlier release left it.
    old = shop.client()
    old(f"""DELETE FROM __ducklake_metadata_lake.ducklake_metadata WHERE key = 'data_inlining_row_limit';
        DETACH lake; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_INLINING_ROW_LIMIT 200); USE lake.shop;
        ALTER TABLE _maniac_state DROP format; ALTER TABLE _maniac_state DROP thin_after_s;
        ALTER TABLE _maniac_views DROP partition_by;
        UPDATE _maniac_state SET version = {opened_at}, open_since = {since};
        UPDATE _maniac_config SET config = config || e'\\n[maintenance]\\ndirect_writes = true';
        UPDATE past SET n = n WHERE id < 9; UPDATE t SET n = n WHERE id = 9; DELETE FROM log WHERE id = 1""")
    rows = old("FROM past ORDER BY ALL")
    old.kill()

    # The attach converts the lake, and keeps the history.
    tables = "SELECT table_name, table_id FROM lake.table_info() ORDER BY 1"
    shop.options = ", thin_after := '1 day'"
    shop.start()
    assert_repaired("lake.shop.t", "lake.shop.log")
    [(first,)] = shop.duck(NEWEST)
    converted = shop.duck(tables)
    assert shop.duck("FROM lake.shop.past ORDER BY ALL") == rows
    assert shop.duck("FROM ducklake_flush_inlined_data('lake')") == []

    # The next attach replaces no table, and the mirror goes on.
    shop.duck("CALL maniac_detach('shop');" + ATTACH.format(""))
    assert shop.duck(tables) == converted
    assert 'thin_after = "1 day"' in shop.duck("FROM maniac_config('shop')")[0][0]
    shop.commit("DELETE FROM t WHERE id < 50")
    shop.duck(f"{WAIT}; {MAINTAIN}")
    shop.check(f"snapshot_id >= {first}", first)


@case
def idle_tables():
    """The statements of a maintenance do not grow with the tables that need none."""
    proxy = Proxy(Postgres())
    shop = Shop(proxy.catalog)

    counts = []
    for tables in range(1), range(1, 12):
        shop.app.executescript(
            f"BEGIN; {''.join(f'CREATE TABLE t{n} AS SELECT * FROM log;' for n in tables)} COMMIT"
        )
        shop.duck(f"{WAIT}; CALL maniac_pause('shop'); {MAINTAIN}")
        statements = []
        proxy.fault = statements.append
        assert shop.duck(MAINTAIN) == []
        counts.append(len(statements))
        shop.duck("CALL maniac_resume('shop')")

    assert 0 < counts[1] < counts[0] + 11, counts


@case
def long_list():
    """A file is rewritten for its list of deletions, although less than a quarter is deleted."""
    shop = Shop("lake.ducklake")
    shop.app.execute("CREATE TABLE large AS SELECT a.id FROM t a, t b, t c LIMIT 400000")
    shop.duck(WAIT)

    for last, done in (10_000, []), (20_000, [("rewrite", "large", 1, "files")]):
        shop.app.execute(f"DELETE FROM large WHERE rowid <= {last}")
        shop.duck(WAIT)
        assert shop.duck(MAINTAIN) == done


print(f"MANIAC_SEED={SEED}", file=sys.stderr)
run_case(globals())
