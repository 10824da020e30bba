"""Measures a store while 10,000 branches are created, merged, and kept or dropped. Prints Markdown.

Usage: branches.py EXTENSION DIRECTORY
"""

import contextlib
import multiprocessing
import os
import pathlib
import sqlite3
import sys
import tempfile
import time

BRANCHES = 10_000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1))


def load():
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(sys.argv[1])
    return loader


def connect(store, branch="main"):
    db = sqlite3.connect(f"file:{store}?vfs=maniac&branch={branch}", uri=True, isolation_level=None)
    db.executescript("PRAGMA synchronous = OFF; SELECT * FROM sqlite_schema")
    return db


def timed(call, *arguments):
    start = time.thread_time()
    result = call(*arguments)
    return (time.thread_time() - start) * 1000, result


def measure(store):
    """Returns the milliseconds to open, to commit and to checkpoint. It runs in a new process."""
    with contextlib.closing(load()):
        opening, db = timed(connect, store)
        commits, _ = timed(db.executescript, "UPDATE t SET a = a + 1 WHERE id = 0;" * 100)
        return opening, commits / 100, timed(db.executescript, "SELECT maniac_checkpoint()")[0]


def run_tasks(main, store, numbers, fate):
    for n in numbers:
        main.executescript(f"SELECT maniac_branch_create('task-{n}')")
        with contextlib.closing(connect(store, f"task-{n}")) as task:
            task.execute("INSERT INTO t VALUES (?, 0)", [n + 1])
        assert main.execute(f"SELECT maniac_merge('task-{n}') ->> 'rows'").fetchall() == [(1,)]
        if fate == "dropped":
            main.executescript(f"SELECT maniac_branch_drop('task-{n}')")


def run(store, fate):
    main, done = connect(store), 0
    main.executescript("CREATE TABLE t(id INTEGER PRIMARY KEY, a); INSERT INTO t VALUES (0, 0); SELECT maniac_retain(0)")
    for count in BRANCHES // 100, BRANCHES // 10, BRANCHES // 2, BRANCHES:
        task = timed(run_tasks, main, store, range(done, count), fate)[0] / (count - done)
        main.executescript("UPDATE t SET a = a + 1 WHERE id = 0; SELECT maniac_gc();" * 2)
        manifest, packs = (sum(file.stat().st_size for file in store.glob(files)) for files in ("catalog/*", "chunks/*.pack"))
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            opening, commit, checkpoint = pool.apply(measure, [store])
        print(f"| {fate} | {count:,} | {task:.1f} | {opening:.1f} | {commit:.2f} | {checkpoint:.1f} | {manifest:,} | {packs // 1000:,} |", flush=True)
        done = count
    main.close()


if __name__ == "__main__":
    print("## Many branches\n\nA task creates a branch, inserts a row and merges it. The retention is 0. Times are processor times.\n")
    print("| branches | count | task, ms | open, ms | commit, ms | checkpoint, ms | manifest, bytes | packs, kB |\n|---|---|---|---|---|---|---|---|")
    with contextlib.closing(load()), tempfile.TemporaryDirectory(dir=sys.argv[2]) as folder:
        for fate in "kept", "dropped":
            run(pathlib.Path(folder, f"{fate}.maniac"), fate)
