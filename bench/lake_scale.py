"""Measures what a lake's batches cost as a table grows tenfold, and prints Markdown.

Usage: lake_scale.py EXTENSION DIRECTORY

The largest table has 100 million rows, divided by MANIAC_BENCH_SCALE, and needs 15 GB of disk.
"""

import dataclasses
import os
import pathlib
import random
import shutil
import statistics
import sys
import threading
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/support"))
sys.argv[1] = os.path.abspath(sys.argv[1])

from lake_catalog import DuckDB, open_store

LARGEST = 100_000_000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1))
UPDATED_ROWS, IMPORTED_ROWS = 400, 330_000
WAIT = "CALL maniac_wait('shop', timeout := '1 hour')"
#: The type of each kind of key, and its expression for the number `i`.
KEYS = {
    "integer": ("INTEGER", "i"),
    "UUID": (
        "TEXT",
        "printf('%08x-%04x-4000-8000-%012x', i, i * 40503 % 65521, i * 2654435761 % 281474976710597)",
    ),
}


@dataclasses.dataclass
class Cost:
    processor_seconds: float
    megabytes_read: float
    #: The peak of the process's anonymous memory.
    peak_megabytes: float


def read_counters(pid):
    """Returns the processor seconds, the megabytes read, and the megabytes of anonymous memory."""
    process = pathlib.Path(f"/proc/{pid}")
    ticks = sum(map(int, (process / "stat").read_text().split()[13:15]))
    bytes_read = int((process / "io").read_text().split()[1])
    kilobytes = int((process / "status").read_text().partition("RssAnon:")[2].split()[0])
    return ticks / os.sysconf("SC_CLK_TCK"), bytes_read / 1e6, kilobytes * 1024 / 1e6


def measure(duck, work):
    samples = [read_counters(duck.process.pid)]
    is_done = threading.Event()

    def sample():
        while not is_done.wait(0.02):
            samples.append(read_counters(duck.process.pid))

    sampler = threading.Thread(target=sample)
    sampler.start()
    work()
    is_done.set()
    sampler.join()
    first, last = samples[0], read_counters(duck.process.pid)
    peak = max(memory for _, _, memory in [*samples, last])
    return Cost(last[0] - first[0], last[1] - first[1], peak)


def run(kind, rows):
    """Returns the cells of one row of the table."""
    key_type, key = KEYS[kind]
    app = open_store()
    app.execute("PRAGMA synchronous = OFF")
    suffix = "WITHOUT ROWID" if key_type == "TEXT" else ""
    app.execute(f"CREATE TABLE t(id {key_type} PRIMARY KEY, customer INT, amount INT) {suffix}")

    def insert(first, count):
        app.execute(
            f"WITH s(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM s LIMIT {count}) "
            f"INSERT INTO t SELECT {key}, abs(random() % 1000000), 0 FROM s"
        )

    def update():
        numbers = "SELECT value AS i FROM json_each(?)"
        app.execute(
            f"UPDATE t SET amount = amount + 1 WHERE id IN (SELECT {key} FROM ({numbers}))",
            [str(random.sample(range(rows), UPDATED_ROWS))],
        )
        duck(WAIT)

    def import_rows():
        insert(rows, IMPORTED_ROWS)
        duck(WAIT)

    for first in range(0, rows, 10_000_000):
        insert(first, min(rows, 10_000_000))
    duck = DuckDB("lake.ducklake")
    duck("SET enable_external_file_cache = false")
    attach = "CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0)"
    load = measure(duck, lambda: duck(attach))
    first_batch = measure(duck, update)
    # DuckDB's allocator returns the memory of the load after a while.
    time.sleep(2)
    batches = [measure(duck, update) for _ in range(5)]
    imported = measure(duck, import_rows)
    totals = duck("SELECT count(*), sum(amount)::BIGINT FROM lake.shop.t")
    assert totals == [(rows + IMPORTED_ROWS, 6 * UPDATED_ROWS)], totals
    duck.kill()
    app.close()

    median = lambda field: statistics.median(getattr(cost, field) for cost in batches)
    return [
        kind,
        f"{rows:,}",
        f"{load.processor_seconds:.1f} s, {load.peak_megabytes:.0f} MB",
        f"{first_batch.processor_seconds:.1f} s",
        f"{median('processor_seconds'):.2f} s, {median('megabytes_read'):.1f} MB read",
        f"{median('peak_megabytes'):.0f} MB",
        f"{imported.processor_seconds:.1f} s, {imported.peak_megabytes:.0f} MB",
    ]


def main():
    print(f"""## Large tables in a lake

Each batch updates {UPDATED_ROWS} random rows, and the import inserts {IMPORTED_ROWS:,} rows. Times are processor time,
and memory is the peak of DuckDB's anonymous memory. The later batches are the median of five.
""")
    print("| key | rows | initial load | first batch | later batches | their memory | import |")
    print("|---|--:|--:|--:|--:|--:|--:|")
    home = pathlib.Path(sys.argv[2]).resolve()
    for kind in KEYS:
        for rows in LARGEST // 100, LARGEST // 10, LARGEST:
            directory = home / f"{kind}{rows}"
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir(parents=True)
            os.chdir(directory)
            print("|", " | ".join(run(kind, rows)), "|", flush=True)
            shutil.rmtree(directory)


main()
