"""A lake's readers get the right rows, whatever the mirror does and however the lake is set up."""

import os
import pathlib
import random
import shutil
import sqlite3

from cases import case, run_case
from feed_check import FeedCheck
from lake_catalog import DuckDB, eventually, open_store, refused
from lake_consumer import Consumer
from repairs import assert_repaired

ATTACH = "CALL maniac_attach('{}/shop.maniac', lake := 'lake', maintenance_interval := 0, on_mismatch := 'widen'{})"
WAIT = "CALL maniac_wait('shop')"
EXPIRE_ALL = """CALL ducklake_expire_snapshots('lake', older_than => now());
    CALL ducklake_cleanup_old_files('lake', cleanup_all => true)"""
SQLITE = "sqlite:catalog.sqlite"
SERIES = "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {})"
HOME = os.getcwd()


def create_shop():
    """Returns a connection to a new store with 100 orders."""
    app = open_store()
    app.execute("CREATE TABLE orders(id INTEGER PRIMARY KEY, amount INTEGER, note TEXT)")
    app.execute(f"{SERIES.format(100)} INSERT INTO orders SELECT i, i % 7, 'a' FROM s")
    return app


def attach(duck, options=""):
    """Attaches the store's mirror in `duck`, and returns `duck`."""
    duck(ATTACH.format(HOME, options))
    return duck


@case
def smoke_feed_of_rebuilt_tables():
    """Migrations, mappings and resyncs keep the feeds of a table, its history and its view."""
    app = create_shop()
    duck = attach(DuckDB("lake.ducklake"))
    duck("CALL maniac_map('shop', 'orders', history_table := 'past')")
    duck("CALL maniac_view('shop', 'large', 'SELECT id, note FROM orders WHERE id > 50')")
    consumers = [FeedCheck(duck, table, "id", "note") for table in ("orders", "past", "large")]
    consumers += [Consumer(duck, "orders"), Consumer(duck, "large")]
    consumers.append(Consumer(duck, "past", ["id", "from_version"]))
    rebuild = """BEGIN;
        CREATE TABLE new(id INTEGER PRIMARY KEY, amount REAL, extra TEXT, note TEXT);
        INSERT INTO new SELECT id, amount, 'x', 'b' FROM orders WHERE id % 3 > 0;
        DROP TABLE orders; ALTER TABLE new RENAME TO orders; COMMIT"""

    def evolve():
        duck("CALL maniac_evolve('shop', 'orders', filter := 'id % 2 = 0')")
        eventually(lambda: duck("SELECT max(id % 2) FROM lake.shop.orders") == [(0,)])

    for step in (
        lambda: app.executescript(rebuild),
        lambda: app.execute("UPDATE orders SET amount = 'many' WHERE id = 1"),
        lambda: duck("CALL maniac_resync('shop')"),
        lambda: duck("CALL maniac_map('shop', 'orders', partition_by := ['note'])"),
        lambda: app.execute("UPDATE orders SET amount = 1 WHERE id = 1"),
        lambda: duck("CALL maniac_map('shop', 'orders', history_table := 'past')"),
        lambda: app.execute("DELETE FROM orders WHERE id > 90"),
        evolve,
    ):
        step()
        duck(WAIT)
        for consumer in consumers:
            consumer.catch_up(duck)
    assert duck("SELECT bool_or(filename LIKE '%note=%') FROM lake.shop.orders") == [(False,)]


@case
def smoke_feed_of_a_table_that_stays_widened():
    """A reload starts from the declared types, and must not replace a column that keeps its type."""
    app = open_store()
    app.execute("CREATE TABLE orders(amount INTEGER, id UUID PRIMARY KEY)")
    app.execute("INSERT INTO orders VALUES (1.5, 'legacy')")
    duck = attach(DuckDB("lake.ducklake"))
    feed = FeedCheck(duck, "orders", "id", "amount")

    for call in "maniac_resync('shop')", "maniac_map('shop', 'orders', sort_by := ['id'])":
        duck(f"CALL {call}")
        feed.catch_up(duck)


@case
def smoke_consumer_of_a_replaced_table():
    """The guide's poll fails exactly if a table or a column was replaced, also after a long pause."""
    app = create_shop()
    duck = attach(DuckDB("lake.ducklake"))
    consumer = Consumer(duck, "orders")

    def poll_after(*statements):
        """Returns true if the poll is refused."""
        for statement in statements:
            app.execute(statement)
            duck(WAIT)
        duck(EXPIRE_ALL)
        refusals = consumer.refusals
        consumer.catch_up(duck)
        return consumer.refusals > refusals

    duck("CALL maniac_resync('shop')")
    assert not poll_after("UPDATE orders SET amount = 1")
    assert poll_after("UPDATE orders SET amount = 'many' WHERE id = 1")
    assert poll_after("ALTER TABLE orders DROP note", "ALTER TABLE orders ADD note TEXT")
    assert poll_after("ALTER TABLE orders RENAME note TO remark")
    assert poll_after("ALTER TABLE orders DROP remark")
    assert poll_after("ALTER TABLE orders RENAME TO old", "CREATE TABLE orders AS SELECT 1 AS id")
    assert poll_after("DROP TABLE orders", "ALTER TABLE old RENAME TO orders")


@case
def smoke_consumer_with_ambiguous_keys():
    """The poll fails if a changed row shares its key. It also ignores the case of the table's name."""
    app = open_store()
    app.execute("CREATE TABLE Orders(id TEXT PRIMARY KEY, amount INTEGER)")
    app.execute("INSERT INTO orders VALUES (NULL, 1), (NULL, 2), ('a', 3), ('b', 4)")
    duck = attach(DuckDB("lake.ducklake"))
    by_key = Consumer(duck, "orders")
    app.execute("UPDATE orders SET amount = 10 WHERE amount = 1")
    duck(WAIT)
    by_key.catch_up(duck)

    by_amount = Consumer(duck, "orders", ["amount"])
    for statement, refusals in [
        ("INSERT INTO orders VALUES ('c', 3)", 0),
        ("DELETE FROM orders WHERE id = 'a'", 1),
        ("ALTER TABLE orders ADD note TEXT", 2),
    ]:
        app.execute(statement)
        duck(WAIT)
        by_amount.catch_up(duck)
        assert by_amount.refusals == refusals, statement


@case(torture="random, and slow")
def random_compactions_and_pauses_keep_the_consumer_right():
    """The guide's poll needs no old snapshot, and no full copy, whichever client compacts."""
    rng = random.Random(int(os.environ.get("MANIAC_SEED", 1)))
    app = create_shop()
    duck = attach(DuckDB("lake.ducklake"))
    duck("CALL maniac_map('shop', 'orders', sort_by := ['amount'])")
    consumer = Consumer(duck, "orders")
    compactions = [
        "CALL maniac_maintain('shop')",
        "CALL ducklake_merge_adjacent_files('lake')",
        "CALL ducklake_rewrite_data_files('lake', delete_threshold => 0.1)",
        EXPIRE_ALL,
    ]

    for _ in range(60):
        app.execute("BEGIN")
        amounts = [[rng.randrange(1000)] for _ in range(3)]
        app.executemany("INSERT INTO orders(amount) VALUES (?)", amounts)
        # Most commits only insert, because DuckLake merges only files without deletions.
        if rng.random() < 0.3:
            recent = "id = (SELECT max(id) FROM orders) - ?"
            app.execute(f"DELETE FROM orders WHERE {recent}", [rng.randrange(3, 20)])
            app.execute(f"UPDATE orders SET note = 'b' WHERE {recent}", [rng.randrange(3, 20)])
        app.execute("COMMIT")
        duck(WAIT)
        if rng.random() < 0.4:
            duck(rng.choice(compactions))
        if rng.random() < 0.2:
            consumer.catch_up(duck)

    consumer.catch_up(duck)
    assert consumer.refusals == 0
    orders = app.execute("SELECT * FROM orders").fetchall()
    assert duck("FROM lake.shop.orders ORDER BY id") == orders


@case(duckdb="1.5.5")
def smoke_catalog_in_sqlite():
    """The attach selects WAL mode and scans in one thread, which keeps a transaction's rows."""
    app = create_shop()
    duck = DuckDB(SQLITE)
    duck("SET threads = 2")
    attach(duck)
    assert sqlite3.connect("catalog.sqlite").execute("PRAGMA journal_mode").fetchall() == [("wal",)]

    duck("RESET GLOBAL sqlite_disable_multithreaded_scans")
    app.execute("DELETE FROM orders WHERE id <= 10")
    duck(WAIT)
    count = "SELECT count(amount) FROM lake.shop.orders"
    assert duck(f"BEGIN; {count}") == [(90,)]
    app.execute("DELETE FROM orders WHERE id = 11")
    duck("CALL maniac_wait('shop', next_transaction := true)")
    assert duck(f"{count}; COMMIT; {count}") == [(90,), (89,)]


@case(duckdb="1.5.5")
def smoke_catalog_in_sqlite_that_cannot_be_changed():
    """The attach is refused with advice if it cannot make the settings that it needs."""
    create_shop()
    duck = DuckDB(SQLITE, "DATA_PATH 'files', META_JOURNAL_MODE 'DELETE'")
    refused(attach, duck, "META_JOURNAL_MODE 'WAL'")
    duck.kill()

    lock = "SET allowed_configs = ['ducklake_max_retry_count', 'default_order'];"
    lock += "SET lock_configuration = true"
    advice = "SET GLOBAL sqlite_disable_multithreaded_scans = true"
    duck = DuckDB(SQLITE, "META_JOURNAL_MODE 'WAL'")
    duck(lock)
    refused(attach, duck, advice)
    duck.kill()

    duck = DuckDB(SQLITE, "META_JOURNAL_MODE 'WAL'")
    duck(f"{advice}; {lock}")
    assert attach(duck)("SELECT count(*) FROM lake.shop.orders") == [(100,)]


@case
def a_relative_data_path_never_splits_the_lake():
    """From another working directory, the attach is refused until the data path is overridden."""
    app = create_shop()
    catalog = f"{HOME}/lake.ducklake"
    attach(DuckDB(catalog, "DATA_PATH 'files'")).kill()
    os.makedirs("elsewhere/files")
    os.chdir("elsewhere")

    duck = DuckDB(catalog, "CREATE_IF_NOT_EXISTS false")
    for options in "", ", resync := true", ", schema := 'second'":
        refused(duck, ATTACH.format(HOME, options), "relative to the working directory")
    duck.kill()
    assert os.listdir("files") == []

    app.execute("DELETE FROM orders WHERE id > 40")
    duck = attach(DuckDB(catalog, f"DATA_PATH '{HOME}/files', OVERRIDE_DATA_PATH"))
    duck(WAIT)
    duck.kill()
    os.chdir(HOME)
    reader = DuckDB(catalog, "READ_ONLY", maniac=False)
    assert reader("SELECT count(amount) FROM lake.shop.orders") == [(40,)]
    reader.kill()

    # The same advice rebuilds a lake whose files are really lost.
    shutil.rmtree("files")
    duck = DuckDB(catalog, f"DATA_PATH '{HOME}/files', OVERRIDE_DATA_PATH")
    refused(attach, duck, "resync := true")
    assert attach(duck, ", resync := true")("SELECT count(amount) FROM lake.shop.orders") == [(40,)]
    assert_repaired("lake.shop._maniac_state")


@case
def maintenance_respects_the_options_that_protect_data():
    """Maintenance keeps snapshots and files as long as the lake's own options demand."""
    app = create_shop()
    duck = attach(DuckDB("lake.ducklake"), ", snapshot_retention := 0")
    app.execute("UPDATE orders SET amount = 0")
    duck(WAIT)

    def steps():
        """Maintains the lake, and returns the steps that had work."""
        return {row[0] for row in duck("CALL maniac_maintain('shop')")}

    duck("CALL lake.set_option('expire_older_than', '1 day')")
    assert "expire" not in steps()
    duck("CALL lake.set_option('expire_older_than', '')")
    duck("CALL lake.set_option('delete_older_than', '1 day')")
    assert "expire" in steps()

    files = set(pathlib.Path("files").rglob("*.parquet"))
    duck(
        "UPDATE __ducklake_metadata_lake.ducklake_files_scheduled_for_deletion "
        "SET schedule_start = now() - INTERVAL 1 HOUR"
    )
    steps()
    assert files <= set(pathlib.Path("files").rglob("*.parquet"))
    duck("CALL lake.set_option('delete_older_than', '30 minutes')")
    assert "clean" in steps()


run_case(globals())
