"""Measures change events: their rate into a file, and their delay to NATS. Prints Markdown.

Usage: events.py EXTENSION DIRECTORY
"""

import contextlib
import json
import os
import pathlib
import random
import socket
import sqlite3
import statistics
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tools"))
from cli import Shell  # noqa: E402

EXTENSION, DIRECTORY = sys.argv[1], pathlib.Path(sys.argv[2])
MANIAC = pathlib.Path(EXTENSION).parent / "bin/maniac"
SCALE = int(os.environ.get("MANIAC_BENCH_SCALE", 1))
ROWS, SINGLES, COMMITS, ROUNDS = 2_000_000 // SCALE, 200_000 // SCALE, 300, 3
TABLE = "CREATE TABLE t(id INTEGER PRIMARY KEY, customer INTEGER, amount REAL, status TEXT, note TEXT)"
INSERT = """WITH RECURSIVE s(i) AS (SELECT ?1 + 1 UNION ALL SELECT i + 1 FROM s WHERE i < ?1 + ?2)
    INSERT INTO t SELECT i, i % 9973, i % 10000 / 100.0, 'open', hex(randomblob(20)) FROM s"""
UPDATE = "UPDATE t SET status = 'paid' WHERE id > ?1 AND id <= ?1 + ?2"
# The statement, the number of rows, and the rows in a transaction.
WORKLOADS = {
    "inserts, 1,000 a transaction": (INSERT, ROWS, 1000),
    "updates of one column in five, 1,000 a transaction": (UPDATE, ROWS, 1000),
    "inserts, one a transaction": (INSERT, SINGLES, 1),
}


def create(name):
    db = sqlite3.connect(f"file:{DIRECTORY}/{name}.maniac?vfs=maniac", uri=True, isolation_level=None)
    db.execute(TABLE)
    return db


def seconds(*command):
    """Returns the median time of a command whose output goes to a file."""
    times = []
    for _ in range(ROUNDS):
        with open(DIRECTORY / "output", "w") as output:
            start = time.perf_counter()
            subprocess.run(command, stdout=output, check=True)
            times.append(time.perf_counter() - start)
    return statistics.median(times)


def rates(name, statement, rows, size):
    """Returns the changed rows a second: as events, as lines of maniac_changes, and only counted."""
    with contextlib.closing(create(name)) as db:
        db.execute("PRAGMA synchronous = OFF")
        if statement == UPDATE:
            db.execute(INSERT, [0, rows])
        [(after,)] = db.execute("SELECT maniac_head()").fetchall()
        for start in range(0, rows, size):
            db.execute(statement, [start, size])
    path = f"{DIRECTORY}/{name}.maniac"
    shell = ["sqlite3", ":memory:", f".load {EXTENSION}", f".open file:{path}?vfs=maniac"]
    return [
        rows / seconds(MANIAC, "publish", path, "-", "--once", "--after", str(after)),
        rows / seconds(*shell, f"SELECT * FROM maniac_changes({after})"),
        rows / seconds(*shell, f"SELECT count(*) FROM maniac_changes({after})"),
    ]


def delays(db, wait):
    """Returns the median and the 99th percentile in milliseconds from a commit until `wait` ends."""
    found = []
    for n in range(1, COMMITS + 1):
        time.sleep(random.uniform(0, 0.01))
        db.execute(INSERT, [n - 1, 1])
        start = time.perf_counter()
        wait(n)
        found.append((time.perf_counter() - start) * 1e3)
    return statistics.median(found), statistics.quantiles(found, n=100)[-1]


def mirror_delays():
    db = create("mirrored")
    duckdb = Shell(ROOT / ".venv/tools/duckdb", "-batch", "-unsigned", "-list", "-noheader", cwd=DIRECTORY)
    duckdb.run(f"LOAD '{EXTENSION}.duckdb_extension'; CALL maniac_attach('mirrored.maniac', mode := 'streaming');")

    def wait(n):
        while duckdb.run("SELECT count(*) FROM mirrored.t;") != str(n):
            pass

    with contextlib.closing(duckdb):
        return delays(db, wait)


@contextlib.contextmanager
def running(command, ready):
    """Runs a command from when it has logged a text."""
    path = os.environ["PATH"] + ":/usr/sbin"
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=os.environ | {"PATH": path}) as process:
        try:
            assert any(ready in line for line in process.stderr), command
            yield
        finally:
            process.kill()


def nats_delays():
    """A JetStream consumer receives each event after the server has stored it."""
    db = create("published")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server = ["nats-server", "-js", "-sd", DIRECTORY / "nats", "-a", "127.0.0.1", "-p", str(port)]
    publisher = [MANIAC, "publish", DIRECTORY / "published.maniac", f"nats://127.0.0.1:{port}"]
    with running(server, "Server is ready"), running(publisher, "publishing"):
        connection = socket.create_connection(("127.0.0.1", port), timeout=60)
        config = {"deliver_subject": "events", "ack_policy": "none", "filter_subject": "published.main.t"}
        request = json.dumps({"stream_name": "published", "config": config})
        commands = ['CONNECT {"verbose": false, "headers": true}', "SUB events 1"]
        commands += [f"PUB $JS.API.CONSUMER.CREATE.published reply {len(request)}", request, ""]
        connection.sendall("\r\n".join(commands).encode())
        lines = connection.makefile("rb")
        return delays(db, lambda n: next(line for line in lines if b'"after":{"id":%d,' % n in line))


loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(EXTENSION)

print("# Change events\n")
print("Changed rows a second. `maniac publish` and the `sqlite3` shell each write to a file. An event has")
print("whole rows, and each transaction adds two events for its boundaries.\n")
print("| workload | events | `maniac_changes` to a file | ratio | `maniac_changes`, only counted | ratio |")
print("|---|--:|--:|--:|--:|--:|")
for number, (label, workload) in enumerate(WORKLOADS.items()):
    events, written, counted = rates(f"rate{number}", *workload)
    print(f"| {label} | {events:,.0f} | {written:,.0f} | {events / written:.2f}x | {counted:,.0f} | {events / counted:.2f}x |")

mirror, nats = mirror_delays(), nats_delays()
print("\nMilliseconds from a commit until a consumer has its row.\n")
print("| | a JetStream consumer | a query of a streaming mirror | ratio |")
print("|---|--:|--:|--:|")
for label, ours, control in zip(["p50", "p99"], nats, mirror):
    print(f"| {label} | {ours:.2f} | {control:.2f} | {ours / control:.2f}x |")
