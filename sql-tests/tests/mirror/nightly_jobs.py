"""A series of short jobs ends with the same tables as a service that gets the same commits.

The case names the mirror's kind. With MANIAC_NIGHTS, libfaketime moves the clock by a day for each
of that many nights. Without it, a few nights last a second each, and the retention is as short.
"""

import json
import os
import pathlib
import random
import subprocess
import sys
import time

from cases import case, run_case
from fake_clock import fake_clock_of_children, set_clock
from harness import DIST, ROOT, connect
from hosts import TOOLS
from shells import duckdb

SEED = int(os.environ.get("MANIAC_SEED", 1))
HAS_FAKE_CLOCK = "MANIAC_NIGHTS" in os.environ
NIGHTS = int(os.environ.get("MANIAC_NIGHTS", 4))
DAY = 24 * 60 * 60
RETENTION = 7 * DAY if HAS_FAKE_CLOCK else 2
DUCKLAKE = f"LOAD '{TOOLS}/ducklake.duckdb_extension'"
OPTIONS = {
    "file": "",
    "lake": ", lake := 'lake', iceberg := true",
    "tiers": ", lake := 'lake', iceberg := true, tiered := true",
}
CONFIG = """
[views.totals]
query = "SELECT customer, sum(amount) AS total FROM orders GROUP BY customer"
[views.largest]
query = "SELECT max(amount) AS amount FROM orders"
deferred = true
[views.doubled]
query = "SELECT 2 * amount AS amount FROM largest"
deferred = true
refresh = "1 hour"
"""
#: For each table and view, the query that gives its rows in SQLite.
EXPECTED = {
    "orders": "SELECT * FROM orders",
    "totals": "SELECT customer, sum(amount) FROM orders GROUP BY customer",
    "largest": "SELECT max(amount) FROM orders",
    "doubled": "SELECT 2 * max(amount) FROM orders",
}
READ_WITH_PYICEBERG = """
import sys
from pyiceberg.table import StaticTable
for row in StaticTable.from_metadata(sys.argv[1]).scan().to_arrow().to_pylist():
    print(*row.values(), sep="|")
"""


class Site:
    """A directory with an application's file, a DuckDB file, and perhaps a lake."""

    def __init__(self, name, kind):
        self.folder = pathlib.Path(name).absolute()
        self.folder.mkdir()
        (self.folder / "mirror.toml").write_text(CONFIG)
        self.app = connect(self.folder / "app.db")
        self.app.executescript("""PRAGMA journal_mode = WAL;
            CREATE TABLE orders(id INTEGER PRIMARY KEY, customer INTEGER, amount INTEGER);
            INSERT INTO orders VALUES (0, 0, 0)""")

        self.has_lake = kind != "file"
        self.schema = "lake.app" if kind == "lake" else "reports.app"
        options = OPTIONS[kind]
        if self.has_lake and not HAS_FAKE_CLOCK:
            options += (
                f", maintenance_interval := '1 second', snapshot_retention := '{RETENTION} seconds'"
            )
        self.attach = f"CALL maniac_attach('{self.folder}/app.db', config := '{self.folder}/mirror.toml'{options})"

    def attach_lake(self, options=""):
        if not self.has_lake:
            return "SELECT 1"
        return f"{DUCKLAKE}; ATTACH 'ducklake:{self.folder}/lake.ducklake' AS lake {options}"

    def run(self, sql, *flags):
        """Runs a DuckDB that exits after `sql`, and returns the lines that it prints."""
        command = [
            TOOLS / "duckdb",
            "-unsigned",
            "-no-init",
            "-bail",
            "-list",
            "-noheader",
        ]
        done = subprocess.run(
            [*command, *flags, self.folder / "reports.duckdb", "-c", sql],
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0 and not done.stderr, (done.returncode, done.stderr)
        return done.stdout.splitlines()

    def run_job(self):
        """Attaches the mirror, and returns each table's rows. The job does not detach."""
        load = f"LOAD '{DIST}/maniac.duckdb_extension'"
        queries = "".join(f"SELECT '@@'; FROM {self.schema}.{name};" for name in EXPECTED)
        lines = self.run(f"{load}; {self.attach_lake()}; {self.attach}; {queries}")
        assert not list(self.folder.glob("*.wal")), "the job has left a log"
        results = "\n".join(lines).split("@@")[1:]
        return dict(zip(EXPECTED, (sorted(rows.split()) for rows in results)))

    def expected(self):
        return {
            name: sorted("|".join(map(str, row)) for row in self.app.execute(query))
            for name, query in EXPECTED.items()
        }

    def lake_value(self, query):
        """Answers a query in a plain DuckDB that only reads."""
        return int(self.run(f"{self.attach_lake('(READ_ONLY)')}; {query}", "-readonly")[-1])

    def published(self, table):
        """Returns the newest Iceberg metadata file of a table, and the version that it shows."""
        files = [
            path
            for path in self.folder.rglob("*.metadata.json")
            if table in str(path.relative_to(self.folder))
        ]
        documents = {path: json.loads(path.read_text()) for path in files}
        newest = max(files, key=lambda path: documents[path]["last-sequence-number"])
        return newest, int(documents[newest]["snapshots"][-1]["summary"]["maniac.version"])

    def published_rows(self, table):
        done = subprocess.run(
            [ROOT / ".venv/bin/python", "-c", READ_WITH_PYICEBERG, self.published(table)[0]],
            env={"PYTHONPATH": ROOT / ".venv/hosts/iceberg"},
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        )
        return sorted(done.stdout.split())


def changes(rng, night):
    """Returns the statements of one day."""
    rows = ", ".join(
        f"({night * 1000 + n}, {rng.randrange(9)}, {rng.randrange(1000)})" for n in range(1, 200)
    )
    return f"""INSERT INTO orders VALUES {rows};
        UPDATE orders SET amount = amount + {night + 1} WHERE id % 7 = {rng.randrange(7)};
        DELETE FROM orders WHERE id % 31 = {rng.randrange(31)}"""


def main(kind):
    if HAS_FAKE_CLOCK:
        fake_clock_of_children()
    rng = random.Random(SEED)
    jobs, service = Site("jobs", kind), Site("service", kind)
    running = duckdb(service.folder / "reports.duckdb")
    running(f"{service.attach_lake()}; {service.attach}")

    for night in range(NIGHTS):
        statements = changes(rng, night)
        jobs.app.executescript(statements)
        service.app.executescript(statements)
        if HAS_FAKE_CLOCK:
            set_clock((night + 1) * DAY)
        else:
            time.sleep(1.1)
        started = time.time() + ((night + 1) * DAY if HAS_FAKE_CLOCK else 0)

        assert jobs.run_job() == jobs.expected(), f"the job of night {night} has other rows"
        # These calls stand for the service's timers, which follow the real clock.
        running("CALL maniac_wait('app'); CALL maniac_view_refresh('app', 'largest')")
        running("CALL maniac_view_refresh('app', 'doubled')")
        if service.has_lake:
            running("CALL maniac_iceberg('app'); CALL maniac_maintain('app')")
        served = {name: sorted(running(f"FROM {service.schema}.{name}")) for name in EXPECTED}
        assert served == jobs.expected(), f"the service has other rows in night {night}"
    running.close()

    if not jobs.has_lake:
        return
    outdated = f"""SELECT count(*) FROM lake.snapshots()
        WHERE author = 'maniac' AND epoch(snapshot_time) < {started - RETENTION - 1}"""
    files = "SELECT count(*) FROM ducklake_list_files('lake', 'orders', schema => 'app')"
    for site in jobs, service:
        assert site.lake_value(outdated) == 0, f"{site.folder.name} has kept old snapshots"
        # A merge waits for eight small files, which the two sites reach in different nights.
        assert site.lake_value(files) <= 8, f"{site.folder.name} has not merged its files"
        version = site.lake_value("SELECT version FROM lake.app._maniac_state")
        assert site.published("orders")[1] == version, f"{site.folder.name} has not published"
        if HAS_FAKE_CLOCK:
            assert {name: site.published_rows(name) for name in EXPECTED} == site.expected()
    if HAS_FAKE_CLOCK:
        stored = [len(list(site.folder.rglob("*.parquet"))) for site in (jobs, service)]
        print(f"Parquet files of the jobs and of the service: {stored}", file=sys.stderr)
        assert stored[0] <= 2 * stored[1]


@case
def smoke_a_few_nights_of_a_file():
    main("file")


@case
def smoke_a_few_nights_of_a_lake():
    main("lake")


@case
def smoke_a_few_nights_of_tiers():
    main("tiers")


@case(MANIAC_NIGHTS="10")
def random_nights_of_a_file():
    main("file")


@case(MANIAC_NIGHTS="10", torture="random, and slow")
def random_nights_of_a_lake():
    main("lake")


@case(MANIAC_NIGHTS="10", torture="random, and slow")
def random_nights_of_tiers():
    main("tiers")


print(f"MANIAC_SEED={SEED}", file=sys.stderr)
run_case(globals())
