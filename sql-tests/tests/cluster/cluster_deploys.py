"""Deploys a Django site ten times. Arguments: the SQLite extension, and the name of a case.

Each machine starts its application and its node together, and migrates at its start. Both cases
print their errors, so that the cluster can be compared with one plain file.
"""

import collections
import contextlib
import json
import os
import pathlib
import random
import signal
import subprocess
import sys
import threading
import urllib.error
import urllib.request

from cases import case, run_case
from example_cluster import NAMES, Cluster, query, reserve_port, store
from harness import ROOT, connect, maniac
from polling import eventually

DEPLOYS = 10
WORKERS = 2
SCHEMA = """
    CREATE TABLE prices(price); INSERT INTO prices VALUES (0);
    CREATE TABLE orders(id INTEGER PRIMARY KEY, price, shipments DEFAULT 0);
    CREATE TABLE jobs(id)"""
#: The index is deferred SQL, after which Django records a migration outside its transaction.
MIGRATION = """
import time
from django.db import migrations, models

class Migration(migrations.Migration):
    atomic = {is_atomic}
    dependencies = {dependencies}
    operations = [
        migrations.RunSQL("UPDATE prices SET price = price + 1"),
        migrations.RunPython(lambda *_: time.sleep(0.3)),
        migrations.RunPython(lambda _, editor: editor.deferred_sql.append("CREATE INDEX IF NOT EXISTS i ON jobs(id)")),
    ]
"""


class Site:
    """A Django site on three machines, which share a cluster or, without one, a plain file."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.ports = {name: [reserve_port() for _ in range(WORKERS)] for name in NAMES}
        self.applications = {}
        #: The machines to which the load balancer sends requests. A request holds the lock.
        self.serving = set()
        self.balancer = threading.Lock()
        self.orders = []
        self.errors = collections.Counter()
        self.levels = set()
        os.makedirs("shop/migrations")
        pathlib.Path("shop/migrations/__init__.py").touch()
        pathlib.Path("events.log").touch()

    def request(self, port, path):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}") as response:
            return json.load(response)

    def start(self, names):
        """Starts these machines, and gives each to the load balancer once its workers answer."""
        for name in names:
            database = store(name) if self.cluster else "plain.db"
            program = ROOT / "sql-tests/support/deployed_site.py"
            self.applications[name] = subprocess.Popen(
                [sys.executable, program, sys.argv[1], database, *map(str, self.ports[name])],
                env=os.environ | {"PYTHONPATH": str(ROOT / ".venv/hosts/orms")},
                start_new_session=True,
            )
            if self.cluster:
                self.cluster.start(name)
        for name in names:
            for port in self.ports[name]:
                eventually(lambda port=port: self.request(port, "order/0"), 120, 0.1, OSError)
            with self.balancer:
                self.serving.add(name)

    def stop_applications(self, names):
        with self.balancer:
            self.serving -= set(names)
        for name in names:
            os.killpg(self.applications[name].pid, signal.SIGKILL)
            self.applications.pop(name).wait()

    def shop(self, is_done):
        """Places an order on one machine, and at once looks at it on another."""
        while not is_done.wait(0.05):
            with self.balancer:
                if len(self.serving) < 2:
                    continue
                first, second = (
                    random.choice(self.ports[name])
                    for name in random.sample(sorted(self.serving), 2)
                )
                try:
                    self.orders.append(self.request(first, "order")["order"])
                    shown = self.request(second, f"order/{self.orders[-1]}")
                    self.errors["an order is missing"] += 0 if shown["exists"] else 1
                    self.levels.add(shown["level"])
                except urllib.error.HTTPError as error:
                    self.errors[f"status {error.code}"] += 1

    def deploy(self, number):
        """Restarts the machines one by one, or all at once, so that their migrations overlap."""
        dependencies = [("shop", f"m{number - 1}")] if number else []
        text = MIGRATION.format(is_atomic=number % 3 != 1, dependencies=dependencies)
        pathlib.Path(f"shop/migrations/m{number}.py").write_text(text)
        groups = [NAMES] if number % 2 == 0 else NAMES
        for names in groups:
            if number:
                self.stop_applications(names)
            if self.cluster:
                self.cluster.stop(names)
            self.start(names)

        placed = len(self.orders)
        eventually(lambda: len(self.orders) > placed + 5)

    def run(self, read):
        """Deploys while a customer shops, checks the orders, and returns the migration count."""
        is_done = threading.Event()
        customer = threading.Thread(target=self.shop, args=[is_done], daemon=True)
        customer.start()
        try:
            for number in range(DEPLOYS):
                self.deploy(number)
            is_done.set()
            customer.join()
            eventually(lambda: read("SELECT * FROM jobs") == [])
        finally:
            self.stop_applications(list(self.applications))

        self.errors.update(pathlib.Path("events.log").read_text().splitlines())
        [(migrations,)] = read("SELECT price FROM prices")
        print(
            f"{len(self.orders)} orders; {migrations} migrations of {DEPLOYS}; errors: {dict(+self.errors)}"
        )
        shipped = read("SELECT id FROM orders WHERE shipments = 1")
        assert set(self.orders) <= {order for (order,) in shipped}
        assert not self.errors["an order is missing"]
        return migrations


@case
def each_migration_runs_once_and_each_request_sees_the_last_one():
    """On a cluster, each migration runs once, even if several machines start it together."""
    cluster = Cluster()
    maniac("sql", store("a"), "--create", SCHEMA)
    site = Site(cluster.start().await_health())

    migrations = site.run(lambda sql: query("a", sql, "&maniac_read=linearizable"))

    assert migrations == DEPLOYS
    assert any("Another command" in error for error in site.errors), "no migrations have overlapped"
    assert site.levels == {"bounded"}, "a request catches up only once"
    assert query("a", "SELECT name FROM maniac_branches") == [("main",)]


@case(torture="it is a control without a cluster")
def one_plain_file():
    """On a plain SQLite file, each migration runs at least once."""
    with contextlib.closing(connect("plain.db")) as db:
        db.executescript(f"PRAGMA journal_mode = WAL; {SCHEMA}")

        migrations = Site(None).run(lambda sql: db.execute(sql).fetchall())

        assert migrations >= DEPLOYS


run_case(globals())
