"""What an operator does with three services. Arguments: the SQLite extension, and the name of a case."""

import os
import pathlib
import re
import shutil
import signal
import socket
import sqlite3
import ssl
import subprocess

from cases import case, run_case
from example_cluster import (
    EXAMPLE,
    NAMES,
    Cluster,
    await_problem,
    commit,
    open_node,
    problem,
    query,
    store,
)
from harness import fails, maniac, value
from polling import eventually
from wide_network import Network

CREATE = "CREATE TABLE IF NOT EXISTS t(k INTEGER PRIMARY KEY, v)"
ROWS = "SELECT k FROM t ORDER BY k"
OWN_ID = "SELECT node FROM maniac_cluster WHERE is_local"


def write(name, key, data="NULL"):
    """Commits a row with this key on the named member."""
    commit(name, f"INSERT OR IGNORE INTO t VALUES ({key}, {data})")


def have(*keys, names=NAMES):
    """Waits until each of the named members has exactly these keys."""
    for name in names:
        eventually(lambda: query(name, ROWS) == [(key,) for key in keys], retried=Exception)


def seeded(data="NULL", **options):
    """Returns a cluster that has not started yet, whose founder's store has one row."""
    cluster = Cluster(**options)
    maniac("sql", store("a"), "--create", f"{CREATE}; INSERT INTO t VALUES (1, {data})")
    return cluster


@case
def the_example_founds_a_cluster_replaces_a_wiped_node_and_feeds_a_lake():
    """The services start in reverse order, and the founder is wiped."""
    cluster = Cluster().start(["lake", "c", "b"])
    await_problem("c", "member a does not answer")
    assert cluster.get("c", "/healthz")[0] == 503
    early = open_node("c")
    fails(lambda: query("c", CREATE), "waits for its cluster")

    # A process that is killed while it takes the cluster's identity leaves no log.
    await_problem("b", "waits")
    cluster.kill("b")
    os.remove(f"{store('b')}/HEAD")
    shutil.rmtree(f"{store('b')}/log")

    # Once the founder runs, the cluster forms, and the early connection can read.
    cluster.start("ba").await_health()
    commit("b", CREATE)
    write("a", 1)
    have(1)
    assert value(early, ROWS) == 1

    # The wiped founder returns as a new node.
    old_id = query("a", OWN_ID)
    cluster.wipe("a")
    write("b", 2)
    cluster.start("a").await_health()
    assert query("a", OWN_ID) != old_id

    # The new node votes, so commits continue without another member, and reach the lake.
    cluster.kill("b")
    write("a", 3)
    have(1, 2, 3, names="ac")
    cluster.start("b").compare_lake(ROWS)
    cluster.stop(["lake", *NAMES])


@case
def a_new_member_accepts_no_commit_from_its_first_moment():
    """An application opens a new member's store as soon as it exists."""
    cluster = Cluster()
    for _ in range(3):
        cluster.start("c")
        db = eventually(lambda: open_node("c"), interval=0, retried=sqlite3.Error)

        db.execute("PRAGMA busy_timeout = 0")
        fails(lambda: db.execute(CREATE))
        db.execute("PRAGMA maniac_read = 'local'")
        fails(lambda: db.execute(CREATE))
        assert problem("c")
        assert value(db, "SELECT maniac_head()") == 0

        db.close()
        cluster.wipe("c")


@case
def wiped_nodes_without_a_quorum_wait_for_a_person():
    """Two wiped members neither found a second cluster nor outvote the survivor."""
    cluster = seeded().start().await_health()
    write("c", 2)
    cluster.kill("c")
    cluster.wipe("a")
    cluster.wipe("b")

    cluster.start("ab")
    await_problem("a", "member c does not answer")
    cluster.start("c")
    eventually(lambda: "waits" not in problem("a"), interval=0.3)
    fails(lambda: query("a", CREATE), "is not in the cluster")

    # The operator recovers the cluster from the survivor.
    cluster.stop()
    maniac("cluster", "recover", store("c"), "recovered")
    refound(cluster, "recovered")
    have(1, 2)


def refound(cluster, seed):
    """Wipes every member, and founds the cluster again from the store `seed`."""
    for name in NAMES:
        cluster.wipe(name)
    os.rename(seed, store("a"))
    cluster.start().await_health()


@case
def no_cluster_is_founded_over_a_backup():
    """Only the services use the bucket, and a cluster is not founded over a backup."""
    os.mkdir("bucket")
    cluster = seeded(settings=f'remote = "file://{os.getcwd()}/bucket"').start().await_health()
    write("b", 2)

    # The application waits for the upload, but has no thread that uploads.
    application = open_node("b")
    eventually(lambda: value(application, "SELECT maniac_wait_remote()"), retried=Exception)
    assert "upload" not in "".join(
        path.read_text() for path in pathlib.Path("/proc/self/task").glob("*/comm")
    )
    application.close()

    # With every disk lost, the founder refuses to start over the backup.
    for name in NAMES:
        cluster.wipe(name)
    cluster.start()
    await_problem("a", "is not empty")

    # The operator founds the cluster from the restored store instead.
    maniac("restore", f"file://{os.getcwd()}/bucket", "restored.maniac")
    cluster.settings = ""
    refound(cluster, "restored.maniac")
    have(1, 2)


@case
def all_nodes_stop_in_order_if_the_bucket_has_every_commit():
    """The last node gets the leadership, whose blank entry it cannot upload without a majority."""
    os.mkdir("bucket")
    cluster = seeded(settings=f'remote = "file://{os.getcwd()}/bucket"')
    for key in range(2, 6):
        cluster.start().await_health()
        write("a", key)
        eventually(lambda: query("a", "SELECT maniac_wait_remote()"), retried=sqlite3.Error)
        leader = cluster.leader()
        first, last = NAMES.replace(leader, "")
        for name in first, leader, last:
            cluster.stop(name)


@case
def a_stopping_leader_transfers_its_leadership_and_no_application_takes_over():
    """A stopping leader transfers its leadership, and no application takes over its node."""
    os.environ["MANIAC_LOG"] = "maniac_raft=info"
    cluster = seeded().start().await_health()
    leader = cluster.leader()
    application = open_node(leader)

    write(leader, 2)
    cluster.stop(leader)

    assert "transferring leadership" in cluster.log(leader)
    application.execute("PRAGMA busy_timeout = 0")
    fails(lambda: application.execute("DELETE FROM t"), "locked")
    assert "does not run" in problem(leader)

    cluster.start(leader).await_health()
    write(leader, 3)
    have(1, 2, 3)

    # A follower removes another one, which does not ask to return.
    asked, removed = NAMES.replace(cluster.leader(), "")
    maniac("cluster", "remove", store(asked), query(removed, OWN_ID)[0][0])
    cluster.stop(removed)
    cluster.start(removed)
    fails(lambda: query(removed, "DELETE FROM t"))
    assert problem(removed)
    assert query(cluster.leader(), "SELECT count(*) FROM maniac_cluster") == [(2,)]


@case
def a_moved_node_starts_and_can_be_recovered():
    """The node stops with an entry whose outcome it does not know."""
    cluster = seeded().start().await_health()
    leader = cluster.leader()
    db = open_node(leader)
    db.executescript("INSERT INTO t VALUES (2, 0); BEGIN IMMEDIATE; UPDATE t SET v = 1")
    for name in NAMES.replace(leader, ""):
        cluster.processes[name].kill()
    fails(lambda: db.execute("COMMIT"))
    db.close()
    cluster.stop(leader)

    subprocess.run(f"mv {store(leader)} old && cp -a old {store(leader)}", shell=True, check=True)

    maniac("cluster", "recover", store(leader), "recovered")
    cluster.start().await_health()
    have(1, 2)


@case
def a_corrupt_leader_resigns_and_infects_no_new_node():
    """A leader with a corrupt pack resigns, and a joining node gets an intact copy."""
    mark = os.urandom(16)
    blob = os.urandom(9000) + mark + os.urandom(9000)
    cluster = seeded(f"x'{blob.hex()}'").start().await_health()
    corrupt = cluster.leader()
    wiped = NAMES.replace(corrupt, "")[0]

    # Flip a bit in the leader's pack, and make another member ask for a copy.
    for path in pathlib.Path(store(corrupt)).glob("chunks/*.pack"):
        offset = path.read_bytes().find(mark)
        if offset >= 0:
            with path.open("r+b") as pack:
                os.pwrite(pack.fileno(), bytes([mark[0] ^ 1]), offset)
    cluster.wipe(wiped)
    cluster.start(wiped)

    await_problem(corrupt, "copy is corrupt")
    assert cluster.get(corrupt, "/healthz")[0] == 503
    assert re.search(
        r"^maniac_cluster_is_healthy\S* 0", cluster.get(corrupt, "/metrics")[1], re.MULTILINE
    )
    eventually(lambda: not problem(wiped), interval=0.3)
    assert cluster.leader() != corrupt
    assert mark in query(wiped, "SELECT v FROM t")[0][0]

    # Wiping the corrupt member repairs it.
    cluster.wipe(corrupt)
    cluster.start(corrupt).await_health()
    maniac("fsck", store(corrupt))


@case
def renewed_certificates():
    """After a change of the authority, nothing works unless both sides have read the new files."""
    cluster = seeded().start().await_health()
    seconds = re.search(
        r"^maniac_cluster_certificate_expires_in_seconds\S* (\S+)",
        cluster.get("a", "/metrics")[1],
        re.MULTILINE,
    )
    assert round(float(seconds[1]) / 86400) == 90

    shutil.rmtree("tls")
    os.remove("ca.key")
    cluster.renew()

    # Each running member presents a certificate of the new authority.
    context = ssl.create_default_context(cafile="tls/ca.pem")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    for address in cluster.addresses.values():
        eventually(
            lambda: context.wrap_socket(
                socket.create_connection(address.split(":")), server_hostname="127.0.0.1"
            ),
            retried=OSError,
        )

    # A restarted member, which knows only the new authority, is accepted.
    leader = cluster.leader()
    cluster.kill(leader)
    cluster.start(leader).await_health()
    write(leader, 2)
    have(1, 2)


@case
def mistakes():
    """Neither a certificate for another host nor a misspelled setting stops a running node."""
    os.environ["MANIAC_LOG"] = "error"
    cluster = seeded().start().await_health()
    config = pathlib.Path("a.toml")

    subprocess.run(
        [EXAMPLE / "certificates.sh", "DNS:other.example"], check=True, capture_output=True
    )
    eventually(lambda: "cannot reload the TLS files" in cluster.log("a"))

    config.write_text(config.read_text().replace("seed =", "sed ="))
    cluster.processes["a"].send_signal(signal.SIGHUP)
    eventually(lambda: "the previous configuration stays in effect" in cluster.log("a"))

    # The node still commits, and reports its peers.
    cluster.kill("c")
    write("a", 2)
    write("b", 3)
    eventually(
        lambda: f"cannot be reached at {cluster.addresses['c']}" in maniac("status", store("a")),
        retried=AssertionError,
    )


@case
def a_cluster_changes_its_key_and_erases_its_history():
    """The procedure of docs/guides/cluster.md changes the key and erases the history."""
    old_key = os.urandom(32).hex()
    new_key = os.urandom(32).hex()
    os.environ["MANIAC_KEY"] = old_key
    cluster = seeded().start().await_health()
    write("b", 2, "'secret'")
    [(version,)] = query("b", "SELECT maniac_head()")
    commit("b", "DELETE FROM t WHERE k = 2")

    # Erase and rekey a backup, and found the cluster again from it.
    maniac("sql", store("a"), "SELECT maniac_backup('next.maniac')")
    cluster.stop()
    assert "secret" in maniac("sql", "next.maniac", "--at", version, "SELECT v FROM t")
    maniac("sql", "next.maniac", "VACUUM")
    maniac("erase", "next.maniac", "--yes")
    maniac("sql", "next.maniac", stdin=f"SELECT maniac_rekey('{new_key}') AS id")
    os.environ["MANIAC_KEY"] = new_key
    refound(cluster, "next.maniac")

    # The cluster commits, but neither the old version nor the old key can be used.
    write("c", 3)
    have(1, 3)
    for name in NAMES:
        maniac("sql", store(name), "--at", version, "SELECT v FROM t", code=4)
    os.environ["MANIAC_KEY"] = old_key
    assert all("key" in problem(name) for name in NAMES)


def catch_up_on_slow_links(small_commit, **options):
    """At 200 ms and 4 Mbit/s: a checkpoint, a failover, a large commit and a backlog.

    `small_commit` takes a member and a statement. Returns whether the leader survived the backlog.
    """
    network = Network()
    network.round_trip.value = 0.2
    network.rate.value = 4e6
    cluster = seeded("randomblob(4e6)", network=network, **options).start().await_health()

    # The leader dies, and both survivors make a large commit.
    lagging = cluster.leader()
    cluster.kill(lagging)
    leader = cluster.leader()
    follower = NAMES.replace(leader, "").replace(lagging, "")
    for key, name in (2, leader), (3, follower):
        query(name, f"INSERT INTO t VALUES ({key}, randomblob(5e6))")

    # It catches up while commits continue.
    cluster.start(lagging)
    await_problem(lagging, "has not caught up")
    last_key = 3
    while problem(lagging):
        last_key += 1
        small_commit(leader, f"INSERT OR IGNORE INTO t VALUES ({last_key}, 0)")
    have(*range(1, last_key + 1))
    return cluster.leader() == leader


@case(torture="it takes several minutes; `make torture` runs it")
def slow_links_let_a_node_catch_up_with_the_defaults_in_a_network():
    """TCP's slow start overflows the link's queue, which can cause an election or a timeout."""
    catch_up_on_slow_links(commit)


@case(torture="it takes several minutes; `make torture` runs it")
def slow_links_cause_no_election_with_the_advised_timeouts_in_a_network():
    """A large entry takes ten seconds, so heartbeats that waited behind it would be too late."""
    advice = {"election_timeout": "1.5 s", "cluster_settings": 'timeout = "15 s"'}
    assert catch_up_on_slow_links(query, **advice), "the leader has changed"


if __name__ == "__main__":
    run_case(globals())
