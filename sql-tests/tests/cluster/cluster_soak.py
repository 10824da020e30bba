"""The example cluster under Django and Gunicorn, with TLS, delay, a lake, and one fault at a time.

MANIAC_MINUTES sets the length.
"""

import atexit
import collections
import contextlib
import http.client
import itertools
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.request

from cases import case, run_case
from example_cluster import NAMES, Cluster, commit, query, store
from harness import DIST, ROOT, maniac
from polling import eventually
from wide_network import MEMBERS, Network


class Shop:
    """Two workers on each member, and customers who look for each order on another member."""

    def __init__(self, network):
        self.network = network
        self.servers = {}
        self.keys = itertools.count()
        self.closed = threading.Event()
        self.acknowledged = set()
        self.reads = collections.Counter()

        shutil.copytree(ROOT / "clients/python/sqlite_maniac", "sqlite_maniac")
        os.symlink(DIST, "sqlite_maniac/lib")
        atexit.register(self.kill_all)

    def start(self, name):
        command = [
            *self.network.prefix(name),
            sys.executable,
            "-m",
            "gunicorn",
            "-w2",
            "-b:8000",
            f"--log-file={name}-web.log",
            "cluster_shop",
        ]
        environment = {
            **os.environ,
            "STORE": store(name),
            "PYTHONPATH": f"{ROOT}/.venv/hosts/orms:{ROOT}/sql-tests/tests/cluster",
            "MANIAC_LOG": "off",
        }
        self.servers[name] = subprocess.Popen(command, env=environment, start_new_session=True)

    def kill(self, name):
        os.killpg(self.servers[name].pid, signal.SIGKILL)
        self.servers.pop(name).wait()

    def kill_all(self):
        for name in list(self.servers):
            self.kill(name)

    def request(self, name, method, key):
        """Returns the body of a member's response, or None if the request fails."""
        with contextlib.suppress(OSError, http.client.HTTPException):
            request = urllib.request.Request(
                f"http://{self.network.host(name)}:8000/{key}", method=method
            )
            return (
                urllib.request.build_opener(urllib.request.ProxyHandler({}))
                .open(request, timeout=40)
                .read()
            )

    def place(self, name):
        """Places an order, looks for it on another member, and returns whether it was placed."""
        key = next(self.keys)
        if self.request(name, "PUT", key) != b"placed":
            return False

        self.acknowledged.add(key)
        other_member = random.choice(NAMES.replace(name, ""))
        response = self.request(other_member, "GET", key)
        self.reads[response] += 1
        return True

    def customer(self, name):
        while not self.closed.wait(0.5):
            self.place(name)


@case(torture="it takes several minutes; `make torture` runs it")
def the_pipeline_survives_faults_without_a_person_in_a_network():
    """Under random faults, every acknowledged order is on every member and in the lake."""
    rng = random.Random(os.environ.get("MANIAC_SEED", "1"))
    network = Network()
    faults = collections.Counter()
    network.round_trip.value = 0.08
    cluster = Cluster(network).start(["lake", *NAMES]).await_health()
    shop = Shop(network)
    commit("a", "CREATE TABLE IF NOT EXISTS orders(id INTEGER PRIMARY KEY, serial INTEGER)")
    commit("a", "CREATE TABLE IF NOT EXISTS stock AS SELECT CAST(0 AS INTEGER) AS sold")
    for name in NAMES:
        shop.start(name)
    customers = [
        threading.Thread(target=shop.customer, args=[name], daemon=True) for name in 2 * NAMES
    ]
    for customer in customers:
        customer.start()

    def restart(name):
        cluster.stop(name)
        cluster.start(name)

    def kill(name):
        cluster.kill(name)
        time.sleep(rng.uniform(0, 8))
        cluster.start(name)

    def wipe(name):
        shop.kill(name)
        cluster.wipe(name)
        shop.start(name)
        cluster.start(name)

    def partition(name):
        network.isolated.value = MEMBERS[name]
        time.sleep(rng.uniform(1, 15))
        network.isolated.value = 0

    def renew(_):
        cluster.renew()

    # After each fault, the cluster heals by itself, and every member takes orders.
    deadline = time.monotonic() + 60 * float(os.environ.get("MANIAC_MINUTES", 60))
    while time.monotonic() < deadline:
        for fault in rng.sample([restart, kill, wipe, partition, renew], 5):
            victim = rng.choice([cluster.leader(), *NAMES])
            print(f"{fault.__name__} {victim} after {len(shop.acknowledged)} orders", flush=True)
            fault(victim)
            cluster.await_health()
            faults[fault.__name__] += 1
            for name in NAMES:
                eventually(lambda: shop.place(name), interval=0.5)
            time.sleep(rng.uniform(0, 10))
    shop.closed.set()
    for customer in customers:
        customer.join()

    # The members agree, no order is lost, and no customer has missed an order.
    everything = "SELECT id, serial, sold FROM orders, stock ORDER BY serial"
    rows, *others = [query(name, everything, "&maniac_read=linearizable") for name in NAMES]
    assert others == [rows, rows]
    assert shop.acknowledged <= {row[0] for row in rows}
    assert [row[1:] for row in rows] == [(serial, len(rows)) for serial in range(len(rows))]
    assert shop.reads[b"1"], shop.reads
    assert not shop.reads[b"0"], shop.reads
    cluster.compare_lake(everything)
    for name in NAMES:
        maniac("fsck", store(name))
    print(
        f"{dict(faults)}: {len(shop.acknowledged)} of {next(shop.keys)} orders acknowledged, {len(rows)} stored, {shop.reads[b'1']} read elsewhere"
    )


if __name__ == "__main__":
    run_case(globals())
