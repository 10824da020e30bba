"""A lake's readers get the right rows, whatever the mirror does and however the lake is set up."""

import os
import pathlib
import re
import shutil
import sqlite3
import sys

from feed_consumer import FeedConsumer, newest_snapshot
from lake_catalog import TOOLS, DuckDB, eventually, open_store, refused

ATTACH = "CALL maniac_attach('{}/shop.maniac', lake := 'lake', maintenance_interval := 0{})"
WAIT = "CALL maniac_wait('shop')"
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


def feed_of_rebuilt_tables():
    """Migrations, mappings and resyncs keep the feeds of a table, its history and its view."""
    app = create_shop()
    duck = attach(DuckDB("lake.ducklake"))
    duck("CALL maniac_map('shop', 'orders', history_table := 'past')")
    duck("CALL maniac_view('shop', 'large', 'SELECT id, note FROM orders WHERE id > 50')")
    consumers = [FeedConsumer(duck, table, "id", "note") for table in ("orders", "past", "large")]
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


def feed_of_a_table_that_stays_widened():
    """A reload starts from the declared types, and must not replace a column that keeps its type."""
    app = open_store()
    app.execute("CREATE TABLE orders(amount INTEGER, id UUID PRIMARY KEY)")
    app.execute("INSERT INTO orders VALUES (1.5, 'legacy')")
    duck = attach(DuckDB("lake.ducklake"))
    consumer = FeedConsumer(duck, "orders", "id", "amount")

    for call in "maniac_resync('shop')", "maniac_map('shop', 'orders', sort_by := ['id'])":
        duck(f"CALL {call}")
        consumer.catch_up(duck)


def feed_of_a_replaced_table():
    """The guide's check fails exactly if the feed does not show all that has happened to a table."""
    guide = (TOOLS.parent.parent / "docs/guides/lakes.md").read_text()
    [check] = re.findall(r"SELECT error\(.*?;", guide, re.DOTALL)
    app = create_shop()
    duck = attach(DuckDB("lake.ducklake"))

    def apply_since_last_seen(*statements):
        duck(f"SET VARIABLE last_seen = {newest_snapshot(duck)}")
        for statement in statements:
            app.execute(statement)
            duck(WAIT)

    apply_since_last_seen("UPDATE orders SET amount = 1")
    duck("CALL maniac_resync('shop')")
    assert duck(check) == []

    for statements in (
        ["UPDATE orders SET amount = 'many' WHERE id = 1"],
        ["ALTER TABLE orders DROP note", "ALTER TABLE orders ADD note TEXT"],
        ["ALTER TABLE orders RENAME TO old", "CREATE TABLE orders AS SELECT 1 AS id"],
        ["DROP TABLE orders", "ALTER TABLE old RENAME TO orders"],
    ):
        apply_since_last_seen(*statements)
        refused(duck, check, "were replaced")


def catalog_in_sqlite():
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


def catalog_in_sqlite_that_cannot_be_changed():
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


def relative_data_path():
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


def options_that_protect_data():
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


globals()[sys.argv[2]]()
