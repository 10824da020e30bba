"""Measures commits of one and of several processes against SQLite in WAL mode, and prints Markdown.

Usage: commits.py EXTENSION DIRECTORY
"""

import multiprocessing
import os
import pathlib
import random
import shutil
import sqlite3
import statistics
import sys
import time
from typing import NamedTuple

ROUNDS = 3 if os.environ.get("MANIAC_BENCH_SCALE", "1") == "1" else 1
ROWS = 200_000
NAMES = "plain.db", "store?vfs=maniac"
SCHEMA = f"""PRAGMA journal_mode = WAL;
    CREATE TABLE plain(id INTEGER PRIMARY KEY, n INT, body TEXT);
    CREATE TABLE indexed(id INTEGER PRIMARY KEY, n INT, token TEXT);
    WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {ROWS})
    INSERT INTO plain SELECT i, 100000 + i, hex(randomblob(40)) FROM s;
    INSERT INTO indexed SELECT id, abs(random()) % {ROWS}, hex(randomblob(16)) FROM plain;
    CREATE INDEX by_n ON indexed(n); CREATE INDEX by_token ON indexed(token)"""
INSERT = f"INSERT INTO plain(n, body) VALUES (?, '{'x' * 40}')"
UPDATE = "UPDATE plain SET n = n + 1 WHERE id = ?"


class Workload(NamedTuple):
    title: str
    sql: str
    commits: int
    processes: int = 1
    synchronous: str = "NORMAL"
    pause_s: float = 0


WORKLOADS = [
    Workload("insert", INSERT, 20_000),
    Workload("insert", INSERT, 2_000, 1, "FULL"),
    Workload("insert", INSERT, 250, 16, "FULL"),
    Workload(
        "insert with two indexes",
        "INSERT INTO indexed(n, token) VALUES (?, hex(randomblob(16)))",
        8_000,
    ),
    Workload("random update", UPDATE, 15_000),
    Workload("random update", UPDATE, 2_500, 8),
    Workload("random update", UPDATE, 500, 8, "FULL"),
    Workload("random update, then a pause of 1 ms", UPDATE, 500, 8, pause_s=0.001),
    Workload("update of all rows", "UPDATE plain SET n = n + ?", 2),
    Workload("delete of half the rows", "DELETE FROM plain WHERE id % 2 AND ?", 1),
]


def connect(path):
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(sys.argv[1])
    return sqlite3.connect(f"file:{path}", uri=True, isolation_level=None, timeout=120)


def create(path):
    db = connect(path)
    db.executescript(SCHEMA + ("; SELECT maniac_checkpoint()" if path.name == NAMES[1] else ""))
    db.close()


def write(path, workload, seed, barrier, results):
    db = connect(path)
    db.execute(f"PRAGMA synchronous = {workload.synchronous}")
    keys = random.Random(seed).choices(range(1, ROWS), k=workload.commits)
    barrier.wait(120)
    start, processor, longest = time.monotonic(), time.process_time(), 0
    for key in keys:
        began = time.monotonic()
        db.execute(workload.sql, (key,))
        longest = max(longest, time.monotonic() - began)
        if workload.pause_s:
            time.sleep(workload.pause_s)
    results.put((start, time.monotonic(), time.process_time() - processor, longest))
    barrier.wait(120)
    db.close()


def in_processes(function, calls):
    children = [multiprocessing.Process(target=function, args=arguments) for arguments in calls]
    for child in children:
        child.start()
    for child in children:
        child.join()
        assert child.exitcode == 0


def measure(directory, name, workload):
    """Returns the elapsed time, the processor time and the longest commit, in seconds."""
    copy = shutil.copytree(directory / "start", directory / "round")
    os.sync()
    barrier, results = multiprocessing.Barrier(workload.processes), multiprocessing.SimpleQueue()
    in_processes(
        write,
        [(copy / name, workload, seed, barrier, results) for seed in range(workload.processes)],
    )
    starts, ends, processor, longest = zip(*(results.get() for _ in range(workload.processes)))
    shutil.rmtree(copy)
    return max(ends) - min(starts), sum(processor), max(longest)


def main(directory):
    (directory / "start").mkdir()
    in_processes(create, [(directory / "start" / name,) for name in NAMES])
    print(
        f"## The cost of a commit\n\nNew Python processes commit single statements to tables of {ROWS:,} rows. Speeds are the\n"
        f"store's, as ratios to SQLite's in WAL mode. Each figure is the median of {ROUNDS}.\n\n"
        "| workload | processes | synchronous | speed | by processor time | longest commit, ms: SQLite; store |\n"
        "|---|---|---|---|---|---|"
    )
    for workload in WORKLOADS:
        pairs = [[measure(directory, name, workload) for name in NAMES] for _ in range(ROUNDS)]
        speed, by_processor = (
            statistics.median(plain[n] / store[n] for plain, store in pairs) for n in (0, 1)
        )
        longest = "; ".join(
            f"{statistics.median(pair[side][2] for pair in pairs) * 1000:.0f}" for side in (0, 1)
        )
        print(
            f"| {workload.title} | {workload.processes} | {workload.synchronous} | {speed:.2f} | {by_processor:.2f} | {longest} |",
            flush=True,
        )


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[2]))
