"""Measures what a fact table adds to a batch, beside rebuilding it through `sqlite_scanner`.

It also times a batch that changes no input of 100 views. It prints Markdown.

Usage: facts.py EXTENSION DIRECTORY
"""

import os
import pathlib
import sqlite3
import statistics
import sys
import time
from collections.abc import Callable

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/support"))

from lake_catalog import DuckDB, open_store

SCALE = int(os.environ.get("MANIAC_BENCH_SCALE", 1))
SIZES = [10_000, 100_000, 10_000_000 // SCALE]
BATCHES = 15
FACTS = """SELECT o.id AS order_id, o.customer_id, o.status, o.created_at,
        o.created_at::DATE AS order_date, sum(i.quantity) AS total_items,
        sum(i.quantity * i.cents) AS total_cents
    FROM orders o JOIN items i ON i.order_id = o.id GROUP BY ALL"""
FORMS = {
    "a lake": "lake := 'lake'",
    "tiers": "lake := 'lake', tiered := true, flush_interval := '1 hour'",
}


def fill(app: sqlite3.Connection, orders: int) -> None:
    """Creates two years of orders, each with two items."""
    app.executescript(f"""
        CREATE TABLE orders(
            id INTEGER PRIMARY KEY, customer_id INTEGER, status TEXT, created_at DATETIME);
        CREATE TABLE items(id INTEGER PRIMARY KEY, order_id INTEGER, quantity INTEGER, cents INTEGER);
        CREATE TABLE visits(id INTEGER PRIMARY KEY);
        WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {orders})
        INSERT INTO orders
        SELECT i, i % 5000, 'paid', datetime(julianday() - 730.0 * ({orders} - i) / {orders}) FROM n;
        INSERT INTO items(order_id, quantity, cents)
        SELECT o.id, k, o.id % 9000 FROM orders o CROSS JOIN (SELECT 1 AS k UNION SELECT 2)""")


ORDER = """BEGIN; INSERT INTO orders VALUES (NULL, 7, 'new', datetime());
    INSERT INTO items(order_id, quantity, cents) SELECT max(id), 1, 500 FROM orders; COMMIT"""


def median_ms(work: Callable[[], object], runs: int) -> float:
    times = []
    for _ in range(runs):
        began = time.perf_counter()
        work()
        times.append(time.perf_counter() - began)
    return statistics.median(times) * 1000


def batch_ms(app: sqlite3.Connection, duck: DuckDB, sql: str) -> float:
    """Returns the time from a commit until the mirror has it."""
    return median_ms(lambda: (app.executescript(sql), duck("CALL maniac_wait('shop')")), BATCHES)


def with_and_without(app: sqlite3.Connection, form: str, folder: str) -> list[float]:
    """Returns the times of a batch without and with the facts, and of reading one order."""
    duck = DuckDB(f"{folder}.ducklake", f"DATA_PATH '{folder}'")
    duck(
        f"CALL maniac_attach('{folder.partition('-')[0]}.maniac', schema := 'shop', {FORMS[form]})"
    )
    settle = "CALL maniac_flush('shop')" if form == "tiers" else "CALL maniac_wait('shop')"
    duck(settle)
    without = batch_ms(app, duck, ORDER)
    duck(f"CALL maniac_view('shop', 'facts', $${FACTS}$$, partition_by := ['order_date'])")
    duck(settle)
    with_view = batch_ms(app, duck, ORDER)
    (newest,) = app.execute("SELECT max(id) FROM orders").fetchone()
    schema = "shop" if form == "tiers" else "lake.shop"
    order = (
        f"FROM {schema}.orders o JOIN {schema}.items i ON i.order_id = o.id WHERE o.id = {newest}"
    )
    read = median_ms(lambda: duck(order), BATCHES)
    duck.kill()
    return [without, with_view, read]


def rebuild_ms(orders: int) -> list[float]:
    """Returns the times to build the facts from a plain file, as a native and as a lake's table."""
    plain = sqlite3.connect(f"{orders}.db", isolation_level=None)
    fill(plain, orders)
    duck = DuckDB(f"sqlite:rebuilt-{orders}.sqlite", f"DATA_PATH 'rebuilt-{orders}'", maniac=False)
    duck(f"ATTACH '{orders}.db' AS app (TYPE sqlite, READ_ONLY); USE app")
    native = f"CREATE OR REPLACE TABLE memory.main.facts AS {FACTS}"
    duck(f"CREATE TABLE lake.main.facts AS FROM ({FACTS}) LIMIT 0")
    duck("ALTER TABLE lake.main.facts SET PARTITIONED BY (order_date)")
    lake = f"BEGIN; DELETE FROM lake.main.facts; INSERT INTO lake.main.facts {FACTS}; COMMIT"
    times = [median_ms(lambda: duck(native), 3), median_ms(lambda: duck(lake), 1)]
    duck.kill()
    return times


def among_views() -> tuple[float, float]:
    """Returns the times of a batch that no view reads, without views and among 100."""
    app = open_store("views")
    fill(app, 1000)
    duck = DuckDB("views.ducklake", "DATA_PATH 'views'")
    duck("CALL maniac_attach('views.maniac', schema := 'shop', mode := 'streaming')")
    visit = "INSERT INTO visits DEFAULT VALUES"
    without = batch_ms(app, duck, visit)
    for number in range(100):
        query = f"SELECT status, count(*) AS n FROM orders WHERE customer_id > {number} GROUP BY 1"
        duck(f"CALL maniac_view('shop', 'v{number}', '{query}')")
    return without, batch_ms(app, duck, visit)


def main() -> None:
    os.chdir(sys.argv[2])
    print(f"""## Facts

The fact table joins two years of orders with their items, and is partitioned by day. A batch has
one new order, and is timed from its commit to the end of `maniac_wait`, as the median of {BATCHES}.
The control only reads that order with its items from the mirror, which any maintenance must do.
A rebuild reads a plain file through `sqlite_scanner`.

| orders | mirror | batch, ms | with the facts, ms | time | control, ms | rebuild, ms | its target |
|--:|---|--:|--:|--:|--:|--:|---|""")
    for orders in SIZES:
        app = open_store(str(orders))
        fill(app, orders)
        native, lake = rebuild_ms(orders)
        for form, rebuild, target in ("a lake", lake, "partitions"), ("tiers", native, "memory"):
            without, with_view, read = with_and_without(app, form, f"{orders}-{target}")
            print(
                f"| {orders:,} | {form} | {without:.0f} | {with_view:.0f} "
                f"| {with_view / without:.2f}x | {read:.0f} | {rebuild:,.0f} | {target} |",
                flush=True,
            )
    without, among = among_views()
    print(
        f"\nA batch that no view reads takes {without:.1f} ms, and {among:.1f} ms among 100 views."
    )


if __name__ == "__main__":
    main()
