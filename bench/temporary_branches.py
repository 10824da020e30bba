"""Measures a database for each test: a temporary branch, beside a copy of the file. Prints Markdown.

Usage: temporary_branches.py EXTENSION DIRECTORY
"""

import contextlib
import os
import pathlib
import random
import shutil
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/support"))
from harness import connect, value

SCALE = int(os.environ.get("MANIAC_BENCH_SCALE", 1))
ROWS = 1_000_000 // SCALE
TESTS = 1000 // SCALE
COPIES = 10
STORE = "store.maniac?vfs=maniac"


def create():
    """Creates the file, and a store with its content that uploads to a directory."""
    with contextlib.closing(connect("plain.db")) as db:
        db.executescript(f"""CREATE TABLE t(id INTEGER PRIMARY KEY, body);
            WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {ROWS})
            INSERT INTO t SELECT i, randomblob(480) FROM s""")
    with contextlib.closing(connect(STORE)) as db:
        value(db, "SELECT maniac_import('plain.db')")
        value(db, "SELECT maniac_checkpoint()")
        value(db, "SELECT maniac_remote(?)", f"file://{os.getcwd()}/bucket")
        value(db, "SELECT maniac_wait_remote()")


@contextlib.contextmanager
def temporary_branch():
    """Does what the pytest fixture does."""
    with contextlib.closing(connect(STORE)) as owner:
        name = value(owner, "SELECT maniac_temporary_branch()")
        with contextlib.closing(connect(f"{STORE}&branch={name}")) as db:
            yield db


@contextlib.contextmanager
def copied_file():
    shutil.copyfile("plain.db", "copy.db")
    with contextlib.closing(connect("copy.db")) as db:
        db.execute("PRAGMA synchronous = OFF")
        yield db
    os.remove("copy.db")


def run_tests(fixture, count):
    """Returns the processor seconds to start one test, and those of the whole test."""
    dice = random.Random(1)
    starting = 0
    begun = time.process_time()
    for _ in range(count):
        start = time.process_time()
        with fixture() as db:
            assert value(db, "SELECT max(id) FROM t") == ROWS
            starting += time.process_time() - start
            for key in dice.sample(range(1, ROWS), 20):
                db.execute("UPDATE t SET body = randomblob(480) WHERE id = ?", [key])
    return starting / count, (time.process_time() - begun) / count


def stored_bytes():
    paths = [*pathlib.Path("store.maniac").rglob("*"), *pathlib.Path("bucket").rglob("*")]
    return sum(path.stat().st_size for path in paths if path.is_file())


def main():
    create()
    before = stored_bytes()
    branch_start, branch_test = run_tests(temporary_branch, TESTS)
    left = stored_bytes() - before
    copy_start, copy_test = run_tests(copied_file, COPIES)
    print(f"""## A database for each test

The database has {os.path.getsize("plain.db") / 1e6:.0f} MB, and its store uploads to a bucket. A test commits 20 updates of
random rows. Times are processor times, and the ratios are costs, so less is better.

| | a copy of the file, ms | a temporary branch, ms | ratio |
|---|--:|--:|--:|
| starting a test | {copy_start * 1e3:.1f} | {branch_start * 1e3:.2f} | {branch_start / copy_start:.4f}x |
| the whole test | {copy_test * 1e3:.1f} | {branch_test * 1e3:.2f} | {branch_test / copy_test:.4f}x |

{TESTS:,} tests have left {left} bytes in the store and its bucket.""")


if __name__ == "__main__":
    os.chdir(sys.argv[2])
    main()
