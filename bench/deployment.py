"""Measures the deployment of docs/guides/scale.md at several sizes, and prints Markdown.

Usage: deployment.py EXTENSION DIRECTORY

Three nodes, PostgreSQL, an S3 server, a served mirror, readers and Trino all run on this machine.
MANIAC_MINIO names the S3 server.
"""

import collections
import concurrent.futures
import contextlib
import functools
import os
import pathlib
import re
import statistics
import subprocess
import sys
import threading
import time
import urllib.request

import pipeline
from ageing import SCHEMA
from analytics import CUSTOMERS, FACTS, ROOT

sys.path.insert(0, str(ROOT / "tools"))
import example_cluster
from lake_catalog import TOOLS, DuckDB, Postgres, SqlError
from polling import eventually
from running_costs import processor_seconds, service
from trino_cluster import TrinoCluster

#: A lake in object storage gets a batch every minute, so each size is measured over two batches.
SECONDS = 120 // pipeline.SCALE
SECONDS_BETWEEN_QUERIES = 10
KEY = "maniac"
SECRET = "maniac-secret"
S3_PORT = example_cluster.reserve_port()
ICEBERG_PORT = example_cluster.reserve_port()
CREATE_SECRET = (
    f"CREATE SECRET (TYPE s3, KEY_ID '{KEY}', SECRET '{SECRET}', "
    f"ENDPOINT '127.0.0.1:{S3_PORT}', URL_STYLE 'path', USE_SSL false)"
)
TRINO_PROPERTIES = {
    "hive.s3.endpoint": f"http://127.0.0.1:{S3_PORT}",
    "hive.s3.path-style-access": "true",
    "hive.s3.aws-access-key": KEY,
    "hive.s3.aws-secret-key": SECRET,
}
#: Each reader aggregates the customers, and asks for the time of the newest order.
REPORT = """SELECT sum(spent), (SELECT max(clock) FROM {0}.shop.orders)
    FROM (SELECT sum(spent) AS spent FROM {0}.shop.customers GROUP BY region)"""

#: The seconds that a query has taken, and the age in seconds of the newest order in its answer.
Answer = collections.namedtuple("Answer", "seconds age")


class Deployment(example_cluster.Cluster):
    """The example cluster, with the default election timeout and with its lake in a bucket."""

    has_iceberg = False

    def configuration(self, name):
        text = re.sub("election_timeout = .*", "", super().configuration(name))
        if name != "lake":
            return text
        text = re.sub("data_path = .*", 'data_path = "s3://lake/shop/"', text)
        text += f'setup = ["{CREATE_SECRET}"]\n'
        if self.has_iceberg:
            text += "options = { iceberg = true }\n"
            text += f"iceberg_catalog = {{ port = {ICEBERG_PORT} }}\n"
        return text


def start_minio():
    os.makedirs("s3/lake")
    os.environ.update(
        MINIO_ROOT_USER=KEY,
        MINIO_ROOT_PASSWORD=SECRET,
        MINIO_BROWSER="off",
        MINIO_UPDATE="off",
        MINIO_PROMETHEUS_AUTH_TYPE="public",
    )
    address = f"127.0.0.1:{S3_PORT}"
    return service(
        os.environ["MANIAC_MINIO"], "server", "s3", "--certs-dir=certs", "--address", address
    )


def count_requests():
    """Returns the number of requests to S3 so far: those that read an object, and all others."""
    url = f"http://127.0.0.1:{S3_PORT}/minio/metrics/v3/api/requests"
    with urllib.request.urlopen(url) as response:
        metrics = response.read().decode()
    counts = collections.Counter()
    for name, count in re.findall(
        r'^minio_api_requests_total\{name="(\w+)".* (\S+)$', metrics, re.M
    ):
        counts["reads" if name in ("GetObject", "HeadObject") else "others"] += float(count)
    return counts


def megabytes(pid):
    """Returns the anonymous memory of a process and its descendants."""
    process = pathlib.Path(f"/proc/{pid}")
    total = int((process / "status").read_text().partition("RssAnon:")[2].split()[0]) * 1024 / 1e6
    for children in process.glob("task/*/children"):
        with contextlib.suppress(OSError):
            total += sum(megabytes(int(child)) for child in children.read_text().split())
    return total


def server_seconds(pid):
    """Returns the processor time of a server, including that of its children that have ended."""
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().split()
    ended = (int(fields[15]) + int(fields[16])) / os.sysconf("SC_CLK_TCK")
    return processor_seconds(pid) + ended


def open_reader(catalog):
    """Returns a DuckDB that has no extension of Maniac, and reads the lake."""
    setup = f"LOAD '{TOOLS}/httpfs.duckdb_extension'; {CREATE_SECRET}"
    return DuckDB(catalog, "READ_ONLY", maniac=False, setup=setup)


def keep_asking(ask, delay, is_finished):
    """Runs the report at intervals, and returns the answers."""
    answers = []
    while not is_finished.wait(delay):
        asked = time.time()
        [(_, newest)] = ask()
        seconds = time.time() - asked
        answers.append(Answer(seconds, asked - newest))
        delay = max(0, SECONDS_BETWEEN_QUERIES - seconds)
    return answers


def open_writer():
    pipeline.db = example_cluster.open_node("a")
    pipeline.db.execute("PRAGMA busy_timeout = 30000")


def measure(name, rate, readers, cluster, postgres, shop):
    """Returns a row of each table for one size. `readers` are functions that run the report."""
    pids = {
        "leader": cluster.processes["a"].pid,
        "follower": cluster.processes["b"].pid,
        "mirror": cluster.processes["lake"].pid,
        "catalog": int(pathlib.Path(postgres.home, "data/postmaster.pid").read_text().split()[0]),
    }
    assert cluster.leader() == "a", "the leader has changed"
    is_finished = threading.Event()
    with concurrent.futures.ThreadPoolExecutor(max(1, len(readers))) as pool:
        asking = [
            pool.submit(
                keep_asking, ask, number * SECONDS_BETWEEN_QUERIES / len(readers), is_finished
            )
            for number, ask in enumerate(readers)
        ]
        seconds_before = {part: server_seconds(pid) for part, pid in pids.items()}
        requests_before = count_requests()
        try:
            reached = shop.submit(pipeline.sell, rate, SECONDS, CUSTOMERS, time.time()).result()
        finally:
            is_finished.set()
        requests = count_requests() - requests_before
        cores = {
            part: (server_seconds(pid) - seconds_before[part]) / SECONDS
            for part, pid in pids.items()
        }
        answers = [answer for reader in asking for answer in reader.result()]

    size = f"| {name} | {reached:.0f} |"
    costs = [f"{used:.3f}" for used in cores.values()]
    costs += [f"{megabytes(pids[part]):.0f}" for part in ("leader", "follower", "mirror")]
    usage = [f"{requests[kind] * 3600 / SECONDS:,.0f}" for kind in ("reads", "others")]
    usage.append(postgres.sql("SELECT count(*) - 1 FROM pg_stat_activity WHERE datname = 'lake'"))
    if answers:
        usage.append(f"{statistics.median(answer.seconds for answer in answers) * 1e3:,.0f}")
        usage.append(f"{statistics.median(answer.age for answer in answers):.0f}")
        usage.append(f"{max(answer.age for answer in answers):.0f}")
    else:
        usage += [""] * 3
    return f"{size} {' | '.join(costs)} |", f"{size} {' | '.join(usage)} |"


def measure_sizes(stack):
    """Yields the rows of each size. Finally, DuckDB and Trino must both agree with SQLite."""
    shop = stack.enter_context(pipeline.new_process())
    # The process starts now, so that it inherits no pipe of a later one.
    shop.submit(os.getpid).result()
    stack.enter_context(start_minio())
    postgres = Postgres()
    cluster = Deployment()
    cluster.catalog = postgres.catalog
    seed = [example_cluster.MANIAC, "sql", example_cluster.store("a"), "--create", SCHEMA]
    subprocess.run(seed, check=True)
    cluster.start().await_health().start(["lake"])
    shop.submit(open_writer).result()

    def await_lake(ask):
        [(expected, _)] = shop.submit(pipeline.query, REPORT.replace("{0}.shop.", "")).result()
        eventually(lambda: int(ask()[0][0]) == expected, 300, interval=2, retried=SqlError)

    def ask_duckdb():
        reader = open_reader(postgres.catalog)
        try:
            return reader(REPORT.format("lake"))
        finally:
            reader.kill()

    def size(name, rate, readers=()):
        return measure(name, rate, readers, cluster, postgres, shop)

    eventually(lambda: os.path.exists("s3/lake/shop"), 300)
    await_lake(ask_duckdb)
    yield size("no readers", 20)
    yield size("no readers", 200)

    for count in 4, 16:
        readers = [open_reader(postgres.catalog) for _ in range(count)]
        reports = [functools.partial(reader, REPORT.format("lake")) for reader in readers]
        yield size(f"{count} DuckDB readers", 200, reports)
        for reader in readers:
            reader.kill()

    cluster.stop(["lake"])
    cluster.has_iceberg = True
    cluster.start(["lake"])
    catalog_url = f"http://127.0.0.1:{ICEBERG_PORT}"
    trino = stack.enter_context(
        TrinoCluster(pathlib.Path("trino"), catalog_url, 2, TRINO_PROPERTIES)
    )
    ask_trino = functools.partial(trino.query, REPORT.format("ice"))
    await_lake(ask_trino)
    # The pause of the shop would otherwise count as the age of the first answers.
    shop.submit(pipeline.sell, 200, SECONDS, CUSTOMERS).result()
    yield size("Iceberg and Trino", 200, [ask_trino])

    await_lake(ask_duckdb)
    await_lake(ask_trino)


def main():
    os.chdir(sys.argv[2])
    with contextlib.ExitStack() as stack:
        costs, usage = zip(*measure_sizes(stack))

    print(f"""## A deployment of several parts

A shop with {FACTS:,} facts and {CUSTOMERS:,} customers writes on the leader of three nodes, which use TLS.
Each transaction inserts four rows and updates two, and the rate is in transactions a second. A served
mirror fills a lake with its catalog in PostgreSQL and its files in MinIO. Each size runs for {SECONDS} s. All
parts share one machine and its loopback interface. Memory is anonymous memory at the end of the run.

| size | rate | leader, cores | follower, cores | mirror, cores | PostgreSQL, cores | leader, MB | follower, MB | mirror, MB |
|---|--:|--:|--:|--:|--:|--:|--:|--:|""")
    print(*costs, sep="\n")
    print(f"""
Each reader aggregates the customers every {SECONDS_BETWEEN_QUERIES} s. Trino is one reader, with a coordinator and two
workers. The age of an answer is that of its newest order. The requests to S3 are extrapolated to an hour.

| size | rate | S3 reads an hour | other S3 requests an hour | connections to PostgreSQL | query, ms | median age, s | maximum age, s |
|---|--:|--:|--:|--:|--:|--:|--:|""")
    print(*usage, sep="\n")


if __name__ == "__main__":
    main()
