"""Measures the takeover by a standby, a standby's lag, and what two standbys cost the writer.

The mirror has tiers and default settings. It prints Markdown.

Usage: replicas.py EXTENSION DIRECTORY
"""

import os
import pathlib
import statistics
import sys
import threading
import time
from collections.abc import Callable

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/support"))

from lake_catalog import DuckDB, Postgres, open_store
from polling import eventually

SECONDS = 60 / int(os.environ.get("MANIAC_BENCH_SCALE", 1))
RATE = 100
TAKEOVERS = 3
SCHEMA = """
    CREATE TABLE orders(id INTEGER PRIMARY KEY, created_ms INTEGER, amount INTEGER);
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100000)
    INSERT INTO orders SELECT i, 0, i FROM n;
    CREATE TABLE clock(id INTEGER PRIMARY KEY, ms INTEGER);
    INSERT INTO clock VALUES (1, 0)"""


def write_steadily() -> None:
    app = open_store()
    due = time.monotonic()
    while True:
        now = int(time.time() * 1000)
        app.executescript(f"""BEGIN; INSERT INTO orders(created_ms, amount) VALUES ({now}, 1);
            UPDATE orders SET amount = amount + 1 WHERE id = {now % 100_000};
            UPDATE clock SET ms = {now}; COMMIT""")
        due += 1 / RATE
        time.sleep(max(0, due - time.monotonic()))


def start(server: Postgres) -> DuckDB:
    replica = DuckDB(server.catalog)
    replica("CALL maniac_attach('shop.maniac', lake := 'lake', tiered := true)")
    return replica


def role(replica: DuckDB) -> str:
    return str(replica("SELECT role FROM maniac_status(mirror := 'shop')")[0][0])


def cpu_seconds(replica: DuckDB) -> float:
    fields = (
        pathlib.Path(f"/proc/{replica.process.pid}/stat").read_text().rpartition(")")[2].split()
    )
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def cores(writer: DuckDB) -> float:
    """Returns the cores that the writer keeps busy without any query."""
    before = cpu_seconds(writer)
    time.sleep(SECONDS)
    return (cpu_seconds(writer) - before) / SECONDS


def median_ages(replicas: list[DuckDB]) -> list[float]:
    """Returns for each replica the median milliseconds from a commit to the answer that has it."""
    ages: list[list[float]] = [[] for _ in replicas]
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        for replica, own in zip(replicas, ages, strict=True):
            ((committed_ms,),) = replica("SELECT ms FROM shop.clock")
            own.append(time.time() * 1000 - committed_ms)
            time.sleep(0.137)
    return [statistics.median(own) for own in ages]


def takeover_seconds(
    server: Postgres, replicas: list[DuckDB], end: Callable[[DuckDB], None]
) -> float:
    """Ends the writer, and replaces it with a standby once another replica has its role."""
    (writer,) = (replica for replica in replicas if role(replica) == "writer")
    replicas.remove(writer)
    began = time.monotonic()
    end(writer)
    eventually(lambda: "writer" in map(role, replicas), interval=0.1)
    seconds = time.monotonic() - began
    replicas.append(start(server))
    return seconds


def main() -> None:
    os.chdir(sys.argv[2])
    open_store().executescript(SCHEMA)
    server = Postgres()
    threading.Thread(target=write_steadily, daemon=True).start()

    writer = start(server)
    alone = cores(writer)
    replicas = [writer, start(server), start(server)]
    beside_standbys = cores(writer)
    writer_age, *standby_ages = median_ages(replicas)
    standby_age = max(standby_ages)
    stops = [takeover_seconds(server, replicas, DuckDB.exit) for _ in range(TAKEOVERS)]
    kills = [takeover_seconds(server, replicas, DuckDB.kill) for _ in range(TAKEOVERS)]

    print(f"""## Replicas

Three replicas of a tiered mirror share a lake in PostgreSQL and one machine, at {RATE} transactions
a second. A takeover's time is the longest of {TAKEOVERS}.

| figure | measured | goal |
|---|--:|--:|
| until another replica writes, after a stop | {max(stops):.1f} s | 5 s |
| the same, after a kill | {max(kills):.1f} s | 30 s |
| the median age of a standby's answer ({standby_age:.0f} ms), against the writer's \
({writer_age:.0f} ms) | {standby_age / writer_age:.2f}x | 1.2x |
| the writer's cores beside two standbys ({beside_standbys:.2f}), against those alone \
({alone:.2f}) | {beside_standbys / alone:.2f}x | 1x |""")


if __name__ == "__main__":
    main()
