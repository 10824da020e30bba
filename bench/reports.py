"""Compares a mirror with DuckDB's sqlite_scanner and with a periodic copy, and prints Markdown.

Usage: reports.py EXTENSION DIRECTORY

Each way answers the same report on a plain SQLite file, with default settings.
"""

import collections
import contextlib
import os
import pathlib
import resource
import shutil
import statistics
import subprocess
import sys
import threading
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/support"))
from lake_catalog import TOOLS
from polling import eventually
from running_costs import MANIAC, SECONDS, cores_during, plain_file, processor_seconds, service

ORDERS = 3_000_000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1))
CUSTOMERS = ORDERS // 15
COMMIT_RATE = 20
COPIES_AN_HOUR = 12
ROUNDS = 5
SECONDS_AN_HOUR = 3600
SCHEMA = f"""
    CREATE TABLE customers(id INTEGER PRIMARY KEY, region TEXT);
    CREATE TABLE orders(id INTEGER PRIMARY KEY, customer INTEGER, cents INTEGER, note TEXT);
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {CUSTOMERS})
    INSERT INTO customers SELECT i, 'region ' || (i * 7919 % 100) FROM n;
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {ORDERS})
    INSERT INTO orders SELECT i, i * 15485863 % {CUSTOMERS} + 1, i % 1000, 'order number ' || i FROM n"""
REPORT = """SELECT max(total) FROM (
    SELECT region, sum(cents) AS total FROM orders JOIN customers AS c ON c.id = customer GROUP BY region)"""
ATTACH = f"""LOAD '{TOOLS}/sqlite_scanner.duckdb_extension';
    ATTACH 'app.db' AS app (TYPE sqlite, READ_ONLY)"""
SHELL = [TOOLS / "duckdb", "-init", "/dev/null", "-csv"]
SCAN = [*SHELL, "-c", f"{ATTACH}; USE app; {REPORT}"]
COPY = [
    *SHELL,
    "copy.duckdb",
    "-c",
    f"""{ATTACH}; CREATE OR REPLACE TABLE customers AS FROM app.customers;
    CREATE OR REPLACE TABLE orders AS FROM app.orders""",
]
READ_COPY = [*SHELL, "copy.duckdb", "-c", REPORT]
QUERY = [MANIAC, "query", "app.db", REPORT, "--csv"]

#: The elapsed seconds and the processor seconds of a command.
Cost = collections.namedtuple("Cost", "seconds processor")
#: A way to get reports: the cost of one, and the processor seconds of an hour without any.
Way = collections.namedtuple("Way", "report hourly")


def run(command, expected=None, server=None):
    """Runs a command, and returns its cost, which includes the work of the process `server`."""

    def processor():
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return children.ru_utime + children.ru_stime + (processor_seconds(server) if server else 0)

    processor_before = processor()
    start = time.perf_counter()
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    cost = Cost(time.perf_counter() - start, processor() - processor_before)
    assert expected is None or output.split()[-1] == str(expected), (command, output)
    return cost


def median(measure):
    return Cost(*map(statistics.median, zip(*(measure() for _ in range(ROUNDS)))))


def insert(db):
    # The order has no amount, so that the report has the same answer at all times.
    db.execute("INSERT INTO orders(customer, cents, note) VALUES (1, 0, 'a new order')")


@contextlib.contextmanager
def application():
    """Commits to the file until the end of the block."""
    is_finished = threading.Event()

    def write():
        with contextlib.closing(plain_file("app.db")) as db:
            while not is_finished.wait(1 / COMMIT_RATE):
                insert(db)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        is_finished.set()
        writer.join()


def report_first_answer(expected):
    def first_query():
        for directory in "app.db.maniac", "app.db.maniac-mirrors":
            shutil.rmtree(directory, ignore_errors=True)
        return run(QUERY, expected)

    def first_copy():
        pathlib.Path("copy.duckdb").unlink(missing_ok=True)
        return Cost(*map(sum, zip(run(COPY), run(READ_COPY, expected))))

    ours = median(first_query)
    print("""
The first `maniac query` makes a store and a mirror. The ratios are its cost over that of the row.

| first answer | seconds | processor, s | time ratio | processor ratio |
|---|--:|--:|--:|--:|""")
    for name, cost in [
        ("`maniac query`", ours),
        ("a copy through `sqlite_scanner`", median(first_copy)),
        ("`sqlite_scanner` without a copy", median(lambda: run(SCAN, expected))),
    ]:
        print(
            f"| {name} | {cost.seconds:.2f} | {cost.processor:.2f} "
            f"| {ours.seconds / cost.seconds:.2f}x | {ours.processor / cost.processor:.2f}x |"
        )


def measure_served_mirror(expected):
    settings = "[[database]]\nfile = 'app.db'\n[[mirror]]\nfile = 'app.db'\n"
    pathlib.Path("maniac.toml").write_text(settings)
    query = [*QUERY, "--mirror", "app"]
    with service(MANIAC, "serve", "maniac.toml") as pid:
        eventually(lambda: subprocess.run(query, capture_output=True).returncode == 0, interval=1)
        # After a restart, the capture compares the file in the background. Let that end first.
        time.sleep(SECONDS)
        [cores] = cores_during([pid], lambda: time.sleep(SECONDS))
        return Way(median(lambda: run(query, expected, pid)), cores * SECONDS_AN_HOUR)


def break_even(way, scanner):
    """Returns the number of reports an hour above which `way` takes less processor time."""
    saving = scanner.report.processor - way.report.processor
    if saving <= 0:
        return "never"
    return f"{way.hourly / saving:,.0f}"


def report_repeated_answers(expected):
    with application():
        scanner = Way(median(lambda: run(SCAN, expected)), 0)
        copying = median(lambda: run(COPY))
        copy = Way(median(lambda: run(READ_COPY, expected)), copying.processor * COPIES_AN_HOUR)
        cached = Way(median(lambda: run(QUERY, expected)), 0)
        served = measure_served_mirror(expected)
    print(f"""
The application now commits {COMMIT_RATE} times a second. The last column is the rate of reports above which
a way takes less processor time than `sqlite_scanner`. Without a service, the reports follow each other
at once, so that few commits lie between two of them.

| way | a report, s | its processor time, s | an hour without reports, s | break-even, reports an hour |
|---|--:|--:|--:|--:|""")
    for name, way in [
        ("`sqlite_scanner`", scanner),
        (f"a copy every {60 // COPIES_AN_HOUR} minutes", copy),
        ("`maniac query` without a service", cached),
        ("a served mirror", served),
    ]:
        rate = "" if way is scanner else break_even(way, scanner)
        print(
            f"| {name} | {way.report.seconds:.2f} | {way.report.processor:.2f} "
            f"| {way.hourly:.0f} | {rate} |"
        )


def main():
    with contextlib.closing(plain_file("app.db")) as db:
        db.executescript(f"{SCHEMA}; PRAGMA wal_checkpoint(TRUNCATE)")
        [(expected,)] = db.execute(REPORT).fetchall()
        print(f"""## Reports on a plain file

A report joins {ORDERS:,} orders with {CUSTOMERS:,} customers, in a file of {os.path.getsize("app.db") / 1e6:,.0f} MB. Each answer takes
one command in a new process. The figures are medians of {ROUNDS} runs.""")
        report_first_answer(expected)
        report_repeated_answers(expected)


if __name__ == "__main__":
    os.chdir(sys.argv[2])
    main()
