"""Measures the delay and the cost of SQLite -> three Raft nodes -> a mirror, and prints Markdown.

Usage: pipeline.py EXTENSION DIRECTORY

MANIAC_BASELINE may name the `dist` directory of another build, whose DuckDB extension is measured
in the same run.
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

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/hosts"))
from lake_catalog import DIST, TOOLS, open_store  # noqa: E402

IS_FULL = os.environ.get("MANIAC_BENCH_SCALE", "1") == "1"
BUILDS = {"baseline": os.environ.get("MANIAC_BASELINE"), "this build": DIST}
BUILDS = {name: os.path.abspath(dist) for name, dist in BUILDS.items() if dist}
# The full duration includes a maintenance.
RATE, SECONDS, MAX_AGE = 200, 75 if IS_FULL else 10, 10
# The tiers are those of `tiered := true`, in words that a baseline knows.
MIRRORS = {
    "a lake": ("lake", "lake := 'lake'"),
    "tiers": ("mirror", "lake := 'lake', hot_for := 0, flush_interval := '5 seconds', flush_rows := 1000000"),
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


def sell(rate):
    """Returns the transactions a second that it has reached."""
    start, count, pick = time.monotonic(), 0, random.Random(1).randint
    while (now := time.monotonic()) < start + SECONDS:
        if (early := start + count / rate - now) > 0:
            time.sleep(early)
        customer, product = pick(1, 200_000), pick(1, 5000)
        db.execute("BEGIN IMMEDIATE")
        order = db.execute("INSERT INTO orders(customer, clock) VALUES (?, ?)", (customer, time.monotonic())).lastrowid
        db.executemany("INSERT INTO lines(order_id, product) VALUES (?, ?)", [(order, product)] * 2)
        db.execute("UPDATE customers SET spent = spent + 1 WHERE id = ?", [customer])
        db.execute("UPDATE products SET stock = stock - 2 WHERE id = ?", [product])
        db.execute("COMMIT")
        count += 1
    return count / SECONDS


def start_cluster(nodes):
    """Returns its URL."""
    addresses = []
    for number, node in enumerate(nodes, 1):
        with socket.create_server(("127.0.0.1", 0)) as free:
            addresses.append(f"127.0.0.1:{free.getsockname()[1]}")
        settings = {"id": number, "listen": addresses[-1]}
        if number == 1:
            node.submit(open_node, 1, f"{SCHEMA}; SELECT maniac_cluster_create('{json.dumps(settings)}')").result()
        else:
            node.submit(open_node, number, f"SELECT maniac_cluster_start('{json.dumps(settings | {'join': addresses[0]})}')").result()
            nodes[0].submit(query, f"SELECT maniac_cluster_add({number}, '{addresses[-1]}')").result()
    return f"maniac://{','.join(addresses)}/main?cache_dir={os.getcwd()}/cache"


def attach(dist, mirror, source):
    global duck
    sys.path.insert(0, str(TOOLS.parent / "hosts/1.5.5"))
    import duckdb

    database, options = MIRRORS[mirror]
    duck = duckdb.connect("mirror.duckdb", config={"allow_unsigned_extensions": "true"})
    duck.execute(f"""LOAD '{TOOLS}/ducklake.duckdb_extension'; LOAD '{dist}/maniac.duckdb_extension';
        ATTACH 'ducklake:catalog.ducklake' AS lake (DATA_PATH 'files');
        CALL maniac_attach('{source}', schema := 'shop', {options}); USE {database}.shop""")


def observe():
    """Returns the ages and the durations of the answers, and the cores without the asking thread."""
    background = lambda: time.process_time() - time.thread_time()
    start, before, ages, durations = time.monotonic(), background(), [], []
    while (asked := time.monotonic()) < start + SECONDS:
        [(newest,)] = duck.execute("SELECT max(clock) FROM orders").fetchall()
        ages.append(max(0, asked - max(newest, start)))
        durations.append(time.monotonic() - asked)
        time.sleep(0.1)
    return statistics.quantiles(ages, n=100, method="inclusive"), statistics.median(durations), (background() - before) / SECONDS


def digest():
    return duck.execute(f"CALL maniac_wait('shop', timeout := '10 minutes'); {DIGEST}").fetchall()


def measure(dist, mirror, rate, has_cluster):
    with tempfile.TemporaryDirectory(dir=sys.argv[2]) as directory:
        os.chdir(directory)
        with new_process() as leader, new_process() as second, new_process() as third, new_process() as analyst:
            if not has_cluster:
                leader.submit(open_node, 1, f"PRAGMA synchronous = OFF; {SCHEMA}").result()
            analyst.submit(attach, dist, mirror, start_cluster([leader, second, third]) if has_cluster else "node1.maniac").result()
            sold, observed = leader.submit(sell, rate), analyst.submit(observe)
            reached, (ages, duration, cores) = sold.result(), observed.result()
            assert analyst.submit(digest).result() == leader.submit(query, DIGEST).result(), "the mirror differs"
    return reached, ages[98], f"{reached:,.0f} | {ages[49] * 1e3:,.0f}, {ages[98] * 1e3:,.0f} | {duration * 1e3:.0f} | {cores:.2f} |"


def main():
    header = "| transactions a second | age p50, p99 (ms) | query (ms) | cores |\n|---|---|--:|--:|--:|--:|"
    print(f"""## From a cluster into a lake

A shop writes on the leader of three Raft nodes for {SECONDS} s. Each transaction adds an order with two
lines, and updates a customer and a product. DuckDB follows the cluster's URL, and is asked for the
newest order about ten times a second. The cores are DuckDB's, without the asking thread.

| mirror | build {header}""")
    for mirror in MIRRORS:
        for build, dist in BUILDS.items():
            print(f"| {mirror} | {build} | {measure(dist, mirror, RATE, True)[2]}", flush=True)
    print(f"""
For the highest rate, the shop writes to a local store without fsync, as fast as it can. That rate
is halved until 99% of the answers are at most {MAX_AGE} s old.

| mirror | limited by {header}""")
    for mirror in MIRRORS:
        rate = math.inf
        while (result := measure(BUILDS["this build"], mirror, rate, False))[1] > MAX_AGE:
            rate = result[0] / 2
        print(f"| {mirror} | {'the writer' if rate == math.inf else 'the mirror'} | {result[2]}", flush=True)


if __name__ == "__main__":
    main()
