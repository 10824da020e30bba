"""Measures the query router through the Python package. Prints Markdown.

Usage: routing.py EXTENSION DIRECTORY [--details]

With --details, it also lists the estimated and the measured times of each query.
"""

import json
import os
import pathlib
import random
import statistics
import sys
import time

EXTENSION, DIRECTORY = pathlib.Path(sys.argv[1]).resolve(), pathlib.Path(sys.argv[2]).resolve()
ROOT = pathlib.Path(__file__).resolve().parent.parent
ORDERS = 2_000_000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1))
CUSTOMERS, QUERIES = ORDERS // 20, 200
# A process remembers the times of a query, so each round spells its queries differently.
ROUNDS = ["select", "Select", "sELECT"]

sys.path[:0] = [str(ROOT / ".venv/hosts/2.0.0"), str(ROOT / "clients/python")]
import duckdb
import sqlite_maniac

sqlite_maniac._LIB = EXTENSION.parent
SCHEMA = f"""
CREATE TABLE customers(id INTEGER PRIMARY KEY, name TEXT, region TEXT);
CREATE TABLE products(id INTEGER PRIMARY KEY, category TEXT, price REAL);
CREATE TABLE orders(id INTEGER PRIMARY KEY, customer_id INT, product_id INT, quantity INT, amount REAL,
    fee DECIMAL(9, 2), status TEXT, created DATETIME, note TEXT);
CREATE TEMP TABLE n AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {ORDERS})
    SELECT i, i * i % 1000003 * 7919 % 999983 AS r FROM n;
INSERT INTO customers SELECT i, 'customer ' || r, 'region ' || (r % 12) FROM n LIMIT {CUSTOMERS};
INSERT INTO products SELECT i, 'category ' || (r % 20), r % 9000 / 100.0 FROM n LIMIT 1000;
INSERT INTO orders SELECT i, 1 + r % {CUSTOMERS}, 1 + r % 997, 1 + r % 9, r % 50021 / 100.0, r % 701 / 100.0,
    iif(r % 101, 'shipped', 'open'), datetime(1700000000 + i * 30, 'unixepoch'), 'Note number ' || r FROM n;
DROP TABLE n;
CREATE INDEX by_customer ON orders(customer_id);
CREATE INDEX by_time ON orders(created);
"""
# Both engines accept these. The sizes of the ranges are spread evenly on a logarithmic scale.
SMALL = """SELECT * FROM orders WHERE id = {order}
SELECT name, amount FROM orders o JOIN customers c ON c.id = customer_id WHERE o.id = {order}
SELECT id, amount FROM orders WHERE customer_id = {customer} ORDER BY id
SELECT id, status FROM orders WHERE id < {order} ORDER BY id DESC LIMIT 20
SELECT category, avg(price) FROM products WHERE id > {digit} GROUP BY 1
SELECT max(created) FROM orders""".splitlines()
RANGES = """SELECT {measure} FROM orders o WHERE {range}
SELECT {key}, {measure} FROM orders o WHERE {range} GROUP BY 1
SELECT region, {measure} FROM orders o JOIN customers c ON c.id = customer_id WHERE {range} GROUP BY 1
SELECT id, amount FROM orders o WHERE {range} AND status = 'open'
SELECT id, amount FROM orders o WHERE {range} ORDER BY amount DESC, id LIMIT 10""".splitlines()
LARGE = """SELECT {key}, {measure} FROM orders WHERE quantity > {digit} GROUP BY 1
SELECT category, {measure} FROM orders JOIN products p ON p.id = product_id GROUP BY 1 ORDER BY 1
SELECT customer_id, count(*) AS n FROM orders WHERE amount > {digit} GROUP BY 1 ORDER BY n DESC, 1 LIMIT 10
SELECT count(*) FROM orders WHERE note LIKE '%number {digit}7%'
SELECT count(*) FROM customers c WHERE NOT EXISTS (SELECT 1 FROM orders WHERE customer_id = c.id AND quantity = {digit})""".splitlines()
# The formulas misjudge these: a match comes much later or much sooner than they assume.
MISLEADING = """SELECT id FROM orders WHERE note = 'none' LIMIT 1
SELECT id FROM orders WHERE amount > 500.195 LIMIT 100
SELECT count(*) FROM orders o JOIN customers c ON c.id = customer_id WHERE o.quantity > 99
SELECT count(*) FROM customers c WHERE EXISTS (SELECT 1 FROM orders WHERE quantity = c.id % 9 + 1)""".splitlines()
MEASURES = [
    "count(*)",
    "sum(amount)",
    "avg(quantity)",
    "sum(fee * quantity)",
    "max(amount), min(amount)",
    "count(DISTINCT product_id)",
]


def workload(dice, count):
    for _ in range(count):
        size = int(10 * (ORDERS / 40) ** dice.random())
        first = dice.randrange(1, ORDERS - size)
        start, end = (
            time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(1700000000 + n * 30))
            for n in (first, first + size)
        )
        ranges = [
            f"o.id BETWEEN {first} AND {first + size}",
            f"created >= '{start}' AND created < '{end}'",
            f"customer_id < {size // 20 + 2}",
        ]
        yield dice.choice(dice.choice([SMALL, SMALL, RANGES, RANGES, LARGE])).format(
            order=first, customer=dice.randrange(CUSTOMERS), digit=dice.randrange(1, 9), range=dice.choice(ranges),
            measure=dice.choice(MEASURES), key=dice.choice(["status", "quantity", "product_id", "strftime('%Y-%m', created)"]),
        )  # fmt: skip


def timed(connection, sql, *parameters):
    """Returns the milliseconds and the rows."""
    start = time.perf_counter()
    rows = connection.execute(sql, parameters).fetchall()
    return (time.perf_counter() - start) * 1e3, rows


def check_equal(sql, expected, found):
    pairs = [
        pair for rows in zip(sorted(expected), sorted(found), strict=True) for pair in zip(*rows)
    ]
    assert all(type(a) is type(b) and a == b for a, b in pairs), sql


def connect(analytics="external"):
    return sqlite_maniac.connect("shop.maniac", analytics=analytics)


def timed_route(connection, sql):
    """Returns the milliseconds, the rows, and whether the mirror has answered."""
    return *timed(connection, sql), timed(
        connection, "SELECT sql, route FROM maniac_route_log LIMIT 1"
    )[1] == [(sql, "mirror")]


def misleading_times(sql):
    """Returns the better engine's milliseconds, and those of two runs on new connections."""
    runs = [timed(connect(), sql)[0] for _ in range(2)]
    return min(
        timed(connect(), f"/*+ {engine} */ {sql}")[0] for engine in ("store", "mirror") * 2
    ), *runs


def penalties(name, pairs):
    """Returns a table's row for pairs of a routed time and the better engine's."""
    if not pairs:
        return f"| {name} | 0 | | | 0 |"
    share_of_bound = lambda pair: pair[0] / (3 * pair[1] + 10)
    (worst, better), median = (
        max(pairs, key=share_of_bound),
        statistics.median(a / b for a, b in pairs),
    )
    above = sum(share_of_bound(pair) > 1 for pair in pairs)
    return f"| {name} | {len(pairs)} | {median:.2f}x | {worst / better:.2f}x ({worst:.1f} ms for {better:.1f} ms) | {above} |"


def point_read_ratio(plain, routed):
    def seconds(connection):
        start = time.perf_counter()
        for key in range(1, 20_000):
            connection.execute("SELECT amount FROM orders WHERE id = ?", (key,)).fetchone()
        return time.perf_counter() - start

    return statistics.median(seconds(routed) / seconds(plain) for _ in range(9))


os.chdir(DIRECTORY)
plain = connect(False)
plain.executescript(SCHEMA)
mirror = duckdb.connect(config={"allow_unsigned_extensions": "true"})
sqlite_maniac.load_duckdb(mirror)
mirror.execute("SET enable_progress_bar = false")
load_ms, _ = timed(mirror, "CALL maniac_attach('shop.maniac', schema := 'first')")
mirror.execute("CALL maniac_detach('first'); DROP SCHEMA first CASCADE")
routing_load_ms, _ = timed(mirror, "CALL maniac_attach('shop.maniac', routing := true)")
mirror.execute("USE shop")

queries, rounds, routes = list(workload(random.Random(50), QUERIES)), [], []
for keyword in ROUNDS:
    engines = [(plain, ""), (connect(), "/*+ mirror */"), (mirror, "")]
    results = [
        [timed(connection, hint + sql.replace("SELECT", "SELEct", 1)) for sql in queries]
        for connection, hint in engines
    ]
    router = connect()
    routes.append([timed_route(router, sql.replace("SELECT", keyword, 1)) for sql in queries])
    results.append([run[:2] for run in routes[-1]])
    for sql, (_, expected), (_, hinted), _, (_, found) in zip(queries, *results):
        check_equal(sql, expected, hinted), check_equal(sql, expected, found)
    # Before SQLite 3.43, sums of reals through an index or a join cannot be routed.
    log = timed(engines[1][0], "SELECT route, reason FROM maniac_route_log")[1]
    refusals = [reason for route, reason in log if route != "mirror"]
    assert len(log) == QUERIES and all("order of the rows" in reason for reason in refusals), (
        refusals
    )
    rounds.append([[elapsed for elapsed, _ in engine] for engine in results])
store, hinted, direct, routed = (
    [statistics.median(times) for times in zip(*engine)] for engine in zip(*rounds)
)
best = list(map(min, store, hinted))
refused = [route != "mirror" for route, _ in reversed(log)]
wrong = [
    (elapsed, best[index])
    for runs in routes
    for index, (elapsed, _, in_mirror) in enumerate(runs)
    if not refused[index] and in_mirror != (hinted[index] < store[index])
]
better, first_runs, second_runs = zip(*map(misleading_times, MISLEADING))
if "--details" in sys.argv:
    for *times, sql in sorted(zip(store, hinted, direct, routed, queries)):
        route = json.loads(timed(plain, "SELECT maniac_route(?)", sql)[1][0][0])
        print(
            *(f"{ms:7.2f}" for ms in [route["store_ms"], route["mirror_ms"], *times]),
            sql,
            file=sys.stderr,
        )

row = lambda name, times: (
    f"| {name} | {sum(times):,.0f} ms | {statistics.median(times):.2f} ms | {sum(times) / sum(routed):.2f}x |"
)
worst_time, worst_store = max(zip(routed, store), key=lambda pair: pair[0] / pair[1])

print(f"""## The query router

{QUERIES} mixed queries on {ORDERS:,} orders, through Python's `sqlite3`, with a native mirror in memory.
Two fifths are lookups, two fifths read ranges of 10 to {ORDERS // 4:,} rows, and the rest read whole tables.
Each time is the median of {len(ROUNDS)} rounds, and each round has a new connection that has learned nothing.
Every routed result is compared with SQLite's. {len(refusals)} queries have sums that only SQLite can compute.

| engine | total | median query | the router's speed |
|---|--:|--:|--:|
{row("routed", routed)}
{row("always the better route", best)}
{row("SQLite alone", store)}
{row("always the mirror, by a hint", hinted)}
{row("DuckDB alone, with its own semantics", direct)}
{row("always the better of SQLite and DuckDB alone", list(map(min, store, direct)))}

Against SQLite alone, the best query has {max(a / b for a, b in zip(store, routed)):.0f}x its speed, and the worst {worst_store / worst_time:.2f}x ({worst_time:.3f} ms).
A repeated point read takes {point_read_ratio(plain, connect()):.2f}x its time without the router.
With `routing := true`, attaching the mirror takes {routing_load_ms / load_ms:.2f}x as long ({routing_load_ms:,.0f} ms).

A wrong estimate should cost at most 3x the better engine's time plus 10 ms. The worst run is the one
that uses the largest share of that bound.

| time over the better engine's | count | median | worst | above the bound |
|---|--:|--:|--:|--:|
{penalties("all queries above", list(zip(routed, best)))}
{penalties("wrong estimates: their single runs that ended in the slower engine", wrong)}
{penalties("queries that are made to mislead, first run", list(zip(first_runs, better)))}
{penalties("their second run, on a new connection", list(zip(second_runs, better)))}""")
