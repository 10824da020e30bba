"""Measures `maniac revert --apply` on a followed file. Prints Markdown.

Usage: undo.py EXTENSION DIRECTORY
"""

import contextlib
import json
import os
import pathlib
import random
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time

MANIAC = pathlib.Path(sys.argv[1]).parent / "bin/maniac"
SCALE = int(os.environ.get("MANIAC_BENCH_SCALE", 1))
ROUNDS = 9
ROWS_PER_MB = 10_000


def timed(call, *arguments):
    start = time.perf_counter()
    result = call(*arguments)
    return (time.perf_counter() - start) * 1000, result


def maniac(*arguments):
    return json.loads(subprocess.run([MANIAC, "--json", *map(str, arguments)], stdout=subprocess.PIPE, check=True).stdout)


def head(file):
    return maniac("sql", file, "SELECT maniac_head() AS version")[0]["version"]


@contextlib.contextmanager
def followed(rows):
    with tempfile.TemporaryDirectory(dir=sys.argv[2]) as folder:
        file = f"{folder}/app.db"
        db = sqlite3.connect(file, isolation_level=None)
        db.executescript(f"""CREATE TABLE owner(id INTEGER PRIMARY KEY); INSERT INTO owner VALUES (1);
            CREATE TABLE t(id INTEGER PRIMARY KEY, owner REFERENCES owner, a INTEGER, note TEXT);
            WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {rows})
            INSERT INTO t SELECT i, 1, 1000, hex(randomblob(42)) FROM s;
            PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; PRAGMA foreign_keys = ON""")
        with subprocess.Popen([MANIAC, "follow", file], stderr=subprocess.PIPE) as follower, contextlib.closing(db):
            try:
                follower.stderr.readline()
                head(file)
                yield db, file
                assert db.execute("SELECT sum(a) FROM t").fetchone() == (1000 * rows,)
            finally:
                follower.terminate()


def undo(db, file, sql):
    """Returns the milliseconds of a statement, of the command that undoes it, and of its lock."""
    original, cursor = timed(db.execute, sql)
    version = head(file)
    for _ in range(10):
        db.execute("INSERT INTO t VALUES (NULL, 1, 0, 'later')")
    command, summary = timed(maniac, "revert", file, version, "--apply", "--yes")
    assert summary["rows"] == cursor.rowcount
    return original, command, summary["locked_ms"]


def main():
    print("## Undo in a followed file\n\nThe statement changes 100 random rows of a table with a foreign key, and 10 commits follow.\nTimes are medians.\n")
    print("| statement | file, MB | statement, ms | command, ms | command / that at 20 MB | write lock, ms | 2 x statement + 10, ms |\n|---|---|---|---|---|---|---|")
    smallest = {}
    for size in 20, 2000 // SCALE:
        rows = size * ROWS_PER_MB
        with followed(rows) as (db, file):
            for sql in "UPDATE t SET a = 2000", "DELETE FROM t":
                samples = [undo(db, file, f"{sql} WHERE id IN {tuple(random.sample(range(1, rows), 100))}") for _ in range(ROUNDS)]
                original, command, lock = map(statistics.median, zip(*samples))
                ratio = command / smallest.setdefault(sql, command)
                print(f"| {sql.split()[0]} | {size:,} | {original:.1f} | {command:.1f} | {ratio:.2f}x | {lock:.1f} | {2 * original + 10:.1f} |")
    rows = 2_000_000 // SCALE
    with followed(rows) as (db, file):
        original, command, lock = (ms / 1000 for ms in undo(db, file, "UPDATE t SET a = 2000"))
    print("\n| updated rows | statement, s | command, s | write lock, s |\n|---|---|---|---|")
    print(f"| {rows:,} | {original:.2f} | {command:.2f} | {lock:.2f} |")


if __name__ == "__main__":
    main()
