"""Measures a table rebuild beside a writer, online and in plain SQLite, and prints Markdown.

Usage: migrations.py EXTENSION DIRECTORY
"""

import multiprocessing
import os
import pathlib
import random
import shutil
import sqlite3
import sys
import time

EXTENSION, DIRECTORY = sys.argv[1], pathlib.Path(sys.argv[2]) / "run"
ROWS = 2_500_000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1))
RATE = 500
SCRIPT = """CREATE TABLE new(id INTEGER PRIMARY KEY, customer INTEGER NOT NULL, amount INTEGER NOT NULL, note TEXT);
INSERT INTO new SELECT id, customer, amount * 100, note FROM orders;
DROP TABLE orders; ALTER TABLE new RENAME TO orders; CREATE INDEX orders_customer ON orders(customer);"""
# The writer's database and the script's. The control shares only the disk, and so shows its limit.
NAMES = {
    "SQLite in WAL mode": ("app.db", "app.db"),
    "Maniac, online": ("app.maniac?vfs=maniac", "app.maniac?vfs=maniac"),
    "control: SQLite, script in another database": ("app.db", "other.db"),
}
processes = multiprocessing.get_context("spawn")


def connect(name):
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(EXTENSION)
    return sqlite3.connect(f"file:{DIRECTORY}/{name}", uri=True, isolation_level=None, timeout=3600)


def fill(name, rows):
    db = connect(name)
    db.executescript(f"""PRAGMA journal_mode = WAL;
        CREATE TABLE orders(id INTEGER PRIMARY KEY, customer INTEGER, amount REAL, note TEXT);
        WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {rows})
        INSERT INTO orders SELECT i, abs(random() % 1000000), i % 1000 / 4.0, hex(randomblob(8)) FROM s;""")
    db.execute(
        "SELECT maniac_checkpoint()" if "maniac" in name else "PRAGMA wal_checkpoint(TRUNCATE)"
    ).fetchall()
    db.close()


def write(name, rows, stop, results):
    """Alternates inserts and updates at the rate, and reports the commits' durations."""
    db, durations, due = connect(name), [], time.perf_counter()
    while not stop.is_set():
        start = time.perf_counter()
        if len(durations) % 2:
            db.execute(
                "UPDATE orders SET amount = amount + 1 WHERE id = ?", [random.randrange(rows)]
            )
        else:
            db.execute(
                "INSERT INTO orders(customer, amount) VALUES (?, 1)", [random.randrange(1000000)]
            )
        durations.append(time.perf_counter() - start)
        due = max(due + 1 / RATE, time.perf_counter())
        time.sleep(max(0, due - time.perf_counter()))
    results.put(durations)


def migrate(name, results):
    db, start = connect(name), time.perf_counter()
    if "maniac" in name:
        db.execute("SELECT maniac_migration_start('m', ?)", [SCRIPT]).fetchall()
        db.execute("SELECT maniac_migration_cutover('m')").fetchall()
    else:
        db.executescript(f"BEGIN IMMEDIATE; {SCRIPT} COMMIT")
    results.put(time.perf_counter() - start)


def private_megabytes(process):
    """Returns the resident memory without mapped files, which the kernel can reclaim."""
    lines = pathlib.Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) / 1000 for line in lines if line.startswith("RssAnon"))


def measure(written, migrated, rows):
    DIRECTORY.mkdir()
    stop, durations, seconds, memory = processes.Event(), processes.Queue(), processes.Queue(), 0
    for name in {written, migrated}:
        filler = processes.Process(target=fill, args=(name, rows))
        filler.start()
        filler.join()
    os.sync()
    writer, migrator = (
        processes.Process(target=write, args=(written, rows, stop, durations)),
        processes.Process(target=migrate, args=(migrated, seconds)),
    )
    writer.start()
    time.sleep(1)
    migrator.start()
    while seconds.empty():
        assert migrator.is_alive() or not seconds.empty(), "the migration has failed"
        memory = max(memory, private_megabytes(migrator))
        time.sleep(0.05)
    time.sleep(2)
    stop.set()
    commits = sorted(durations.get())
    writer.join()
    migrator.join()
    shutil.rmtree(DIRECTORY)
    return commits[-1], commits[len(commits) * 99 // 100], len(commits), seconds.get(), memory


def main():
    print(
        f"## Online migration\n\nA table is rebuilt with a new index, beside a writer of {RATE} commits a second.\n"
    )
    print(
        "| rows | engine | longest commit, ms | p99, ms | commits | migration, s | private memory, MB |\n|---|---|---|---|---|---|---|"
    )
    for engine, names in NAMES.items():
        stall, p99, commits, seconds, memory = measure(*names, ROWS)
        print(
            f"| {ROWS:,} | {engine} | {stall * 1000:,.0f} | {p99 * 1000:.1f} | {commits:,} | {seconds:.1f} | {memory:.0f} |"
        )


if __name__ == "__main__":
    main()
