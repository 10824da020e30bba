"""Measures a mirror that publishes to Iceberg beside one that does not. Prints Markdown.

Usage: iceberg.py EXTENSION DIRECTORY
"""

import json
import os
import pathlib
import random
import statistics
import sys
import time

import apsw

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / ".venv/hosts/1.5.5"))

import duckdb  # noqa: E402

EXTENSION, DIRECTORY = sys.argv[1], pathlib.Path(sys.argv[2]).resolve()
SCALE = int(os.environ.get("MANIAC_BENCH_SCALE", 1))
ROWS, ROUNDS, BATCHES, BATCH_ROWS = 5_000_000 // SCALE, 7, 10, 2000
FILE_COUNTS = [10, 100, 1000] + [10_000] * (SCALE == 1)
DEFAULT_INTERVAL = 60
INSERT = """INSERT INTO t(customer, amount, note)
    WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < ?)
    SELECT abs(random() % 10000), abs(random() % 100000) / 100.0, hex(randomblob(16)) FROM s"""
UPDATE = "UPDATE t SET amount = amount + 1 WHERE id IN (SELECT value FROM json_each(?))"


class Mirror:
    """A paused mirror in a lake and a database of its own."""

    def __init__(self, store, iceberg):
        self.files = DIRECTORY / f"{store}-{iceberg}"
        self.db = duckdb.connect(config={"allow_unsigned_extensions": "true"})
        self.time(f"""SET enable_progress_bar = false; LOAD '{EXTENSION}.duckdb_extension';
            LOAD '{ROOT}/.venv/tools/ducklake.duckdb_extension';
            ATTACH 'ducklake:{self.files}.ducklake' AS lake (DATA_PATH '{self.files}');
            CALL maniac_attach('{DIRECTORY}/{store}.maniac', schema := 'm', lake := 'lake', iceberg := {iceberg},
                               maintenance_interval := 0);
            CALL maniac_pause('m')""")

    def time(self, sql):
        start = time.perf_counter()
        self.db.execute(sql).fetchall()
        return time.perf_counter() - start

    def apply(self):
        return self.time("CALL maniac_resume('m'); CALL maniac_wait('m', timeout := '1 hour'); CALL maniac_pause('m')")

    def published_bytes(self):
        return sum(path.stat().st_size for path in self.files.glob("m.iceberg/*/*/*"))


def create(store, rows):
    """Returns a store, and its mirrors without and with Iceberg."""
    flags = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI
    db = apsw.Connection(f"file:{DIRECTORY}/{store}.maniac?vfs=maniac", flags)
    db.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, customer INTEGER, amount REAL, note TEXT)")
    db.execute(INSERT, [rows])
    return db, [Mirror(store, False), Mirror(store, True)]


def rates(name, change):
    db, mirrors = create(name, ROWS)
    applying, maintaining = ({mirror: [] for mirror in mirrors} for _ in range(2))
    for _ in range(ROUNDS):
        for _ in range(BATCHES):
            change(db)
            for mirror in random.sample(mirrors, 2):
                applying[mirror].append(mirror.apply())
        for mirror in random.sample(mirrors, 2):
            maintaining[mirror].append(mirror.time("CALL maniac_maintain('m')"))
    rate = [BATCH_ROWS / statistics.median(applying[mirror]) for mirror in mirrors]
    pause = [statistics.mean(maintaining[mirror]) for mirror in mirrors]
    net = [rows * (1 - seconds / DEFAULT_INTERVAL) for rows, seconds in zip(rate, pause)]
    total = [sum(applying[mirror] + maintaining[mirror]) for mirror in mirrors]
    print(f"| {name} | {rate[0]:,.0f} | {rate[1]:,.0f} | {pause[0] * 1000:.0f} | {pause[1] * 1000:.0f} |", end="")
    print(f" {net[1] / net[0]:.2f}x | {total[0] / total[1]:.2f}x |")


def publication(files):
    """Returns the median seconds of a maintenance step without and with Iceberg, and the bytes published."""
    db, mirrors = create(f"files{files}", files * 300)
    for mirror in mirrors:
        mirror.time("CALL maniac_map('m', 't', computed := {part: '(id - 1) // 300'}, partition_by := ['part'])")
        mirror.time("CALL maniac_maintain('m', step := 'merge')")
    times, before = ([], []), mirrors[1].published_bytes()
    for _ in range(ROUNDS):
        db.execute("DELETE FROM t WHERE id = ?", [random.randrange(files * 300) + 1])
        for mirror, own in zip(mirrors, times):
            mirror.apply()
            own.append(mirror.time("CALL maniac_maintain('m', step := 'merge')"))
    return *map(statistics.median, times), (mirrors[1].published_bytes() - before) / ROUNDS


def main():
    loader = apsw.Connection(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(EXTENSION)
    print(f"## Iceberg\n\nA table of {ROWS:,} rows gets batches of {BATCH_ROWS:,} rows. The control is a mirror in a lake")
    print("that does not publish. The ratios compare rates, and include the time of maintenance.\n")
    print("| change | control, rows/s | Iceberg, rows/s | control's maintenance, ms | with publishing, ms |", end="")
    print(f" ratio, maintained once a minute | ratio, maintained every {BATCHES} batches |\n|---|---|---|---|---|---|---|")
    rates("inserts", lambda db: db.execute(INSERT, [BATCH_ROWS]))
    rates("updates", lambda db: db.execute(UPDATE, [json.dumps(random.sample(range(1, ROWS + 1), BATCH_ROWS))]))
    print("\nOne row is deleted, and the lake is flushed.\n")
    print("| files of the table | control, ms | with publishing, ms | ratio | published, bytes |\n|---|---|---|---|---|")
    for files in FILE_COUNTS:
        control, publishing, size = publication(files)
        print(f"| {files:,} | {control * 1000:.0f} | {publishing * 1000:.0f} | {publishing / control:.2f}x | {size:,.0f} |")


if __name__ == "__main__":
    main()
