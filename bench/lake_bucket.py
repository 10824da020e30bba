"""Measures the requests and the memory of a served mirror whose lake is on S3, and prints Markdown.

Usage: lake_bucket.py EXTENSION DIRECTORY

MANIAC_BASELINE may name the `dist` directory of another build, which mirrors the same store at the
same time.
"""

import atexit
import collections
import logging
import os
import pathlib
import random
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path[:0] = [str(ROOT / "sql-tests/hosts"), str(ROOT / ".venv/hosts/s3")]
from moto.server import create_backend_app  # noqa: E402
from werkzeug.serving import make_server  # noqa: E402

from lake_catalog import DIST, Postgres, eventually, open_store  # noqa: E402

MINUTES = max(3, 45 // int(os.environ.get("MANIAC_BENCH_SCALE", "1")))
BUILDS = {"baseline": os.environ.get("MANIAC_BASELINE"), "this build": DIST}
BUILDS = {name: os.path.abspath(dist) for name, dist in BUILDS.items() if dist}
TABLES, ROWS, RATE = [f"t{n}" for n in range(7)], 5000, 20
# Dollars for a thousand requests to S3 Standard in us-east-1. Deletions are free.
PRICES = {"PUT": 0.005, "LIST": 0.005, "GET": 0.0004}


class Service:
    """`maniac serve` with its own catalog and bucket."""

    def __init__(self, name, dist):
        self.requests, self.megabytes, self.server, s3 = collections.Counter(), [], Postgres(), create_backend_app("s3")

        def count(request, respond):
            method, query = request["REQUEST_METHOD"], request["QUERY_STRING"]
            kind = {"HEAD": "GET", "POST": "DELETE" if "delete" in query else "PUT"}.get(method, method)
            self.requests["LIST" if "list-type" in query else kind] += 1
            return s3(request, respond)

        endpoint = make_server("127.0.0.1", 0, count, threaded=True)
        threading.Thread(target=endpoint.serve_forever, daemon=True).start()
        urllib.request.urlopen(urllib.request.Request(f"http://127.0.0.1:{endpoint.port}/{name}", method="PUT"))
        secret = f"TYPE s3, KEY_ID 'a', SECRET 'b', ENDPOINT '127.0.0.1:{endpoint.port}', URL_STYLE 'path', USE_SSL false"
        pathlib.Path(f"{name}.toml").write_text(f"""[[mirror]]
            name = "{name}"
            store = "shop.maniac"
            lake = "{self.server.catalog}"
            data_path = "s3://{name}/"
            setup = ["LOAD '{ROOT}/.venv/tools/httpfs.duckdb_extension'", "CREATE SECRET ({secret})"]""")
        self.process = subprocess.Popen([f"{dist}/bin/maniac", "serve", f"{name}.toml"], stdout=sys.stderr)
        atexit.register(lambda: (self.process.terminate(), self.process.wait()))
        eventually(lambda: self.server.sql("SELECT 1 FROM ducklake_table WHERE table_name = 't0'"))
        [self.duckdb] = "".join(path.read_text() for path in pathlib.Path(f"/proc/{self.process.pid}/task").glob("*/children")).split()

    def sample(self):
        status = pathlib.Path(f"/proc/{self.duckdb}/status").read_text()
        self.megabytes.append(int(status.split("RssAnon:")[1].split()[0]) / 1e3)

    def figures(self):
        yield "batches", self.server.sql("SELECT count(*) FROM ducklake_snapshot_changes WHERE commit_message LIKE '%: versions %' "
                                         "AND snapshot_id IN (SELECT snapshot_id FROM ducklake_snapshot WHERE snapshot_time > now() - interval '3 minutes')") + " in the last 3 minutes"
        yield f"{', '.join(PRICES)} a minute", ", ".join(f"{self.requests[kind] / MINUTES:,.0f}" for kind in PRICES)
        yield "dollars for 30 days", f"{sum(self.requests[kind] * price for kind, price in PRICES.items()) / MINUTES * 43.2:.2f}"
        yield "MB of memory after each third", ", ".join(f"{self.megabytes[MINUTES * third // 3 - 1]:.0f}" for third in (1, 2, 3))
        yield "MB a minute, by linear regression", f"{statistics.linear_regression(range(MINUTES), self.megabytes).slope:.2f}"


def main():
    os.chdir(tempfile.mkdtemp(dir=sys.argv[2]))
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    app, rng = open_store(), random.Random(1)
    for table in TABLES:
        app.executescript(f"""CREATE TABLE {table}(id INTEGER PRIMARY KEY, n INTEGER, note TEXT);
            WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {ROWS}) INSERT INTO {table} SELECT i, 0, hex(randomblob(50)) FROM s""")
    services = [Service(name.replace(" ", ""), dist) for name, dist in BUILDS.items()]
    for service in services:
        service.requests.clear()
    start = time.monotonic()
    for n in range(1, MINUTES * 60 * RATE + 1):
        time.sleep(max(0, start + n / RATE - time.monotonic()))
        app.execute(f"UPDATE {TABLES[n % len(TABLES)]} SET n = n + 1 WHERE id IN (1, {rng.randint(2, ROWS)})")
        for service in services if n % (60 * RATE) == 0 else []:
            service.sample()
    print(f"""## A lake on S3

`maniac serve` mirrors {RATE} commits a second over {len(TABLES)} tables for {MINUTES} minutes, at default settings.
Each commit updates a hot row and a random one. The catalog is in PostgreSQL, and moto is the bucket.

| measure | {" | ".join(BUILDS)} |
|---|{"---|" * len(BUILDS)}""")
    for row in zip(*[service.figures() for service in services]):
        print(f"| {row[0][0]} | {' | '.join(value for _, value in row)} |")


if __name__ == "__main__":
    main()
