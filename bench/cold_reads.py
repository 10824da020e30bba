"""Measures reads of a store that is not in the page cache, beside a plain file. Prints Markdown.

Usage: cold_reads.py EXTENSION DIRECTORY
"""

import contextlib
import multiprocessing
import os
import pathlib
import random
import statistics
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/support"))
from harness import connect
from page_cache import bytes_read_from_disk, evict

ROWS = 2_000_000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1))
LOOKUPS = ROWS // 4000
ROUNDS = 5
PLAIN_FILE = "plain.db"
STORE = "store.maniac?vfs=maniac"


def create(uri):
    with contextlib.closing(connect(uri)) as db:
        db.executescript(f"""CREATE TABLE t(id INTEGER PRIMARY KEY, body);
            WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {ROWS})
            INSERT INTO t SELECT i, randomblob(480) FROM s""")
        if uri == STORE:
            db.execute("SELECT maniac_checkpoint()").fetchall()


def look_up(db, count):
    for key in random.Random(1).choices(range(1, ROWS), k=count):
        assert db.execute("SELECT length(body) FROM t WHERE id = ?", [key]).fetchall() == [(480,)]


def scan(db, order):
    query = f"SELECT sum(length(body)) FROM (SELECT body FROM t ORDER BY id {order} LIMIT {ROWS})"
    assert db.execute(query).fetchall() == [(480 * ROWS,)]


#: The reads of each workload, and whether the files are in the page cache when they begin.
WORKLOADS = {
    f"{LOOKUPS} cold lookups": (lambda db: look_up(db, LOOKUPS), False),
    "a cold scan": (lambda db: scan(db, "ASC"), False),
    "a cold backward scan": (lambda db: scan(db, "DESC"), False),
    "warm lookups": (lambda db: look_up(db, ROWS // 10), True),
    "a warm scan": (lambda db: scan(db, "ASC"), True),
}


def measure(uri, workload):
    """Returns the seconds of a workload, and the megabytes that it has read from the disk."""
    read, is_warm = WORKLOADS[workload]
    if not is_warm:
        evict(".")
    with contextlib.closing(connect(uri)) as db:
        db.execute("SELECT max(id) FROM t").fetchall()
        if is_warm:
            scan(db, "ASC")
        bytes_before = bytes_read_from_disk()
        start = time.perf_counter()
        read(db)
        return time.perf_counter() - start, (bytes_read_from_disk() - bytes_before) / 1e6


def main():
    # Each call has a new process, because the kernel does not evict a page that is mapped.
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        for uri in PLAIN_FILE, STORE:
            pool.apply(create, [uri])
        print(f"""## Cold reads

A table has {ROWS:,} rows of 480 bytes. The figures are medians of {ROUNDS} rounds, and the megabytes are
those that the disk has read. The ratios are costs, so less is better.

| reads | plain file, ms | store, ms | time ratio | plain file, MB | store, MB | bytes ratio |
|---|--:|--:|--:|--:|--:|--:|""")
        for workload in WORKLOADS:
            rounds = {PLAIN_FILE: [], STORE: []}
            for _ in range(ROUNDS):
                for uri, results in rounds.items():
                    results.append(pool.apply(measure, [uri, workload]))
            plain_seconds, plain_mb = map(statistics.median, zip(*rounds[PLAIN_FILE]))
            store_seconds, store_mb = map(statistics.median, zip(*rounds[STORE]))
            bytes_ratio = f"{store_mb / plain_mb:.2f}x" if plain_mb else ""
            print(
                f"| {workload} | {plain_seconds * 1e3:,.0f} | {store_seconds * 1e3:,.0f} "
                f"| {store_seconds / plain_seconds:.2f}x | {plain_mb:,.1f} | {store_mb:,.1f} "
                f"| {bytes_ratio} |",
                flush=True,
            )


if __name__ == "__main__":
    os.chdir(sys.argv[2])
    main()
