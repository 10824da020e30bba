"""Three services with full and stalled disks, new addresses, and a recovery from a minority.

Arguments: the SQLite extension, and the name of a case.
"""

import contextlib
import itertools
import os
import pathlib
import random
import re
import shutil
import sqlite3
import subprocess
import sys
import time

from cases import case, run_case
from example_cluster import (
    LOCAL,
    NAMES,
    Cluster,
    await_problem,
    commit,
    problem,
    query,
    reserve_port,
    store,
)
from harness import DIST, ROOT, maniac, maniac_json
from hosts import TOOLS
from polling import eventually

MB = 1_000_000
KEYS = "SELECT k FROM t ORDER BY k"


class Site(Cluster):
    """A cluster with one table, which remembers the rows that it has acknowledged."""

    def __init__(self, **options):
        super().__init__(**options)
        self.next_key = itertools.count()
        self.keys = set()
        shim = ROOT / "sql-tests/tests/cluster/stalled_disk.c"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", "stalled_disk.so", shim], check=True)
        for name in NAMES:
            self.environments[name] = {
                "LD_PRELOAD": os.path.abspath("stalled_disk.so"),
                "STALL_FILE": os.path.abspath(f"{name}.stalled"),
            }

    def found(self):
        maniac("sql", store("a"), "--create", "CREATE TABLE t(k INTEGER PRIMARY KEY, v)")
        return self.start().await_health()

    def write(self, name, size=10):
        key = next(self.next_key)
        commit(name, f"INSERT OR IGNORE INTO t VALUES ({key}, randomblob({size}))")
        self.keys.add(key)

    def check_rows(self, names=NAMES):
        for name in names:
            rows = eventually(
                lambda: query(name, KEYS, "&maniac_read=linearizable"), retried=sqlite3.Error
            )
            assert {key for (key,) in rows} == self.keys

    def lead(self, name):
        maniac("cluster", "transfer-leader", store(name), name)

    def readdress(self, names):
        for name in names:
            self.addresses[name] = f"127.0.0.1:{reserve_port()}"

    def attach(self, options="", then=""):
        """Runs a job that mirrors the cluster with an empty cache. Returns its error, if any."""
        shutil.rmtree("cache", ignore_errors=True)
        tls = "tls_cert=tls/node.pem&tls_key=tls/node.key&tls_ca=tls/ca.pem"
        url = f"maniac://{','.join(self.addresses.values())}/main?cache_dir=cache&{tls}"
        return in_duckdb(
            f"LOAD '{DIST}/maniac.duckdb_extension';"
            f"CALL maniac_attach('{url}', schema := 'shop' {options}); {then}"
        ).stderr

    def mirror(self, options=""):
        """Runs the same job, which must succeed."""
        error = self.attach(options)
        assert not error, error

    def recover(self, survivor):
        """Follows the guide, and forgets the rows that the survivor lacks."""
        maniac("cluster", "recover", store(survivor), "recovered")
        self.keys = {row["k"] for row in maniac_json("sql", "recovered", KEYS)}
        for name in NAMES:
            self.wipe(name)
        shutil.move("recovered", store("a"))
        self.start().await_health()


def in_duckdb(script):
    command = [TOOLS / "duckdb", "-unsigned", "-csv", "-noheader", "mirror.duckdb"]
    return subprocess.run([*command, "-c", script], capture_output=True, text=True)


def mirrored_keys():
    return {int(key) for key in in_duckdb("SELECT k FROM shop.t").stdout.split()}


def others(name):
    return NAMES.replace(name, "")


def node_id(name):
    return query(name, "SELECT node FROM maniac_cluster WHERE is_local", LOCAL)


def term(name):
    return query(name, "SELECT term FROM maniac_cluster WHERE is_local", LOCAL)


def on_small_disks():
    """Returns a site whose members each have a file system of their own."""
    if "HAS_MOUNT_NAMESPACE" not in os.environ:
        os.environ["HAS_MOUNT_NAMESPACE"] = "1"
        os.execvp("unshare", ["unshare", "-rm", sys.executable, "-B", *sys.argv])
    site = Site()
    for name in NAMES:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", name], check=True)
    return site.found()


@contextlib.contextmanager
def full_disk(name, free):
    with open(f"{name}/filler", "wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(name).free - free)
    yield
    os.remove(f"{name}/filler")


@contextlib.contextmanager
def stalled_disk(name):
    pathlib.Path(f"{name}.stalled").touch()
    yield
    os.remove(f"{name}.stalled")


def check_reported(site, name, reason):
    """The status, /healthz and the metric of the alert all show an unfit node."""
    await_problem(name, reason)
    eventually(lambda: site.get(name, "/healthz")[0] == 503)
    is_healthy = r"^maniac_cluster_is_healthy\S* 1"
    eventually(lambda: not re.search(is_healthy, site.get(name, "/metrics")[1], re.MULTILINE))


@case
def a_history_gets_the_commits_that_any_node_retains():
    """The founder's log begins before the cluster, and that of a new node after the commits."""
    site = Site().found()
    history = "CALL maniac_map('shop', 't', history_table := 'h')"
    assert not site.attach(then=history)

    for new_node in "b", "a":
        for _ in range(3):
            site.write("c")
            for name in NAMES:
                query(name, "SELECT maniac_checkpoint(), maniac_gc()")
        site.wipe(new_node)
        site.start(new_node).await_health()

        site.mirror()

        versions = in_duckdb("SELECT count(DISTINCT from_version) FROM shop.h").stdout
        assert int(versions) == len(site.keys), versions


@case
def a_node_with_a_full_disk_leads_only_as_the_last_resort_in_a_namespace():
    site = on_small_disks()

    # A leader leaves before a commit fails, and is not given the lead back.
    site.lead("a")
    with full_disk("a", 2 * MB):
        check_reported(site, "a", "disk is full")
        site.leader("bc")
        assert "unfit" in maniac("cluster", "transfer-leader", store("b"), "a", code=1)
    site.await_health()

    # A leader that has room only for small commits fails once.
    site.lead("a")
    with full_disk("a", 5 * MB):
        site.write("b", 8 * MB)
        site.leader("bc")
        elected = term("b")
        for _ in range(3):
            site.write("b", 8 * MB)
        assert term("b") == elected
        eventually(lambda: problem("a"))
    site.await_health()

    # Without any space, the node cannot even restart.
    with full_disk("a", 0):
        site.write("b", MB)
        site.kill("a")
        site.start("a")
        await_problem("a", "disk is full")
    site.await_health()

    # If all nodes are unfit, one of them still leads.
    with full_disk("a", 3 * MB), full_disk("b", 3 * MB), full_disk("c", 3 * MB):
        for name in NAMES:
            await_problem(name, "disk is full")
        leader = site.leader()
        site.kill(leader)
        site.write(others(leader)[0])
    site.start(leader).await_health().check_rows()


@case
def a_node_whose_disk_has_just_filled_is_not_given_the_lead_in_a_namespace():
    """The leader probes each node once a second, so its last answer may still say that it is fit."""
    site = on_small_disks()
    site.lead("a")
    for name in "bcb":
        with full_disk(name, 2 * MB):
            eventually(lambda name=name: "disk is full" in problem(name), interval=0.01)
            assert "unfit" in maniac("cluster", "transfer-leader", store("a"), name, code=1)
        site.await_health()


@case
def a_node_with_a_stalled_disk_is_reported_and_does_not_lead():
    site = Site().found()
    for victim in "ab":
        site.lead("a")
        with stalled_disk(victim):
            site.write("c")
            check_reported(site, victim, "disk has stalled")
            site.leader(others(victim))
            site.write("c")
        site.await_health()
    site.check_rows()


@case
def members_find_each_other_at_new_addresses():
    site = Site().found()
    site.write("a")
    ids = [node_id(name) for name in NAMES]

    # One member moves, while the others keep running with their old settings.
    site.stop("c")
    site.readdress("c")
    site.start("c").await_health().write("c")

    # All members move at once, and two of them exchange their addresses.
    site.stop()
    site.addresses["a"], site.addresses["b"] = site.addresses["b"], site.addresses["a"]
    site.readdress("c")
    site.start().await_health().write("b")
    assert ids == [node_id(name) for name in NAMES]

    # All move again, and one has lost its disk, whose successor takes the member's place.
    site.stop()
    site.wipe("b")
    site.readdress(NAMES)
    site.start().await_health().write("b")
    assert node_id("b") != ids[1]
    site.check_rows()


@case
def a_new_address_admits_no_copy_and_no_other_member():
    """Neither a copy of a running member nor another member's store starts at a new address."""
    site = Site().found()
    shutil.copytree(store("c"), "copy/shop.maniac", ignore=shutil.ignore_patterns("SOCKET"))
    moved = f"127.0.0.1:{reserve_port()}"
    config = site.configuration("c").replace(site.addresses["c"], moved)
    config = config.replace(os.path.abspath(store("c")), os.path.abspath("copy/shop.maniac"))
    config = config.replace(f"port = {site.dashboards['c']}", "port = 0")
    for name, refusal in ("c", "which still runs at"), ("b", "belongs to member c"):
        pathlib.Path("copy.toml").write_text(config.replace("seed =", f'name = "{name}"\nseed ='))
        with open("copy.log", "w") as log:
            command = [DIST / "bin/maniac", "serve", "copy.toml"]
            site.processes["copy"] = subprocess.Popen(command, stderr=log)
        eventually(lambda: refusal in site.log("copy"))
        site.kill("copy")
    site.write("c")
    site.check_rows()


def lose_commits(site, survivor):
    """Makes a mirror the only copy of three rows, and recovers the cluster without them."""
    site.stop(survivor)
    for _ in range(3):
        site.write(others(survivor)[0])
    site.mirror()
    mirrored = mirrored_keys()
    assert mirrored == site.keys
    for name in others(survivor):
        site.kill(name)
    site.recover(survivor)
    assert site.keys < mirrored
    return mirrored


def prune(site):
    """Makes all members drop their history."""
    commit("a", "SELECT maniac_retain(0)")
    for _ in range(3):
        site.write("a", MB)
    for name in NAMES:

        def is_pruned():
            query(name, "SELECT maniac_gc()")
            return len(query(name, "SELECT 1 FROM maniac_log LIMIT 3")) < 3

        eventually(is_pruned, interval=0.5)


@case
def a_mirror_keeps_its_rows_after_a_recovery():
    """A mirror refuses a recovered cluster, also once no entry shows the difference any more."""
    site = Site().found()
    site.write("a")
    mirrored = lose_commits(site, "c")
    assert "older than its mirror" in site.attach()
    for _ in range(8):
        site.write("a")
    assert "another history" in site.attach()

    def refuses_without_evidence():
        # Raft purges its log in the background, so one pruning may leave the evidence.
        prune(site)
        refusal = site.attach()
        assert "resync" in refusal, refusal
        return "another cluster" in refusal

    eventually(refuses_without_evidence)
    assert mirrored_keys() == mirrored

    site.mirror(", resync := true")
    assert mirrored_keys() == site.keys
    # Within one cluster, pruning only leads to a reload.
    prune(site)
    site.mirror()
    assert mirrored_keys() == site.keys


@case
def the_lead_returns_to_the_preferred_node():
    site = Site(cluster_settings='preferred_leader = "b"').found()
    site.leader("b")
    site.kill("b")
    site.write("a")
    site.start("b").leader("b")

    with stalled_disk("b"):
        site.write("a")
        site.leader("ac")
    site.leader("b")

    # Another member that prefers itself does not take the lead from this one.
    site.stop("c")
    site.cluster_settings = 'preferred_leader = "c"'
    site.start("c").await_health()
    elected = term("b")
    time.sleep(8)
    assert term("b") == elected
    site.check_rows()


@case
def a_healthy_cluster_logs_no_errors():
    """A cluster and its mirror log no error while they are healthy, nor in an orderly restart."""
    os.environ["MANIAC_LOG"] = "error"
    site = Site().found().start(["lake"])
    for name in NAMES:
        # Rare commits are those that a replica's monitor has mistaken for a stall.
        for _ in range(3):
            site.write(name)
            time.sleep(0.9)
    leader = site.leader()
    site.stop(leader)
    site.start(leader).await_health().compare_lake(KEYS)
    for name in "lake", *NAMES:
        assert not re.search(r"\bERROR\b", site.log(name)), site.log(name)


@case(torture="random, and slow")
def random_incidents_lose_nothing_in_a_namespace():
    """While a majority is fit, commits resume. An unfit node is reported. A mirror keeps its rows.

    MANIAC_SEED and MANIAC_ROUNDS select the run.
    """
    site = on_small_disks()
    dice = random.Random(os.environ.get("MANIAC_SEED", "1"))

    def write_elsewhere(victim):
        for size in dice.sample([10, 5000, 400_000, 3 * MB], 3):
            site.write(dice.choice(others(victim)), size)

    def fill(victim):
        with full_disk(victim, dice.choice([0, 200_000, 2 * MB])):
            write_elsewhere(victim)
            await_problem(victim, "disk is full")

    def stall(victim):
        with stalled_disk(victim):
            write_elsewhere(victim)
            await_problem(victim, "disk has stalled")

    def move(victim):
        names = dice.choice([victim, NAMES])
        site.stop(names)
        site.readdress(names)
        site.start(names)
        write_elsewhere(victim)

    def recover(victim):
        mirrored = lose_commits(site, victim)
        for _ in range(dice.randrange(12)):
            site.write(victim)
        assert "resync" in site.attach()
        assert mirrored_keys() == mirrored
        site.mirror(", resync := true")

    site.write("a")
    for _ in range(int(os.environ.get("MANIAC_ROUNDS", 1))):
        for incident in dice.sample([fill, stall, move, recover], 4):
            victim = dice.choice([site.leader(), site.leader(), *NAMES])
            print(incident.__name__, victim, file=sys.stderr, flush=True)
            incident(victim)
            site.await_health().check_rows()
            error = site.attach()
            assert not error, error
            assert mirrored_keys() == site.keys


if __name__ == "__main__":
    run_case(globals())
