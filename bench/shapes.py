"""Measures typical workloads of applications on a store and on SQLite in WAL mode, and prints Markdown.

Usage: shapes.py EXTENSION DIRECTORY

Each workload is a generator. The code before its `yield` prepares the database, and the rest is timed.
"""

import json
import os
import pathlib
import random
import shutil
import sqlite3
import statistics
import sys
import time
import uuid

ROUNDS = 3 if os.environ.get("MANIAC_BENCH_SCALE", "1") == "1" else 1
WORDS = ["".join(random.Random(n).choices("etaoinshrdlucmfw", k=3 + n % 7)) for n in range(5000)]
EVENT_COLUMNS = "id TEXT PRIMARY KEY, account TEXT, kind TEXT, at TEXT, body TEXT"
INSERT_EVENT = "INSERT INTO events VALUES (?, ?, ?, ?, ?)"
FILES = "CREATE TABLE files(id INTEGER PRIMARY KEY, hits INT, data BLOB)"


def text(dice, words):
    return " ".join(dice.choices(WORDS, k=words))


def events(dice, count):
    def event():
        key, account = (
            uuid.UUID(int=dice.getrandbits(128), version=4),
            f"acct-{dice.randrange(5000)}",
        )
        kind, at = (
            dice.choice(WORDS[:20]),
            f"2026-03-{dice.randrange(1, 29):02} 10:{dice.randrange(60):02}:00",
        )
        return str(key), account, kind, at, json.dumps({"note": text(dice, 20)})

    return [event() for _ in range(count)]


def in_one_transaction(db, sql, rows):
    db.execute("BEGIN")
    db.executemany(sql, rows)
    db.execute("COMMIT")


def with_events(connect, dice, count):
    """Returns a connection to a table of events with two indexes, and the keys of its rows."""
    db, rows = connect(), events(dice, count)
    db.executescript(
        f"CREATE TABLE events({EVENT_COLUMNS});"
        "CREATE INDEX by_account ON events(account, at); CREATE INDEX by_kind ON events(kind)"
    )
    in_one_transaction(db, INSERT_EVENT, rows)
    return db, [row[0] for row in rows]


def uuid_inserts(connect, dice):
    """20,000 inserts with UUID keys, a commit each"""
    (db, _), rows = with_events(connect, dice, 50_000), events(dice, 20_000)
    yield
    for row in rows:
        db.execute(INSERT_EVENT, row)
    db.close()


def uuid_batches(connect, dice):
    """50,000 inserts with UUID keys, 500 a commit"""
    (db, _), rows = with_events(connect, dice, 50_000), events(dice, 50_000)
    yield
    for first in range(0, len(rows), 500):
        in_one_transaction(db, INSERT_EVENT, rows[first : first + 500])
    db.close()


def job_queue(connect, dice):
    """a job queue, 60,000 commits"""
    db, jobs = connect(), [json.dumps({"args": text(dice, 40)}) for _ in range(20_000)]
    db.execute("CREATE TABLE jobs(id INTEGER PRIMARY KEY AUTOINCREMENT, state TEXT, body TEXT)")
    db.execute("CREATE INDEX ready ON jobs(state, id)")
    yield
    for n, job in enumerate(jobs):
        db.execute("INSERT INTO jobs(state, body) VALUES ('ready', ?)", [job])
        db.execute("UPDATE jobs SET state = 'running' WHERE id = ?", [n - 100])
        db.execute("DELETE FROM jobs WHERE id = ?", [n - 200])
    db.close()


def requests(connect, dice, writes):
    db, keys = with_events(connect, dice, 20_000)
    for key in keys[:3000]:
        db.execute("UPDATE events SET kind = 'seen' WHERE id = ?", [key])
    db.close()
    yield
    for n, key in enumerate(dice.choices(keys, k=1000)):
        db = connect()
        db.execute("SELECT * FROM events WHERE id = ?", [key]).fetchall()
        if writes:
            db.execute("UPDATE events SET kind = ? WHERE id = ?", [str(n), key])
        db.close()


def connect_read_close(connect, dice):
    """connect, read, close"""
    return requests(connect, dice, writes=False)


def connect_write_close(connect, dice):
    """connect, write, close"""
    return requests(connect, dice, writes=True)


def blobs(connect, dice):
    """400 inserts of 200 KB blobs"""
    db, values = connect(), [dice.randbytes(200_000) for _ in range(400)]
    db.execute(FILES)
    yield
    for value in values:
        db.execute("INSERT INTO files(hits, data) VALUES (2, ?)", [value])
    db.close()


def counter_beside_blob(connect, dice):
    """4,000 updates of a counter beside a 100 KB blob"""
    db = connect()
    db.execute(FILES)
    for _ in range(200):
        db.execute("INSERT INTO files(hits, data) VALUES (2, ?)", [dice.randbytes(100_000)])
    yield
    for _ in range(4000):
        db.execute("UPDATE files SET hits = hits + 1 WHERE id = ?", [dice.randrange(1, 201)])
    db.close()


def json_documents(connect, dice):
    """5,000 updates of a field in 10 KB of JSON"""
    db = connect()
    db.execute("CREATE TABLE docs(id INTEGER PRIMARY KEY, doc TEXT)")
    documents = [
        json.dumps({"n": 1000, "text": text(dice, 1500)}, separators=(",", ":"))
        for _ in range(3000)
    ]
    in_one_transaction(
        db, "INSERT INTO docs(doc) VALUES (?)", [[document] for document in documents]
    )
    yield
    for n in range(5000):
        db.execute(
            "UPDATE docs SET doc = json_set(doc, '$.n', ?) WHERE id = ?",
            [1001 + n, dice.randrange(1, 3001)],
        )
    db.close()


def full_text(connect, dice):
    """6,000 inserts into FTS5"""
    db, posts = connect(), [text(dice, 80) for _ in range(6000)]
    db.execute("CREATE VIRTUAL TABLE posts USING fts5(body)")
    yield
    for post in posts:
        db.execute("INSERT INTO posts VALUES (?)", [post])
    db.close()


def migration(connect, dice):
    """a rebuild of 150,000 rows, and VACUUM"""
    db, _ = with_events(connect, dice, 150_000)
    yield
    db.executescript(
        f"BEGIN; CREATE TABLE new_events({EVENT_COLUMNS}, seen INT NOT NULL);"
        "INSERT INTO new_events SELECT *, 0 FROM events; DROP TABLE events; ALTER TABLE new_events RENAME TO events;"
        "CREATE INDEX by_account ON events(account, at); COMMIT; VACUUM"
    )
    db.close()


def reads_after_writes(connect, dice):
    """60,000 reads by key after 20,000 updates"""
    db, keys = with_events(connect, dice, 100_000)
    for key in dice.choices(keys, k=20_000):
        db.execute("UPDATE events SET kind = 'seen' WHERE id = ?", [key])
    wanted = dice.choices(keys, k=60_000)
    yield
    for key in wanted:
        db.execute("SELECT * FROM events WHERE id = ?", [key]).fetchall()
    db.close()


WORKLOADS = [
    uuid_inserts,
    uuid_batches,
    job_queue,
    connect_read_close,
    connect_write_close,
    blobs,
    counter_beside_blob,
    json_documents,
    full_text,
    migration,
    reads_after_writes,
]


def measure(workload, directory, is_store):
    """Returns the elapsed seconds, the processor seconds, and the megabytes on disk afterwards."""

    def connect():
        uri = (
            f"file:{directory}/shop.maniac?vfs=maniac" if is_store else f"file:{directory}/shop.db"
        )
        db = sqlite3.connect(uri, uri=True, isolation_level=None)
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = NORMAL")
        return db

    directory.mkdir()
    steps = workload(connect, random.Random(1))
    next(steps)
    elapsed, processor = time.perf_counter(), time.process_time()
    next(steps, None)
    elapsed, processor = time.perf_counter() - elapsed, time.process_time() - processor
    if is_store:
        db = connect()
        db.execute("SELECT maniac_checkpoint()").fetchall()
        db.close()
    megabytes = (
        sum(file.stat().st_blocks * 512 for file in directory.rglob("*") if file.is_file()) / 1e6
    )
    shutil.rmtree(directory)
    return elapsed, processor, megabytes


def main(extension, directory):
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(extension)
    print(
        "## Workloads of applications\n\nPython runs each workload on SQLite in WAL mode and on a store, in turns, with\n"
        "`synchronous = NORMAL` and otherwise default settings. Speeds are the store's, as ratios to\n"
        f"SQLite's: the median of {ROUNDS}. Sizes are measured after `maniac_checkpoint()`; the store has all of its\n"
        "history.\n\n"
        "| workload | speed | by processor time | SQLite, MB | store, MB |\n|---|---|---|---|---|"
    )
    speeds, extra = [], 0
    for workload in WORKLOADS:
        print(f"shapes: {workload.__name__}", file=sys.stderr)
        pairs = [
            [measure(workload, directory / "run", is_store) for is_store in (False, True)]
            for _ in range(ROUNDS)
        ]
        speed, by_processor = (
            statistics.median(plain[n] / store[n] for plain, store in pairs) for n in (0, 1)
        )
        plain, store = (megabytes for _, _, megabytes in pairs[-1])
        speeds.append(speed)
        extra += store - plain
        print(
            f"| {workload.__doc__} | {speed:.2f} | {by_processor:.2f} | {plain:.1f} | {store:.1f} |"
        )
    mean = statistics.geometric_mean(speeds)
    print(
        f"\nThe geometric mean of the speeds is {mean:.2f}. In total, the stores take {extra:.0f} MB more than SQLite."
    )


if __name__ == "__main__":
    main(sys.argv[1], pathlib.Path(sys.argv[2]))
