"""Measures the processor time of a backup and of mirrors that nobody queries, and prints Markdown.

Usage: running_costs.py EXTENSION DIRECTORY

MANIAC_LITESTREAM names the peer of the backup. All programs have their default settings.
"""

import concurrent.futures
import contextlib
import multiprocessing
import os
import pathlib
import random
import sqlite3
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/support"))
from hosts import PACKAGE
from lake_catalog import DIST, TOOLS, open_store

MANIAC = DIST / "bin/maniac"
SECONDS = max(5, 30 // int(os.environ.get("MANIAC_BENCH_SCALE", 1)))
#: A service has finished its start and its initial load after this time.
START_SECONDS = 5
SHOP_RATE = 200
CUSTOMERS = 20_000
PRODUCTS = 5000
TABLES_OF_A_SHOP = 4


def processor_seconds(pid):
    """Returns the processor time of a process and its descendants, including their ended threads."""
    # This is the id that clock_getcpuclockid(3) returns on Linux. /proc counts in steps of 10 ms.
    total = time.clock_gettime((~pid << 3) | 2)
    for children in pathlib.Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            total += sum(processor_seconds(int(child)) for child in children.read_text().split())
    return total


def cores_during(pids, work):
    """Calls `work`, and returns the cores that each process has used meanwhile."""
    before = [processor_seconds(pid) for pid in pids]
    start = time.monotonic()
    work()
    elapsed = time.monotonic() - start
    return [(processor_seconds(pid) - used) / elapsed for pid, used in zip(pids, before)]


def repeat(rate, call):
    """Calls `call` at a rate in calls a second, for the duration of a measurement."""
    start = time.monotonic()
    for count in range(rate * SECONDS):
        time.sleep(max(0, start + count / rate - time.monotonic()))
        call()
    time.sleep(max(0, start + SECONDS - time.monotonic()))


@contextlib.contextmanager
def service(*command):
    """Yields the id of a process that runs until the end of the block."""
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, stdin=quiet, stdout=quiet, stderr=quiet) as process:
        try:
            yield process.pid
            assert process.poll() is None, f"{command} has ended"
        finally:
            process.terminate()


def plain_file(name):
    db = sqlite3.connect(name, isolation_level=None, timeout=30)
    db.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL")
    return db


def report_backups():
    files = [plain_file("ours.db"), plain_file("theirs.db")]
    for db in files:
        db.executescript("CREATE TABLE t(id INTEGER PRIMARY KEY, k, v); CREATE INDEX i ON t(k)")

    def insert():
        for db in files:
            db.execute("INSERT INTO t(k, v) VALUES (hex(randomblob(8)), ?)", ["tea and cake " * 13])

    print(f"""An application commits single rows to two files, for {SECONDS} s at each rate. `maniac run` backs up one
to a folder, and `litestream replicate -exec` the other. The times are in ms for each second.

| commits a second | Maniac, ms | Litestream, ms | ratio |
|---|--:|--:|--:|""")
    bucket = f"file://{os.getcwd()}"
    our_command = [MANIAC, "run", "ours.db", "--remote", f"{bucket}/ours", "--", "sleep", "9999"]
    litestream = os.environ["MANIAC_LITESTREAM"]
    peer_command = [litestream, "replicate", "-exec", "sleep 9999", "theirs.db", f"{bucket}/theirs"]
    with service(*our_command) as our_pid, service(*peer_command) as peer_pid:
        time.sleep(START_SECONDS)
        for rate in 0, 20, 200:
            ours, theirs = cores_during([our_pid, peer_pid], lambda: repeat(rate, insert))
            print(f"| {rate} | {ours * 1e3:.2f} | {theirs * 1e3:.2f} | {ours / theirs:.2f}x |")


def create_shops(db, count):
    for shop in range(count):
        db.executescript(f"""
            CREATE TABLE customers{shop}(id INTEGER PRIMARY KEY, name TEXT, spent INT);
            CREATE TABLE products{shop}(id INTEGER PRIMARY KEY, stock INT);
            CREATE TABLE orders{shop}(id INTEGER PRIMARY KEY, customer INT);
            CREATE TABLE lines{shop}(id INTEGER PRIMARY KEY, order_id INT, product INT);
            WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {CUSTOMERS})
            INSERT INTO customers{shop} SELECT i, hex(randomblob(12)), 0 FROM s;
            INSERT INTO products{shop} SELECT id, 1000000 FROM customers{shop} LIMIT {PRODUCTS};
            INSERT INTO orders{shop} SELECT id, id FROM customers{shop}""")


def sell(db, shops):
    """Commits an order that changes five rows in the four tables of a random shop."""
    shop = random.randrange(shops)
    customer = random.randint(1, CUSTOMERS)
    product = random.randint(1, PRODUCTS)
    db.execute("BEGIN IMMEDIATE")
    order = db.execute(f"INSERT INTO orders{shop}(customer) VALUES (?)", [customer]).lastrowid
    lines = [(order, product)] * 2
    db.executemany(f"INSERT INTO lines{shop}(order_id, product) VALUES (?, ?)", lines)
    db.execute(f"UPDATE customers{shop} SET spent = spent + 1 WHERE id = ?", [customer])
    db.execute(f"UPDATE products{shop} SET stock = stock - 2 WHERE id = ?", [product])
    db.execute("COMMIT")


def attach(options):
    """Starts a mirror in this process, and returns the id of the process."""
    global duck
    sys.path.insert(0, str(PACKAGE))
    import duckdb

    duck = duckdb.connect("mirror.duckdb", config={"allow_unsigned_extensions": "true"})
    duck.execute(f"""SET enable_progress_bar = false;
        LOAD '{TOOLS}/ducklake.duckdb_extension'; LOAD '{DIST}/maniac.duckdb_extension';
        ATTACH 'ducklake:catalog.ducklake' AS lake (DATA_PATH 'files');
        CALL maniac_attach('shop.maniac'{options}); CALL maniac_wait('shop')""")
    return os.getpid()


def count_mirrored_lines():
    return duck.execute("CALL maniac_wait('shop'); SELECT count(*) FROM shop.lines0").fetchone()[0]


def count_lines(db):
    return db.execute("SELECT count(*) FROM lines0").fetchone()[0]


def cores_of_attached_mirror(tables, options=""):
    shops = tables // TABLES_OF_A_SHOP
    spawn = multiprocessing.get_context("spawn")
    with (
        contextlib.closing(open_store()) as db,
        concurrent.futures.ProcessPoolExecutor(1, spawn) as analyst,
    ):
        db.executescript("PRAGMA synchronous = OFF; PRAGMA busy_timeout = 30000")
        create_shops(db, shops)
        pid = analyst.submit(attach, options).result()
        [cores] = cores_during([pid], lambda: repeat(SHOP_RATE, lambda: sell(db, shops)))
        assert analyst.submit(count_mirrored_lines).result() == count_lines(db)
    return cores


def cores_of_tiers(tables):
    return cores_of_attached_mirror(tables, ", lake := 'lake', tiered := true")


def cores_of_served_mirror(tables):
    shops = tables // TABLES_OF_A_SHOP
    settings = "[[database]]\nfile = 'app.db'\n[[mirror]]\nfile = 'app.db'\n"
    pathlib.Path("maniac.toml").write_text(settings)
    with contextlib.closing(plain_file("app.db")) as db:
        create_shops(db, shops)
        with service(MANIAC, "serve", "maniac.toml") as pid:
            time.sleep(START_SECONDS)
            [cores] = cores_during([pid], lambda: repeat(SHOP_RATE, lambda: sell(db, shops)))
            query = [MANIAC, "query", "app.db", "SELECT count(*) FROM lines0", "--mirror", "app"]
            assert int(subprocess.check_output(query).split()[-1]) == count_lines(db)
    return cores


def report_mirrors():
    print(f"""
A shop commits {SHOP_RATE} transactions a second, each of which changes four of the tables. Nobody queries
the mirror. A served mirror follows a plain file, and its figure includes the capture.

| mirror | busy tables | cores |
|---|--:|--:|""")
    for name, measure, tables in [
        ("native tables", cores_of_attached_mirror, 4),
        ("native tables", cores_of_attached_mirror, 60),
        ("tiers", cores_of_tiers, 4),
        ("served", cores_of_served_mirror, 4),
    ]:
        with tempfile.TemporaryDirectory(dir=".") as directory, contextlib.chdir(directory):
            print(f"| {name} | {tables} | {measure(tables):.3f} |", flush=True)


if __name__ == "__main__":
    os.chdir(sys.argv[2])
    print("## The cost of leaving it running\n")
    report_backups()
    report_mirrors()
