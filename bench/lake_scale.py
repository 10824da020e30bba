"""Measures what a lake's batches cost as a table grows tenfold, and prints Markdown.

Usage: lake_scale.py EXTENSION DIRECTORY

It measures new tables, and aged ones that a new process continues. The largest table has 100 million
rows, divided by MANIAC_BENCH_SCALE, and needs 15 GB of disk.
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
#: The kind of key and the mapping of each aged table.
AGED_TABLES = {
    "integer, 365 partitions": ("integer", "partition_by := ['day']"),
    "UUID, 365 partitions": ("UUID", "partition_by := ['day']"),
    "UUID, a history": ("UUID", "history_table := 'h'"),
}
#: A tenth of an aged table's rows are updated, in this many commits.
AGEING_COMMITS = 5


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


class Shop:
    """A store with one table, whose rows are spread over a year, and the process of its mirror."""

    def __init__(self, kind, rows):
        key_type, self.key = KEYS[kind]
        self.rows = rows
        self.app = open_store()
        self.app.execute("PRAGMA synchronous = OFF")
        suffix = "WITHOUT ROWID" if key_type == "TEXT" else ""
        self.app.execute(
            f"CREATE TABLE t(id {key_type} PRIMARY KEY, day INT, customer INT, amount INT) {suffix}"
        )
        for first in range(0, rows, 10_000_000):
            self.insert(first, min(rows, 10_000_000))
        self.start_process()

    def start_process(self):
        self.duck = DuckDB("lake.ducklake")
        self.duck("SET enable_external_file_cache = false")

    def attach(self):
        self.duck("CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0)")

    def insert(self, first, count):
        self.app.execute(
            f"WITH s(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM s LIMIT {count}) "
            f"INSERT INTO t SELECT {self.key}, i * 365 / {self.rows}, abs(random() % 1000000), 0 FROM s"
        )

    def update(self, count=UPDATED_ROWS):
        numbers = "SELECT value AS i FROM json_each(?)"
        self.app.execute(
            f"UPDATE t SET amount = amount + 1 WHERE id IN (SELECT {self.key} FROM ({numbers}))",
            [str(random.sample(range(self.rows), count))],
        )
        self.duck(WAIT)

    def measure_batches(self):
        """Returns the cells for the first of six batches, for the later ones, and for their memory."""
        first = measure(self.duck, self.update)
        # DuckDB's allocator returns the memory of earlier work after a while.
        time.sleep(2)
        later = [measure(self.duck, self.update) for _ in range(5)]
        median = lambda field: statistics.median(getattr(cost, field) for cost in later)
        return [
            f"{first.processor_seconds:.1f} s",
            f"{median('processor_seconds'):.2f} s, {median('megabytes_read'):.1f} MB read",
            f"{median('peak_megabytes'):.0f} MB",
        ]

    def check_and_close(self):
        totals = "SELECT count(*), CAST(sum(amount) AS BIGINT) FROM {}"
        expected = self.app.execute(totals.format("t")).fetchall()
        assert self.duck(totals.format("lake.shop.t")) == expected
        self.duck.kill()
        self.app.close()


def time_and_memory(cost):
    return f"{cost.processor_seconds:.1f} s, {cost.peak_megabytes:.0f} MB"


def measure_new(kind, rows):
    """Returns the cells for a table that has just been loaded."""
    shop = Shop(kind, rows)

    def import_rows():
        shop.insert(rows, IMPORTED_ROWS)
        shop.duck(WAIT)

    load = measure(shop.duck, shop.attach)
    batches = shop.measure_batches()
    imported = measure(shop.duck, import_rows)
    shop.check_and_close()
    return [time_and_memory(load), *batches, time_and_memory(imported)]


def measure_aged(name, rows):
    """Returns the cells for a table that was mapped, changed and maintained by an earlier process."""
    kind, mapping = AGED_TABLES[name]
    shop = Shop(kind, rows)

    def maintain():
        shop.duck("CALL maniac_maintain('shop')")

    shop.attach()
    shop.duck(f"CALL maniac_map('shop', 't', {mapping})")
    for _ in range(AGEING_COMMITS):
        shop.update(rows // 10 // AGEING_COMMITS)
    maintain()
    shop.duck.exit()

    shop.start_process()
    shop.attach()
    batches = shop.measure_batches()
    maintenance = measure(shop.duck, maintain)
    shop.check_and_close()
    return [*batches, time_and_memory(maintenance)]


def print_rows(home, measure_table, names, sizes):
    for name in names:
        for rows in sizes:
            directory = home / "shop"
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir(parents=True)
            os.chdir(directory)
            cells = [name, f"{rows:,}", *measure_table(name, rows)]
            print("|", " | ".join(cells), "|", flush=True)
            shutil.rmtree(directory)


def main():
    home = pathlib.Path(sys.argv[2]).resolve()
    print(f"""## Large tables in a lake

Each batch updates {UPDATED_ROWS} random rows, and the import inserts {IMPORTED_ROWS:,} rows. Times are processor time,
and memory is the peak of DuckDB's anonymous memory. The later batches are the median of five.
""")
    print("| key | rows | initial load | first batch | later batches | their memory | import |")
    print("|---|--:|--:|--:|--:|--:|--:|")
    print_rows(home, measure_new, KEYS, [LARGEST // 100, LARGEST // 10, LARGEST])

    print("""
In the aged tables, a tenth of the rows have been updated, and maintenance has run. A new process
then applies six batches, and runs maintenance again.
""")
    print("| aged table | rows | first batch | later batches | their memory | maintenance |")
    print("|---|--:|--:|--:|--:|--:|")
    print_rows(home, measure_aged, AGED_TABLES, [LARGEST // 100, LARGEST // 10])


main()
