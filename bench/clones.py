"""Measures pushes and pulls by the size of the database, and merges beside DoltLite. Prints Markdown.

Usage: clones.py EXTENSION DIRECTORY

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
ROUNDS = 9
CONTROL = "control: the UPDATE in plain SQLite"
MERGE_ROWS = 1_000_000 // SCALE
# The rows that main and the source have changed.
MERGES = [(100, 100), (10_000 // SCALE, 10_000 // SCALE), (0, MERGE_ROWS // 10)]


def connect(name, parameters=""):
    return sqlite3.connect(f"file:{DIRECTORY}/{name}.maniac?vfs=maniac{parameters}", uri=True, isolation_level=None)


def fill(db, rows):
    db.executescript(f"""CREATE TABLE t(id INTEGER PRIMARY KEY, a INTEGER, b INTEGER, note TEXT);
        WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {rows})
        INSERT INTO t SELECT i, 1000, 1000, hex(randomblob(42)) FROM s""")


def change(db, column, count, rows):
    ids = json.dumps(random.sample(range(1, rows + 1), count))
    db.execute(f"UPDATE t SET {column} = {column} + 1 WHERE id IN (SELECT value FROM json_each(?))", [ids])


def timed(db, sql, *parameters):
    start = time.perf_counter()
    [(result,)] = db.execute(sql, parameters).fetchall()
    return (time.perf_counter() - start) * 1000, result


def sync_costs(rows):
    """Returns the median milliseconds and bytes of each operation on 100 changed rows."""
    one, origin, costs = connect(f"one{rows}"), f"{DIRECTORY}/origin{rows}", {}
    fill(one, rows)
    timed(one, "SELECT maniac_push(?)", origin)
    timed(one, "SELECT maniac_clone(?, ?)", origin, f"{DIRECTORY}/two{rows}.maniac")
    two = connect(f"two{rows}")
    for db in one, two:
        timed(db, "SELECT maniac_checkpoint()")
    plain = sqlite3.connect(DIRECTORY / f"plain{rows}.db", isolation_level=None)
    plain.execute("PRAGMA journal_mode = WAL")
    fill(plain, rows)
    plain.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    os.sync()

    def record(name, db, function):
        ms, result = timed(db, f"SELECT maniac_{function}()")
        costs.setdefault(name, []).append((ms, json.loads(result)["bytes"]))

    for cache in "after the load", "cached":
        for _ in range(ROUNDS):
            start = time.perf_counter()
            change(plain, "a", 100, rows)
            costs.setdefault(f"{CONTROL} | {cache}", []).append(((time.perf_counter() - start) * 1000, 0))
            change(one, "a", 100, rows)
            record(f"push | {cache}", one, "push")
            change(two, "b", 100, rows)
            record(f"pull, with 100 local changes | {cache}", two, "pull")
            timed(two, "SELECT maniac_push()")
            record(f"pull, without local changes | {cache}", one, "pull")
        # The kernel may have evicted the pages of the large stores during their long load.
        for path in DIRECTORY.glob(f"*{rows}.maniac/chunks/**/*"):
            if path.is_file():
                path.read_bytes()
    return {name: [statistics.median(column) for column in zip(*samples)] for name, samples in costs.items()}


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
    fork = lambda name: timed(main, "SELECT maniac_branch_create(?)", name) and connect("merges", f"&branch={name}")
    return merge_times(main, fork, lambda db: None, "maniac_merge")


def doltlite_merges():
    main = sqlite3.connect(DIRECTORY / "dolt.db", isolation_level=None)

    def fork(name):
        source = sqlite3.connect(DIRECTORY / "dolt.db", isolation_level=None)
        timed(main, "SELECT dolt_branch(?)", name)
        timed(source, "SELECT dolt_checkout(?)", name)
        return source

    return merge_times(main, fork, lambda db: timed(db, "SELECT dolt_commit('-A', '-m', 'change')"), "dolt_merge")


def main():
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(EXTENSION)
    small, large = sync_costs(100_000), sync_costs(10_000_000 // SCALE)
    print("## Clones and merges\n\n100 random rows have changed. The origin is a folder.\n")
    print(f"| operation | pages | 10 MB, ms | {1000 // SCALE:,} MB, ms | ratio | 10 MB, bytes | {1000 // SCALE:,} MB, bytes | ratio |\n|---|---|---|---|---|---|---|---|")
    for name, (ms, size) in small.items():
        more_ms, more_size = large[name]
        sizes = f"{size:,.0f} | {more_size:,.0f} | {more_size / size:.2f}x" if size else "| |"
        print(f"| {name} | {ms:.1f} | {more_ms:.1f} | {more_ms / ms:.2f}x | {sizes} |")
    # DoltLite replaces the process's SQLite library.
    environment = {**os.environ, "LD_PRELOAD": os.environ["MANIAC_DOLTLITE"] + "/doltlite/_lib/libdoltlite.so"}
    peer = json.loads(subprocess.run([sys.executable, *sys.argv, "doltlite"], env=environment, stdout=subprocess.PIPE, check=True).stdout)
    print(f"\nBoth branches change random rows of {MERGE_ROWS:,}, in different columns.\n")
    print("| rows changed on main and on the source | Maniac, ms | DoltLite 0.51.3, ms | Maniac's time / DoltLite's |\n|---|---|---|---|")
    for (ours, theirs), own, other in zip(MERGES, maniac_merges(), peer):
        print(f"| {ours:,} and {theirs:,} | {own:.1f} | {other:.1f} | {own / other:.2f}x |")


if __name__ == "__main__":
    print(json.dumps(doltlite_merges())) if sys.argv[3:] else main()
