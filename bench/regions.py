"""Measures a cluster with delay between its nodes beside etcd, and prints Markdown.

Usage: regions.py EXTENSION DIRECTORY
"""

import atexit
import concurrent.futures
import http.client
import itertools
import json
import os
import pathlib
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/support"))
from example_cluster import NAMES, Cluster, commit, open_node  # noqa: E402
from polling import eventually  # noqa: E402
from wide_network import Network  # noqa: E402

ROUND_TRIP, SECONDS = 0.08, 15 if os.environ.get("MANIAC_BENCH_SCALE", "1") == "1" else 3
#: The writers on the leader and on each follower.
LOADS = {
    "16 on the leader": (16, 0, 0),
    "1 on a follower": (0, 1, 0),
    "16 on a follower": (0, 16, 0),
    "5 on each node": (5, 5, 5),
    "16 on the leader, and 1 on a follower": (16, 1, 0),
}


class Etcd:
    def __init__(self, network):
        self.network = network
        members = ",".join(f"{name}=http://{network.host(name)}:2380" for name in NAMES)
        for name in NAMES:
            ports = {
                "listen-peer": 2380,
                "initial-advertise-peer": 2380,
                "listen-client": 2379,
                "advertise-client": 2379,
            }
            urls = [
                f"--{option}-urls=http://{network.host(name)}:{port}"
                for option, port in ports.items()
            ]
            command = [
                os.environ.get("MANIAC_ETCD", "etcd"),
                f"--name={name}",
                f"--initial-cluster={members}",
                *urls,
            ]
            atexit.register(
                subprocess.Popen(
                    [*network.prefix(name), *command],
                    stderr=subprocess.DEVNULL,
                    env={"PATH": os.environ["PATH"]},
                ).kill
            )

    def caller(self, name, path="kv/put", body=b'{"key": "aw==", "value": "dg=="}'):
        connection = http.client.HTTPConnection(self.network.host(name), 2379)

        def call():
            connection.request("POST", f"/v3/{path}", body)
            assert "header" in (answer := json.load(connection.getresponse())), answer
            return answer

        return call

    def leader(self):
        status = lambda name: self.caller(name, "maintenance/status", b"{}")()
        leads = lambda name: status(name).get("leader") == status(name)["header"]["member_id"]
        return eventually(lambda: next(filter(leads, NAMES), None), retried=OSError)


def inserter(name):
    db = open_node(name)
    return lambda: db.execute("INSERT INTO t VALUES (1)")


def write_during(work, writer, names):
    """Returns the commits a second, the longest wait of a writer in seconds, and the failed commits."""
    done, failures = threading.Event(), []

    def run(name):
        write, times = writer(name), [time.monotonic()]
        while not done.is_set():
            try:
                write(), times.append(time.monotonic())
            except sqlite3.OperationalError as error:
                failures.append(error)
        return times

    with concurrent.futures.ThreadPoolExecutor(len(names)) as pool:
        start, runs = time.monotonic(), pool.map(run, names)
        try:
            work()
        finally:
            end = time.monotonic()
            done.set()
        commits = [pair for times in runs for pair in itertools.pairwise(times)]
    return (
        sum(at <= end for _, at in commits) / (end - start),
        max(at - before for before, at in commits),
        len(failures),
    )


def compare(load, writers, etcd, etcd_writers):
    """Prints one row. Each writer is the name of its node."""
    rate, wait, failed = write_during(lambda: time.sleep(SECONDS), inserter, writers)
    peer, *_ = write_during(lambda: time.sleep(SECONDS / 3), etcd.caller, etcd_writers)
    print(
        f"| {load} | {rate * ROUND_TRIP:.1f} | {peer * ROUND_TRIP:.1f} | {rate / peer:.2f}x | {wait * 1e3:,.0f} | {failed} |",
        flush=True,
    )


def measure_preferred_leader(cluster, etcd):
    """Restarts the leader as the preferred node. The writers of etcd are on its leader."""
    name = cluster.leader()
    cluster.stop(name)
    cluster.cluster_settings = f'preferred_leader = "{name}"'
    cluster.start(name).leader(name)
    compare("16 on the preferred node, after its restart", 16 * name, etcd, 16 * etcd.leader())
    cluster.stop(name)
    cluster.cluster_settings = ""
    cluster.start(name).await_health()


def main():
    print("## A cluster across regions\n")
    if os.geteuid():
        sys.exit("regions: network namespaces need root")
    os.chdir(tempfile.mkdtemp(dir=sys.argv[2]))
    network = Network()
    network.round_trip.value = ROUND_TRIP
    cluster, etcd = Cluster(network).start().await_health(), Etcd(network)
    commit("a", "CREATE TABLE IF NOT EXISTS t(v)")
    print(f"""Three services have round trips of {ROUND_TRIP * 1e3:.0f} ms, at default settings. Only Maniac uses TLS. Its writers
insert a row under SQLite's write lock, and those of etcd put a value without a lock.

| writers | commits in a round trip | etcd | ratio | longest wait (ms) | failed |\n|---|--:|--:|--:|--:|--:|""")
    for load, counts in LOADS.items():
        place = lambda leader: "".join(
            name * count for name, count in zip(sorted(NAMES, key=leader.__ne__), counts)
        )
        compare(load, place(cluster.leader()), etcd, place(etcd.leader()))
    measure_preferred_leader(cluster, etcd)
    print("\nThe leader's service stops three times, while one writer commits on another node.\n")
    print("| signal | round trip (ms) | longest waits (ms) | failed |\n|---|--:|--:|--:|")
    for network.round_trip.value, (signal, stop) in itertools.product(
        [ROUND_TRIP, 0], [("SIGTERM", cluster.stop), ("SIGKILL", cluster.kill)]
    ):
        results = []
        for _ in range(3):
            leader = cluster.leader()
            results.append(
                write_during(
                    lambda: (time.sleep(3), stop(leader), time.sleep(1)),
                    inserter,
                    NAMES.replace(leader, "")[0],
                )
            )
            cluster.start(leader).await_health()
        waits = "; ".join(f"{wait * 1e3:,.0f}" for _, wait, _ in results)
        print(
            f"| {signal} | {network.round_trip.value * 1e3:.0f} | {waits} | {sum(result[2] for result in results)} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
