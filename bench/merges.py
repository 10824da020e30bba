"""Measures merges beside DoltLite, and prints Markdown.

Usage: merges.py EXTENSION DIRECTORY

MANIAC_DOLTLITE names the folder into which the peer is installed.
"""

import json
import os
import pathlib
import random
import sqlite3
import statistics
import subprocess
import sys
import time

EXTENSION, DIRECTORY = sys.argv[1], pathlib.Path(sys.argv[2])
SCALE = int(os.environ.get("MANIAC_BENCH_SCALE", 1))
MERGE_ROWS = 1_000_000 // SCALE
# The rows that main and the source have changed.
MERGES = [(100, 100), (10_000 // SCALE, 10_000 // SCALE), (0, MERGE_ROWS // 10)]


def connect(name, parameters=""):
    return sqlite3.connect(
        f"file:{DIRECTORY}/{name}.maniac?vfs=maniac{parameters}", uri=True, isolation_level=None
    )


def fill(db, rows):
    db.executescript(f"""CREATE TABLE t(id INTEGER PRIMARY KEY, a INTEGER, b INTEGER, note TEXT);
        WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {rows})
        INSERT INTO t SELECT i, 1000, 1000, hex(randomblob(42)) FROM s""")


def change(db, column, count, rows):
    ids = json.dumps(random.sample(range(1, rows + 1), count))
    db.execute(
        f"UPDATE t SET {column} = {column} + 1 WHERE id IN (SELECT value FROM json_each(?))", [ids]
    )


def timed(db, sql, *parameters):
    start = time.perf_counter()
    [(result,)] = db.execute(sql, parameters).fetchall()
    return (time.perf_counter() - start) * 1000, result


def merge_times(main, fork, commit, merge):
    fill(main, MERGE_ROWS)
    commit(main)
    times, total = [], lambda: main.execute("SELECT sum(a + b) FROM t").fetchone()[0]
    for case, (ours, theirs) in enumerate(MERGES):
        samples = []
        for name in (f"b{case}_{n}" for n in range(5)):
            before, source = total(), fork(name)
            change(source, "b", theirs, MERGE_ROWS)
            commit(source)
            if ours:
                change(main, "a", ours, MERGE_ROWS)
                commit(main)
            samples.append(timed(main, f"SELECT {merge}(?)", name)[0])
            assert total() == before + ours + theirs
        times.append(statistics.median(samples))
    return times


def maniac_merges():
    main = connect("merges")
    fork = lambda name: (
        timed(main, "SELECT maniac_branch_create(?)", name) and connect("merges", f"&branch={name}")
    )
    return merge_times(main, fork, lambda db: None, "maniac_merge")


def doltlite_merges():
    main = sqlite3.connect(DIRECTORY / "dolt.db", isolation_level=None)

    def fork(name):
        source = sqlite3.connect(DIRECTORY / "dolt.db", isolation_level=None)
        timed(main, "SELECT dolt_branch(?)", name)
        timed(source, "SELECT dolt_checkout(?)", name)
        return source

    return merge_times(
        main, fork, lambda db: timed(db, "SELECT dolt_commit('-A', '-m', 'change')"), "dolt_merge"
    )


def main():
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(EXTENSION)
    # DoltLite replaces the process's SQLite library.
    environment = {
        **os.environ,
        "LD_PRELOAD": os.environ["MANIAC_DOLTLITE"] + "/doltlite/_lib/libdoltlite.so",
    }
    peer = json.loads(
        subprocess.run(
            [sys.executable, *sys.argv, "doltlite"],
            env=environment,
            stdout=subprocess.PIPE,
            check=True,
        ).stdout
    )
    print(
        f"## Merges\n\nBoth branches change random rows of {MERGE_ROWS:,}, in different columns.\n"
    )
    print(
        "| rows changed on main and on the source | Maniac, ms | DoltLite 0.51.3, ms | ratio |\n|---|---|---|---|"
    )
    for (ours, theirs), own, other in zip(MERGES, maniac_merges(), peer):
        print(f"| {ours:,} and {theirs:,} | {own:.1f} | {other:.1f} | {own / other:.2f}x |")


if __name__ == "__main__":
    print(json.dumps(doltlite_merges())) if sys.argv[3:] else main()
