"""Every kept snapshot of a lake equals SQLite at its version, for readers without the extension.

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

from lake_catalog import TOOLS, DuckDB, Postgres, Proxy, eventually, open_store, refused

SEED, STEPS = int(os.environ.get("MANIAC_SEED", 1)), int(os.environ.get("MANIAC_STEPS", 15))
ATTACH = "CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0{})"
WAIT, MAINTAIN = "CALL maniac_wait('shop')", "CALL maniac_maintain('shop')"
NEWEST = "SELECT id::BIGINT FROM lake.current_snapshot()"
SQLITE = "sqlite:catalog.sqlite"
FACTS = "SELECT k, count(*) AS rows, max(n) AS top FROM t JOIN log ON log.id = t.id GROUP BY k"
FILTERS = "true", "id <= 40", "id = 3", "n < 0", "n >= 20", "n IS NULL", "note = 'a'", "note > 'a'"
TEXTS = "a", "b", "日" * 90, None
rng = random.Random(SEED)
sys.path.insert(0, str(TOOLS.parent / "hosts/lake_readers"))


class Shop:
    """A store, its answers at each version, and its mirror."""

    def __init__(self, catalog, options=""):
        self.catalog, self.options, self.app, self.past, self.added = (
            catalog,
            options,
            open_store(),
            {},
            [],
        )
        self.app.executescript(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER, note TEXT, filename TEXT);"
            "CREATE TABLE log(id INTEGER PRIMARY KEY, k INTEGER)"
        )
        self.app.executemany(
            "INSERT INTO t(n, note) VALUES (?, 'a')", [[n - 50] for n in range(100)]
        )
        self.commit("INSERT INTO log SELECT id, id % 3 FROM t")
        self.start()

    def client(self, maniac=False):
        wal = ", META_JOURNAL_MODE 'WAL'" * (self.catalog == SQLITE)
        # See findings/ducklake-sdk-absolute-data-path.sh.
        return DuckDB(self.catalog, f"DATA_PATH 'file://{os.getcwd()}/files'{wal}", maniac)

    def start(self):
        self.duck = self.client(maniac=True)
        self.duck(ATTACH.format(self.options))

    def commit(self, sql, parameters=()):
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
        answers = {
            (table, query): self.app.execute(query.format(table)).fetchall()
            for table, query in queries
        }
        answers["facts", "FROM {} ORDER BY k"] = self.app.execute(FACTS).fetchall()
        self.past[self.app.execute("SELECT maniac_head()").fetchone()[0]] = answers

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
        name = f"c{len(self.past)}"
        if not self.added or rng.random() < 0.4:
            self.commit(
                f"ALTER TABLE t ADD COLUMN {name} INTEGER DEFAULT {rng.choice([7, 'NULL'])}"
            )
        elif rng.random() < 0.5:
            self.commit(f"ALTER TABLE t RENAME COLUMN {self.added.pop()} TO {name}")
        else:
            return self.commit(f"ALTER TABLE t DROP COLUMN {self.added.pop()}")
        self.added.append(name)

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
        self.duck.kill()
        reader = self.client()
        versions = self.versions(reader, condition)
        assert max(versions.values()) == max(self.past)
        for snapshot, version in versions.items():
            for (table, query), rows in self.past[version].items():
                if table != "facts" or facts_from and snapshot >= facts_from:
                    query = query.format(f"lake.shop.{table} AT (VERSION => {snapshot})")
                    assert reader(query) == rows, f"version {version}: {query}"
        assert (
            reader(
                "FROM __ducklake_metadata_lake.ducklake_inlined_data_tables JOIN __ducklake_metadata_lake.ducklake_table "
                "USING (table_id) WHERE schema_id > 0 AND end_snapshot IS NULL"
            )
            == []
        )
        return reader


def history(catalog, options=""):
    shop, sync = Shop(catalog, options), "CALL maniac_flush('shop')" if options else WAIT
    shop.duck(f"CALL maniac_view('shop', 'facts', '{FACTS}', partition_by := ['k'])")
    [(facts_from,)] = shop.duck(NEWEST)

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
        ids = [id for (id,) in shop.duck("SELECT snapshot_id FROM lake.snapshots() ORDER BY 1")]
        shop.duck(f"CALL ducklake_expire_snapshots('lake', versions => {rng.sample(ids[:-1], 2)})")
        shop.duck("CALL maniac_maintain('shop', step := 'clean', older_than := 0)")

    kinds = (
        [shop.change_rows] * 8
        + [shop.change_schema, lambda: shop.duck(MAINTAIN)] * 2
        + [kill, checkpoint]
    )
    steps = (kinds + [expire] * (not options)) * (STEPS // 15)
    for step in rng.sample(steps, len(steps)):
        step(), shop.duck(sync)
    # The second deletion replaces delete files, which running queries may still need.
    for condition in "id % 2", "id % 6 = 0 OR id <= 40":
        shop.commit(f"DELETE FROM t WHERE {condition}"), shop.duck(sync)
    done = {row[0] for row in shop.duck(MAINTAIN)}
    assert "rewrite" in done and "clean" not in done, done
    assert shop.duck("SELECT errors, repaired_tables, last_error FROM maniac_status()") == [
        (0, 0, None)
    ]
    shop.check(facts_from=facts_from)


def in_duckdb():
    history("lake.ducklake")


def in_sqlite():
    history(SQLITE)


def in_postgres():
    history(Postgres().catalog)


def with_tiers():
    history(SQLITE, ", tiered := true")


def read_with(scan, reads_the_past, default, offset):
    """`scan` reads with Polars. docs/guides/lakes.md lists the faults that the next two arguments avoid."""
    server, stride = Postgres(), int(os.environ.get("MANIAC_STRIDE", 2))
    catalogs = (
        (SQLITE, "sqlite:///catalog.sqlite"),
        (server.catalog, f"postgresql://postgres@127.0.0.1:{server.port}/lake"),
    )
    for catalog, url in catalogs[offset % stride :: stride]:
        os.chdir(tempfile.mkdtemp(dir="."))
        shop, versions = Shop(catalog), {}
        shop.duck(f"CALL maniac_view('shop', 'facts', '{FACTS}', partition_by := ['k'])")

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
                shop.change_rows(), shop.duck(WAIT)
            shop.commit(change), shop.commit("INSERT INTO t(n) VALUES (1)")
            for call in WAIT, MAINTAIN:
                done = shop.duck(call)
                versions[shop.duck(NEWEST)[0][0]] = max(shop.past)
                compare(max(versions))
        assert {"rewrite", "merge"} <= {row[0] for row in done}
        for snapshot in versions if reads_the_past else []:
            compare(snapshot)


def ducklake_sdk():
    from ducklake import connect

    read_with(
        lambda url, table, _: connect(url).table(("shop", table)).scan_polars(), False, 7, offset=1
    )


def ducklake_dataframe():
    from ducklake_polars import scan_ducklake

    # Polars calls the reader on several threads, which share its connection.
    sqlite3.connect = functools.partial(sqlite3.connect, check_same_thread=False)

    read_with(
        lambda url, table, at: scan_ducklake(
            url.removeprefix("sqlite:///"), table, schema="shop", snapshot_version=at
        ),
        True,
        "NULL",
        offset=0,
    )


def beside_another_writer():
    """The other writer takes the snapshot id of chosen commits."""
    proxy = Proxy(server := Postgres())
    shop, other = (
        Shop(proxy.catalog),
        DuckDB(server.catalog, "CREATE_IF_NOT_EXISTS false", maniac=False),
    )
    other("CREATE TABLE lake.theirs(n INTEGER)")

    def overtake(times, work):
        left = list(range(times))

        def fault(statement):
            if left and b"ducklake_snapshot VALUES" in statement:
                other(f"INSERT INTO lake.theirs VALUES ({left.pop()})")

        proxy.fault = fault
        result = work()
        assert not left
        return result

    def update(key):
        shop.commit(f"UPDATE t SET n = 0 WHERE id = {key}"), shop.duck(WAIT)

    update(1)
    overtake(2, lambda: update(2))
    shop.commit("DELETE FROM t WHERE id > 60"), shop.duck(WAIT)
    # DuckLake's compaction loses three times, and the mirror's own once.
    assert overtake(4, lambda: shop.duck(MAINTAIN)) == [("rewrite", "t", 1, "files")]
    assert shop.duck(
        "SELECT count(delete_file) FROM ducklake_list_files('lake', 't', schema => 'shop')"
    ) == [(0,)]
    # A busy writer cannot starve a batch. Only its own snapshots may then show deletions early.
    update(3)
    [(busy,)] = other(NEWEST)
    overtake(5, lambda: update(4))
    assert shop.duck("SELECT errors FROM maniac_status()") == [(0,)]
    shop.check(f"(snapshot_id <= {busy} OR author = 'maniac')")


def second_process():
    shop = Shop(SQLITE)
    second, attach = shop.client(maniac=True), ATTACH.format(", schema := 'second'")
    refused(second, attach, "PostgreSQL")
    shop.duck(attach + "; CALL maniac_detach('shop')")
    refused(second, ATTACH.format(""), "PostgreSQL")
    shop.duck("CALL maniac_detach('second')")
    second(attach)


def unknown_format():
    shop, set_format = (
        Shop("lake.ducklake"),
        "UPDATE __ducklake_metadata_lake.ducklake_metadata SET value = '{}' WHERE key = 'version'",
    )
    before = shop.duck(set_format.format("1.1") + ";" + NEWEST)
    shop.change_rows()
    for call in WAIT, MAINTAIN, ATTACH.format(", schema := 'second'"):
        refused(shop.duck, call, "has format 1.1")
    assert shop.duck(NEWEST) == before
    shop.duck(set_format.format("1.0"))
    eventually(lambda: shop.duck(WAIT))
    shop.check()


def failed_step():
    """A table that cannot be rewritten stops neither the other tables nor the later steps."""
    shop = Shop("lake.ducklake", ", snapshot_retention := 0")
    (
        shop.commit("DELETE FROM log WHERE id < 50"),
        shop.commit("DELETE FROM t WHERE id < 50"),
        shop.duck(WAIT),
    )
    count = lambda table: shop.duck(
        f"SELECT count(delete_file) FROM ducklake_list_files('lake', '{table}', schema => 'shop')"
    )
    for broken, other in ("log", "t"), ("t", "log"):
        os.rename(f"files/shop/{broken}", "aside")
        refused(shop.duck, MAINTAIN, "step rewrite")
        assert count(other) == [(0,)] and shop.duck("SELECT count(*) FROM lake.snapshots()") == [
            (2,)
        ]
        os.rename("aside", f"files/shop/{broken}")
        shop.commit("DELETE FROM t WHERE id < 80"), shop.duck(WAIT)


def earlier_release():
    """The lake has inlined rows and deletions, an open state row, and fewer metadata columns."""
    shop = Shop("lake.ducklake")
    shop.duck(
        f"CALL maniac_map('shop', 't', history_table := 'past'); CALL maniac_view('shop', 'facts', '{FACTS}')"
    )
    [(since,)], opened_at = shop.duck(NEWEST), max(shop.past)
    shop.commit("UPDATE t SET n = 0 WHERE id < 4"), shop.duck(WAIT), shop.duck.kill()
    old = shop.client()
    old(f"""DELETE FROM __ducklake_metadata_lake.ducklake_metadata WHERE key = 'data_inlining_row_limit';
        DETACH lake; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_INLINING_ROW_LIMIT 200); USE lake.shop;
        ALTER TABLE _maniac_state DROP thin_after_s; ALTER TABLE _maniac_views DROP partition_by;
        UPDATE _maniac_state SET version = {opened_at}, open_since = {since};
        UPDATE _maniac_config SET config = config || e'\\n[maintenance]\\ndirect_writes = true';
        UPDATE past SET n = n WHERE id < 9; UPDATE t SET n = n WHERE id = 9; DELETE FROM log WHERE id = 1""")
    rows = old("FROM past ORDER BY ALL")
    old.kill()
    tables = "SELECT table_name, table_id FROM lake.table_info() ORDER BY 1"
    shop.options = ", thin_after := '1 day'"
    shop.start()
    [(first,)], converted = shop.duck(NEWEST), shop.duck(tables)
    assert shop.duck("FROM lake.shop.past ORDER BY ALL") == rows
    assert shop.duck("FROM ducklake_flush_inlined_data('lake')") == []
    shop.duck("CALL maniac_detach('shop');" + ATTACH.format(""))
    assert (
        shop.duck(tables) == converted
        and 'thin_after = "1 day"' in shop.duck("FROM maniac_config('shop')")[0][0]
    )
    shop.commit("DELETE FROM t WHERE id < 50"), shop.duck(f"{WAIT}; {MAINTAIN}")
    shop.check(f"snapshot_id >= {first}", first)


def idle_tables():
    """The statements of a maintenance do not grow with the tables that need none."""
    proxy, counts = Proxy(Postgres()), []
    shop = Shop(proxy.catalog)
    for tables in range(1), range(1, 12):
        shop.app.executescript(
            f"BEGIN; {''.join(f'CREATE TABLE t{n} AS SELECT * FROM log;' for n in tables)} COMMIT"
        )
        shop.duck(f"{WAIT}; CALL maniac_pause('shop'); {MAINTAIN}")
        proxy.fault = (statements := []).append
        assert shop.duck(MAINTAIN) == []
        counts.append(len(statements))
        shop.duck("CALL maniac_resume('shop')")
    assert 0 < counts[1] < counts[0] + 11, counts


def long_list():
    """A file is rewritten for its list of deletions, although less than a quarter is deleted."""
    shop = Shop("lake.ducklake")
    (
        shop.app.execute("CREATE TABLE large AS SELECT a.id FROM t a, t b, t c LIMIT 400000"),
        shop.duck(WAIT),
    )
    for last, done in (10_000, []), (20_000, [("rewrite", "large", 1, "files")]):
        shop.app.execute(f"DELETE FROM large WHERE rowid <= {last}"), shop.duck(WAIT)
        assert shop.duck(MAINTAIN) == done


print(f"MANIAC_SEED={SEED}", file=sys.stderr)
globals()[sys.argv[2]]()
