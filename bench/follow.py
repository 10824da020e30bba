"""Measures what following a plain SQLite file costs its application, and prints Markdown.

Usage: follow.py EXTENSION DIRECTORY

MANIAC_LITESTREAM names the peer.
"""

import contextlib
import multiprocessing
import os
import pathlib
import shutil
import sqlite3
import statistics
import subprocess
import sys
import time

EXTENSION, DIRECTORY = sys.argv[1], pathlib.Path(sys.argv[2]) / "run"
MANIAC = pathlib.Path(EXTENSION).parent / "bin/maniac"
ROUNDS = 3 if os.environ.get("MANIAC_BENCH_SCALE", "1") == "1" else 1
SECONDS = 3
PACED_RATE = 1000
BUCKET = f"file://{DIRECTORY}/bucket"
CAPTURES = {
    "none": None,
    "Maniac": [MANIAC, "follow", "app.db"],
    "Maniac, with a folder as its bucket": [MANIAC, "follow", "app.db", "--remote", BUCKET],
    "Litestream, with a folder as its bucket": [
        os.environ["MANIAC_LITESTREAM"],
        "replicate",
        "app.db",
        BUCKET,
    ],
}


def connect(synchronous="NORMAL", timeout=0):
    db = sqlite3.connect(f"file:{DIRECTORY}/app.db", uri=True, isolation_level=None, timeout=5)
    db.executescript(f"PRAGMA synchronous = {synchronous}; PRAGMA busy_timeout = {timeout}")
    return db


@contextlib.contextmanager
def application(capture):
    """Keeps a new database open, while the command `capture` follows it."""
    DIRECTORY.mkdir()
    db = connect(timeout=5000)
    db.executescript(
        "PRAGMA journal_mode = WAL; CREATE TABLE t(id INTEGER PRIMARY KEY, n INT, note TEXT)"
    )
    process = capture and subprocess.Popen(
        capture, cwd=DIRECTORY, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        if process:
            time.sleep(1.5)
        yield
        assert not process or process.poll() is None, f"{capture} has ended"
    finally:
        if process:
            process.kill()
            process.wait()
        db.close()
        shutil.rmtree(DIRECTORY)


def write(synchronous, rate=None, timeout=0):
    """Commits single rows. Returns the seconds of each commit, and the number of SQLITE_BUSY."""
    db, times, busy, start = connect(synchronous, timeout), [], 0, time.perf_counter()
    while (now := time.perf_counter()) < start + SECONDS:
        try:
            db.execute(
                "INSERT INTO t(n, note) VALUES (?, 'a note of about forty characters in all')",
                [len(times)],
            )
            times.append(time.perf_counter() - now)
        except sqlite3.OperationalError:
            busy += 1
        if rate:
            time.sleep(max(0, start + (len(times) + busy) / rate - time.perf_counter()))
    db.close()
    return times, busy


def wal_megabytes():
    return (DIRECTORY / "app.db-wal").stat().st_size / 1e6


def costs(capture, synchronous):
    with application(capture):
        paced, busy = write(synchronous, PACED_RATE)
        rate = len(write(synchronous, timeout=5000)[0]) / SECONDS
        return statistics.median(paced) * 1e6, busy, rate, wal_megabytes()


def report_costs():
    print(
        f"Python commits single rows to a file in WAL mode: {PACED_RATE:,} a second without a busy timeout, and\n"
        f"then without pause. Each takes {SECONDS} s. Figures are medians of {ROUNDS} rounds, and ratios are to no capture.\n\n"
        "| capture | synchronous | paced p50, µs | latency | SQLITE_BUSY | nonstop, commits a second | speed | WAL, MB |\n"
        "|---|---|---|---|---|---|---|---|"
    )
    for synchronous in "FULL", "NORMAL":
        rounds = [
            [costs(capture, synchronous) for capture in CAPTURES.values()] for _ in range(ROUNDS)
        ]
        for index, name in enumerate(CAPTURES):
            p50, busy, rate, wal = (
                statistics.median(each[index][n] for each in rounds) for n in range(4)
            )
            latency, speed = (
                statistics.median(each[index][n] / each[0][n] for each in rounds) for n in (0, 2)
            )
            print(
                f"| {name} | {synchronous} | {p50:.0f} | {latency:.2f} | {busy:.0f} | {rate:,.0f} | {speed:.2f} | {wal:.1f} |"
            )


def report_overlapping_writers():
    print(
        "\nThree processes commit without pause.\n\n| capture | commits a second | WAL of three, MB |\n|---|---|---|"
    )
    for name, capture in CAPTURES.items():
        with multiprocessing.Pool(3) as pool, application(capture):
            commits = sum(
                len(times) for times, _ in pool.starmap(write, [("NORMAL", None, 5000)] * 3)
            )
            print(f"| {name} | {commits / SECONDS:,.0f} | {wal_megabytes():.1f} |")


def main():
    print("## Following a plain file\n")
    report_costs()
    report_overlapping_writers()


if __name__ == "__main__":
    main()
