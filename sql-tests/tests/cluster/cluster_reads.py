"""What applications get from a node that is behind, replaced, or blocked by another one.

Arguments: the SQLite extension, and the name of a case.
"""

import contextlib
import os
import pathlib
import random
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time

from cases import case, run_case
from example_cluster import NAMES, Cluster, await_problem, commit, open_node, problem, query, store
from harness import DIST, ROOT, connect, duckdb, fails, maniac, maniac_json, value
from hosts import TOOLS
from polling import eventually
from wide_network import Network

#: The bound of a default read at the default election timeout, in seconds.
BOUND = 4
COUNTER = "SELECT n FROM counter"


def found(**options):
    """Founds a cluster with a counter at zero, and returns it once it is healthy."""
    cluster = Cluster(**options)
    maniac("sql", store("a"), "--create", "CREATE TABLE counter(n); INSERT INTO counter VALUES (0)")
    return cluster.start().await_health()


def last_error(db):
    return value(db, "SELECT maniac_last_error()")


@case
def smoke_a_restarted_node_waits_until_it_has_caught_up():
    """A node never answers with the state at which it stopped, however soon it is back."""
    cluster = found()
    pooled = open_node("c")
    for n in range(1, 4):
        assert value(pooled, COUNTER) == n - 1

        cluster.stop("c")
        commit("a", f"UPDATE counter SET n = {n}")
        commit("a", f"CREATE TABLE IF NOT EXISTS t{n}(x)")
        query("a", f"SELECT maniac_branch_create('b{n}')")
        cluster.start("c")

        # The first use differs: a read, a statement on a new table, and the open of a new branch.
        first_uses = [
            (COUNTER, ""),
            (f"SELECT n FROM counter LEFT JOIN t{n}", ""),
            (COUNTER, f"&branch=b{n}"),
        ]
        assert query("c", *first_uses[n - 1]) == [(n,)]


@case
def without_a_quorum_only_local_reads_and_repairs_work():
    """A node without a quorum serves only local reads, old versions and repairs."""
    cluster = found()
    [(version,)] = query("c", "SELECT maniac_head()")
    db = open_node("c")
    mirror = duckdb(f"CALL maniac_attach('{store('c')}')")
    cluster.kill("a")
    cluster.kill("b")
    await_problem("c", "has not caught up")

    # Default reads and writes fail, and the mirror reports why.
    fails(lambda: db.execute(COUNTER), "disk I/O error")
    assert "may be behind" in last_error(db)
    assert "maniac_read = 'local'" in last_error(db)
    db.execute("PRAGMA busy_timeout = 300")
    fails(lambda: db.execute("UPDATE counter SET n = 1"), "locked")
    assert mirror("SELECT state, last_error LIKE '%may be behind%' FROM maniac_status()") == [
        "Error,true"
    ]

    # Local reads and the operator's commands work, or say what to do instead.
    db.execute("PRAGMA maniac_read = 'local'")
    assert value(db, COUNTER) == 0
    assert query("c", COUNTER, f"&at={version}") == [(0,)]
    assert len(maniac_json("cluster", "status", store("c"))) == 3
    maniac("fsck", store("c"))
    assert "pass --local" in maniac("export", store("c"), "copy.db", code=1)
    maniac("export", store("c"), "copy.db", "--local")
    assert value(connect("copy.db"), COUNTER) == 0
    assert "may be behind" in maniac("sql", store("c"), COUNTER, code=1)
    cluster.stop("c")
    assert "maniac cluster recover" in maniac("backup", store("c"), "backup.maniac", code=1)
    maniac("cluster", "recover", store("c"), "recovered.maniac")

    # A writer with a long busy timeout waits through the outage.
    db.executescript("PRAGMA maniac_read = 'bounded'; PRAGMA busy_timeout = 120000")
    threading.Timer(7, cluster.start, ["ac"]).start()
    db.execute("UPDATE counter SET n = 1")
    assert mirror("CALL maniac_wait('shop'); FROM shop.counter")[-1].endswith("1")


@case
def no_copy_of_a_node_silently_lacks_commits():
    """Every way to copy a node refuses one that may lack commits, and has a way out."""
    cluster = found()
    [(version,)] = query("c", "SELECT maniac_head()")
    pooled = open_node("c")
    # This connection's cache now has every page, so its backup would not have to read any.
    pooled.backup(connect("current.db"))
    cluster.stop("c")
    commit("a", "UPDATE counter SET n = 1")

    for db in pooled, open_node("c"):
        fails(lambda: db.backup(connect("api.db")), "disk I/O error")
        assert "may be behind" in last_error(db)
        fails(lambda: db.backup(connect("api.db"), pages=1), "disk I/O error")
    scan = f"SELECT n FROM maniac_scan('{store('c')}', 'counter'"
    command = [
        TOOLS / "duckdb",
        "-unsigned",
        "-cmd",
        f"LOAD '{DIST}/maniac.duckdb_extension'",
    ]
    assert (
        "may be behind"
        in subprocess.run([*command, "-c", f"{scan})"], capture_output=True, text=True).stderr
    )
    stale = duckdb("SELECT 1")(f"{scan}, allow_stale := true)")
    assert stale == ["0"], stale
    for target in "file.db", "store.maniac":
        assert "pass --local" in maniac("restore", store("c"), target, code=1)
        assert not os.path.exists(target)

    open_node("c", "&maniac_read=local").backup(connect("local.db"))
    open_node("c", f"&at={version}").backup(connect("fixed.db"))
    maniac("restore", store("c"), "restored.db", "--local")
    maniac("restore", store("c"), "earlier.db", "--at", version)
    for file in "local.db", "fixed.db", "restored.db", "earlier.db":
        assert value(connect(file), COUNTER) == 0

    cluster.start("c").await_health()
    pooled.backup(connect("api.db"))
    assert value(connect("api.db"), COUNTER) == 1


@case
def a_node_without_tables_does_not_empty_a_copy():
    """The node stops before the first table is created: without any page, and with one."""
    cluster = Cluster().start().await_health()
    cluster.stop("c")
    commit("a", "PRAGMA user_version = 7")
    copy = connect("copy.db")
    copy.execute("CREATE TABLE last_night(n)")
    pooled = open_node("c")

    for version, statement in (
        (7, "PRAGMA user_version = 8"),
        (8, "CREATE TABLE IF NOT EXISTS counter(n)"),
    ):
        for db in pooled, open_node("c"):
            fails(lambda: db.backup(copy), "disk I/O error")
            assert "may be behind" in last_error(db)
            fails(lambda: db.backup(copy, pages=1), "disk I/O error")
        assert value(copy, "SELECT name FROM sqlite_schema") == "last_night"

        # The connection forgets the page that it was shown meanwhile.
        cluster.start("c").await_health()
        assert value(pooled, "PRAGMA user_version") == version
        assert value(pooled, "PRAGMA integrity_check") == "ok"
        assert value(pooled, "PRAGMA freelist_count") == 0
        cluster.stop("c")
        commit("a", statement)

    cluster.start("c").await_health()
    pooled.backup(copy)
    assert value(copy, "SELECT name FROM sqlite_schema") == "counter"


def in_shell(sql, parameters=""):
    """Returns the errors of the stock shell on member c."""
    uri = f"file:{store('c')}?vfs=maniac{parameters}"
    command = ["sqlite3", "-cmd", f".load {DIST}/maniac", "-cmd", f".open '{uri}'"]
    return subprocess.run(command, input=sql, capture_output=True, text=True).stderr


@case
def a_refusal_is_prompt_and_explains_itself():
    """The reads of this case would outlast the test's watchdog if each of them waited."""
    cluster = found()
    # The other nodes die just before a commit, whose outcome is then unknown.
    maniac("cluster", "transfer-leader", store("c"), "c")
    kill = f".system kill -9 {cluster.processes['a'].pid} {cluster.processes['b'].pid}"
    errors = in_shell(f"BEGIN; UPDATE counter SET n = 2;\n{kill}\nCOMMIT;")
    assert "maniac_committed(" in errors or "nothing was committed" in errors, errors
    await_problem("c", "has not caught up")

    for reason in "no leader with a quorum", "start its service":
        for parameters in 40 * ["", "&maniac_read=linearizable"]:
            fails(lambda: query("c", COUNTER, parameters), "may be behind")
        for sql in f"{COUNTER};", ".backup copy.db":
            errors = in_shell(sql)
            assert reason in errors, errors
            assert "PRAGMA maniac_read = 'local'" in errors, errors
        assert in_shell(".timeout 300\nUPDATE counter SET n = 1;").count(reason) == 1
        assert reason not in in_shell(f"{COUNTER};", "&quiet=1")
        assert not in_shell(f"PRAGMA maniac_read = 'local'; {COUNTER};")
        cluster.kill("c")


@case
def the_last_commands_of_the_demo_work():
    """The commands that `make demo` prints last read the files that it leaves."""
    sys.path.append(str(ROOT / "tools"))
    from demo import HOW_TO_CONTINUE

    found().stop()
    os.mkdir(".demo")
    os.rename(store("a"), ".demo/a.maniac")
    os.symlink(DIST, "dist")
    commands = re.findall(r"^  (\S.*)", HOW_TO_CONTINUE.replace("\\\n", ""), re.MULTILINE)

    def run(command, sql):
        done = subprocess.run(command, shell=True, input=sql, capture_output=True, text=True)
        assert not done.stderr, done.stderr
        return done.stdout

    sqlite, lake = commands
    assert run(sqlite, f"{COUNTER};") == "0\n"
    run(lake.replace("(READ_ONLY)", ""), "CREATE TABLE lake.t AS SELECT 4711;")
    assert "4711" in run(lake, "FROM lake.t;")


@case
def no_default_read_is_older_than_the_bound():
    """Under restarts, wipes and pauses, no default read lacks a commit that is older than the bound."""
    seed = int(os.environ.get("MANIAC_SEED", 1))
    cluster = found()
    dice = random.Random(seed)
    commits = []
    reads = []
    is_done = threading.Event()

    def write():
        while not is_done.wait(0.05):
            with contextlib.suppress(sqlite3.Error):
                [(n,)] = query(healthy[0], "UPDATE counter SET n = n + 1 RETURNING n")
                commits.append((time.monotonic(), n))

    def read(name):
        db = None
        while not is_done.wait(0.02):
            began = time.monotonic()
            try:
                if db is None:
                    db = open_node(name)
                reads.append((name, began, value(db, COUNTER)))
            except sqlite3.Error:
                db = None

    healthy = NAMES
    threads = [threading.Thread(target=write, daemon=True)]
    threads += [threading.Thread(target=read, args=[name], daemon=True) for name in NAMES]
    for thread in threads:
        thread.start()

    # Apply each fault to a random node, for longer than the bound.
    for fault in dice.sample(["stop", "kill", "wipe", "pause"], 4):
        name = dice.choice(NAMES)
        healthy = NAMES.replace(name, "")
        if fault == "pause":
            cluster.processes[name].send_signal(signal.SIGSTOP)
        else:
            getattr(cluster, fault)(name)
        time.sleep(BOUND + 3)
        if fault == "pause":
            cluster.processes[name].send_signal(signal.SIGCONT)
        else:
            cluster.start(name)
        cluster.await_health()
    is_done.set()

    assert len(commits) > 50
    assert {name for name, _, _ in reads} == set(NAMES)
    for name, began, n in reads:
        required = max((n for at, n in commits if at < began - BOUND), default=0)
        assert n >= required, (
            f"seed {seed}: {name} has read {n}, but {required} is older than the bound"
        )


@case
def a_linearizable_writer_is_not_starved_in_a_network():
    """With 20 ms between the nodes and a steady writer on the leader, a follower gets its turns."""
    network = Network()
    network.round_trip.value = 0.02
    cluster = found(network=network, election_timeout="3 seconds")
    leader = cluster.leader()
    is_done = threading.Event()

    def write_steadily():
        db = open_node(leader)
        while not is_done.is_set():
            db.execute("UPDATE counter SET n = n + 1")

    threading.Thread(target=write_steadily, daemon=True).start()
    db = open_node(NAMES.replace(leader, "")[0], "&maniac_read=linearizable")
    for _ in range(10):
        db.execute("INSERT INTO counter VALUES (0)")

    # Some drivers poll in their own language instead of using SQLite's busy handler.
    db.execute("PRAGMA busy_timeout = 0")
    for _ in range(5):
        eventually(
            lambda: db.execute("INSERT INTO counter VALUES (0)"),
            60,
            0.001,
            sqlite3.OperationalError,
        )
    is_done.set()

    # A transaction that has read an older state still cannot write.
    db.executescript("PRAGMA busy_timeout = 30000; BEGIN; SELECT * FROM counter")
    commit(leader, "DELETE FROM counter")
    fails(lambda: db.execute("INSERT INTO counter VALUES (0)"), "locked")
    assert "no longer the head" in last_error(db) or "another connection" in last_error(db)


@case
def a_blocked_writer_learns_the_node_and_the_process():
    """A blocked writer learns which process on which node holds the write lock."""
    cluster = found(election_timeout="3 seconds")
    for holder, blocked in "bc", "ab", "ca":
        console, db = open_node(holder), open_node(blocked)
        console.execute("BEGIN IMMEDIATE")
        db.execute("PRAGMA busy_timeout = 100")
        expected = f"process {os.getpid()} on node {holder} ("

        def is_told(db=db, expected=expected):
            fails(lambda: db.execute("UPDATE counter SET n = 1"), "locked")
            return expected in last_error(db)

        eventually(is_told)
        eventually(
            lambda blocked=blocked, expected=expected: expected in maniac("status", store(blocked))
        )
        assert "maniac_write_lock_held_seconds{" in cluster.get(holder, "/metrics")[1]

        console.execute("ROLLBACK")
        eventually(lambda blocked=blocked: query(blocked, "SELECT * FROM maniac_write_locks") == [])


@case
def commands_take_the_names_of_members():
    """The commands that change a cluster accept the names of its members."""
    cluster = found(election_timeout="3 seconds")
    follower = NAMES.replace(cluster.leader(), "")[0]

    maniac("cluster", "transfer-leader", store("a"), follower)
    assert cluster.leader() == follower

    assert "its members are: " in maniac("cluster", "remove", store("a"), "d", code=1)
    removed = NAMES.replace(follower, "")[0]
    maniac("cluster", "remove", store(follower), removed)
    names = query(follower, "SELECT name FROM maniac_cluster ORDER BY 1")
    assert "".join(name for (name,) in names) == NAMES.replace(removed, "")


@case
def replaced_store():
    """A connection to a store that has been replaced fails, and says to open it again."""
    cluster = found()
    pooled = open_node("c")
    assert value(pooled, COUNTER) == 0

    cluster.wipe("c")
    cluster.start("c").await_health()

    for level in "bounded", "local":
        pooled.execute(f"PRAGMA maniac_read = '{level}'")
        fails(lambda: pooled.execute(COUNTER), "unable to open")
        assert "open the store again" in last_error(pooled)


@case
def store_from_outside():
    """An application has created the store before its service, and the operator follows the advice."""
    cluster = found()
    cluster.wipe("c")
    app = connect(f"{store('c')}?vfs=maniac")
    app.executescript("CREATE TABLE counter(n); INSERT INTO counter VALUES (7)")

    cluster.start("c")
    await_problem("c", "data from outside")
    assert "maniac cluster recover" in problem("c")

    def assert_refused(db):
        db.execute("PRAGMA maniac_read = 'local'")
        fails(lambda: db.execute("INSERT INTO counter VALUES (8)"))
        assert "data from outside" in last_error(db)

    # The store refuses writes whether or not its service runs.
    assert_refused(app)
    cluster.stop("c")
    assert_refused(app)
    app.close()
    # A reboot makes `HEAD` invalid.
    os.remove(f"{store('c')}/HEAD")
    with contextlib.closing(open_node("c")) as db:
        assert_refused(db)

    # Once the store is moved away, the node joins, and the stray data can be recovered.
    os.rename(store("c"), "outside.maniac")
    cluster.start("c").await_health()
    assert query("c", COUNTER) == [(0,)]
    maniac("cluster", "recover", "outside.maniac", "rescued.maniac")
    assert maniac_json("sql", "rescued.maniac", f"UPDATE counter SET n = n + 1; {COUNTER}") == [
        {"n": 8}
    ]


@case
def the_advice_of_erase_removes_the_row_from_all_disks():
    """The procedure that `erase` recommends removes a deleted row from every member's disk."""
    cluster = found()
    secret = "forget-me@example.com"
    commit("a", f"INSERT INTO counter VALUES ('{secret}')")
    for name in NAMES:
        query(name, "SELECT maniac_checkpoint()", "&maniac_read=linearizable")
    commit("a", f"DELETE FROM counter WHERE n = '{secret}'")

    def holders():
        """Returns the top-level directories in which a file contains the secret."""
        files = [path for path in pathlib.Path().rglob("*") if path.is_file()]
        return {path.parts[0] for path in files if secret.encode() in path.read_bytes()}

    assert holders() == set(NAMES)
    assert "Change the key, or erase history" in maniac("erase", store("a"), "--yes", code=1)

    # Erase the history of a backup, and found the cluster again from it.
    maniac("sql", store("a"), "SELECT maniac_backup('next')")
    cluster.stop()
    maniac("sql", "next", "VACUUM")
    maniac("erase", "next", "--yes")
    for name in NAMES:
        shutil.rmtree(store(name))
    os.rename("next", store("a"))
    cluster.start().await_health()

    assert query("c", COUNTER) == [(0,)]
    assert holders() == set()


run_case(globals())
