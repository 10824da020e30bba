"""Measures the lag and the cost of SQLite -> three Raft nodes -> a mirror, and prints Markdown.

Usage: pipeline.py EXTENSION DIRECTORY
"""

import concurrent.futures
import json
import math
import multiprocessing
import os
import pathlib
import random
import socket
import statistics
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/support"))
from hosts import PACKAGE
from lake_catalog import DIST, TOOLS, open_store  # noqa: E402

SCALE = int(os.environ.get("MANIAC_BENCH_SCALE", 1))
#: Each load has a source, a limit in transactions a second, and its seconds. The longest one is that
#: of the design goals, and includes a maintenance of the lake.
LOADS = [
    ("cluster", 100, 15),
    ("cluster", 200, 75),
    ("cluster", 400, 15),
    ("cluster", None, 15),
    ("local store", 2000, 15),
    ("local store", None, 15),
]
MIRRORS = {
    "a lake": ("lake", "lake := 'lake'"),
    "tiers": ("mirror", "lake := 'lake', tiered := true"),
    "native tables": ("mirror", "database := 'mirror'"),
}
SCHEMA = """
    CREATE TABLE customers(id INTEGER PRIMARY KEY, name TEXT, spent INT);
    CREATE TABLE products(id INTEGER PRIMARY KEY, stock INT);
    CREATE TABLE orders(id INTEGER PRIMARY KEY, customer INT, clock REAL);
    CREATE TABLE lines(id INTEGER PRIMARY KEY, order_id INT, product INT);
    WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT 200000)
    INSERT INTO customers SELECT i, hex(randomblob(12)), 0 FROM s;
    INSERT INTO products SELECT id, 1000000 FROM customers LIMIT 5000;
    INSERT INTO orders SELECT id, id, 0 FROM customers"""
DIGEST = "SELECT (SELECT sum(spent * id) FROM customers), (SELECT sum(stock * id) FROM products), count(*) FROM lines"


def new_process():
    return concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork"))


def open_node(number, script):
    global db
    db = open_store(f"node{number}")
    db.executescript(f"PRAGMA busy_timeout = 30000; {script}")


def query(sql):
    return db.execute(sql).fetchall()


def sell(rate, seconds, customers=200_000, seed=1):
    """Returns the transactions a second that it has reached."""
    start, count, pick = time.monotonic(), 0, random.Random(seed).randint
    while (now := time.monotonic()) < start + seconds:
        if (early := start + count / rate - now) > 0:
            time.sleep(early)
        customer, product = pick(1, customers), pick(1, 5000)
        db.execute("BEGIN IMMEDIATE")
        order = db.execute(
            "INSERT INTO orders(customer, clock) VALUES (?, ?)", (customer, time.time())
        ).lastrowid
        db.executemany("INSERT INTO lines(order_id, product) VALUES (?, ?)", [(order, product)] * 2)
        db.execute("UPDATE customers SET spent = spent + 1 WHERE id = ?", [customer])
        db.execute("UPDATE products SET stock = stock - 2 WHERE id = ?", [product])
        db.execute("COMMIT")
        count += 1
    return count / seconds


def start_cluster(nodes, script=SCHEMA):
    """Runs `script` in the store of the first node, and returns the URL of the cluster."""
    addresses = []
    for number, node in enumerate(nodes, 1):
        with socket.create_server(("127.0.0.1", 0)) as free:
            addresses.append(f"127.0.0.1:{free.getsockname()[1]}")
        settings = {"id": number, "listen": addresses[-1]}
        if number == 1:
            node.submit(
                open_node, 1, f"{script}; SELECT maniac_cluster_create('{json.dumps(settings)}')"
            ).result()
        else:
            node.submit(
                open_node,
                number,
                f"SELECT maniac_cluster_start('{json.dumps(settings | {'join': addresses[0]})}')",
            ).result()
            nodes[0].submit(
                query, f"SELECT maniac_cluster_add({number}, '{addresses[-1]}')"
            ).result()
    return f"maniac://{','.join(addresses)}/main?cache_dir={os.getcwd()}/cache"


def attach(mirror, source, schema="shop"):
    global duck
    sys.path.insert(0, str(PACKAGE))
    import duckdb

    database, options = MIRRORS[mirror]
    duck = duckdb.connect("mirror.duckdb", config={"allow_unsigned_extensions": "true"})
    duck.execute(f"""SET enable_progress_bar = false;
        LOAD '{TOOLS}/ducklake.duckdb_extension'; LOAD '{DIST}/maniac.duckdb_extension';
        ATTACH 'ducklake:catalog.ducklake' AS lake (DATA_PATH 'files');
        CALL maniac_attach('{source}', schema := '{schema}', {options}); USE {database}.{schema}""")


def observe(seconds):
    """Returns the lags and the durations of the answers, and the cores without the asking thread."""
    background = lambda: time.process_time() - time.thread_time()
    start, before, lags, durations = time.time(), background(), [], []
    while (asked := time.time()) < start + seconds:
        [(newest,)] = duck.execute("SELECT max(clock) FROM orders").fetchall()
        lags.append(max(0, asked - max(newest, start)))
        durations.append(time.time() - asked)
        time.sleep(0.1)
    return (
        statistics.quantiles(lags, n=100, method="inclusive"),
        statistics.median(durations),
        (background() - before) / seconds,
    )


def digest(schema="shop"):
    return duck.execute(
        f"CALL maniac_wait('{schema}', timeout := '10 minutes'); {DIGEST}"
    ).fetchall()


def measure(mirror, source, limit, seconds):
    """Returns the cells of the measured columns."""
    with tempfile.TemporaryDirectory(dir=sys.argv[2]) as directory:
        os.chdir(directory)
        with (
            new_process() as leader,
            new_process() as second,
            new_process() as third,
            new_process() as analyst,
        ):
            if source == "cluster":
                url = start_cluster([leader, second, third])
            else:
                url = "node1.maniac"
                leader.submit(open_node, 1, f"PRAGMA synchronous = OFF; {SCHEMA}").result()
            analyst.submit(attach, mirror, url).result()
            sold, observed = (
                leader.submit(sell, limit or math.inf, seconds),
                analyst.submit(observe, seconds),
            )
            rate, (lags, duration, cores) = sold.result(), observed.result()
            assert analyst.submit(digest).result() == leader.submit(query, DIGEST).result(), (
                "the mirror differs"
            )
    return f"{rate:,.0f} | {lags[49] * 1e3:,.0f} | {lags[98] * 1e3:,.0f} | {duration * 1e3:.0f} | {cores:.2f}"


def main():
    print("""## The pipeline

A shop writes on the leader of three Raft nodes, or to a local store without fsync. Each transaction
adds an order with two lines, and updates a customer and a product. The limit and the rate are in
transactions a second. DuckDB is asked for the newest order about ten times a second, and the lag is
the age of that order when the query starts. The cores are DuckDB's, without the asking thread.

| mirror | source | limit | seconds | rate | lag p50, ms | lag p99, ms | query, ms | cores |
|---|---|--:|--:|--:|--:|--:|--:|--:|""")
    for mirror in MIRRORS:
        for source, limit, full_seconds in LOADS:
            seconds = max(3, full_seconds // SCALE)
            print(
                f"| {mirror} | {source} | {limit or 'none'} | {seconds} | {measure(mirror, source, limit, seconds)} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
