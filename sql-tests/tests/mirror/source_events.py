"""Crosses each kind of source with each event in its life, for each kind of consumer.

In each cell, the consumer ends equal to a fresh read of the source, or fails with the way out. The
test then takes that way, where it is one statement.
"""

import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import time

from cases import case, run_case
from harness import DIST, MANIAC, ROOT, maniac, maniac_json
from hosts import TOOLS
from monitored import free_port
from polling import eventually
from repairs import assert_repaired
from shells import Refusal, duckdb, sqlite

#: The sources whose consumers must refuse to continue after an event. All others must follow it.
#: To the capture of a plain file, a restored or replaced file is one more commit.
REFUSING = {
    "restore": {"store", "bucket"},
    "replace": {"store", "bucket", "cluster"},
    "reset": set(),
    "rename": {"store", "file", "bucket", "cluster"},
    "drop_and_recreate": {"store", "file", "bucket", "cluster"},
    "migration": set(),
    "erase": set(),
    "new_key": set(),
    "lost_cache": {"file"},
}
#: A cluster is founded again for these events, which ends its running consumers. It has no earlier
#: history to compare, so a restarted mirror reloads its tables.
REFOUNDING = {"restore", "erase", "new_key"}
#: The cells that run without MANIAC_STRIDE=1. Each event occurs, and each source follows and refuses.
SAMPLE = {
    "Store": ["restore", "reset", "rename", "migration"],
    "File": ["restore", "replace", "lost_cache"],
    "Bucket": ["replace", "erase", "new_key"],
    "Cluster": ["restore", "drop_and_recreate", "lost_cache"],
}
ON_A_BRANCH = {"rename", "drop_and_recreate"}
WAYS_OUT = (
    "maniac_resync",
    "resync := true",
    "detach",
    "open it again",
    "open the store again",
    "new sink",
)
SCHEMA = "CREATE TABLE t(id INTEGER PRIMARY KEY, v INTEGER); INSERT INTO t VALUES (1, 10)"


class Store:
    """A source, with a method for each event. The other kinds of source derive from it."""

    name = store = "shop.maniac"

    def __init__(self, branch, exists=False):
        self.branch = branch
        if not exists:
            self.create()
        if branch != "main":
            self.control(f"SELECT maniac_branch_create('{branch}')")
        maniac("backup", self.store, "older")

    def create(self):
        maniac("sql", self.store, "--create", SCHEMA)
        self.start()

    def start(self):
        """Publishes the store under the source's name."""

    def close(self):
        """Releases the store."""

    def control(self, sql, branch="main"):
        maniac("sql", self.store, "-b", branch, sql)

    def write(self, sql):
        self.control(sql, self.branch)

    def rows(self):
        return [
            f"{row['id']}|{row['v']}"
            for row in maniac_json("sql", self.store, "-b", self.branch, "SELECT * FROM t")
        ]

    def restore(self):
        self.close()
        os.rename(self.store, "abandoned")
        os.rename("older", self.store)
        self.start()

    def replace(self):
        self.close()
        os.rename(self.store, "abandoned")
        self.create()

    def reset(self):
        maniac("reset", self.store, 2)

    def rename(self):
        self.control(
            "SELECT maniac_branch_rename('live', 'retired'); SELECT maniac_branch_create('live')"
        )

    def drop_and_recreate(self):
        self.control("SELECT maniac_branch_drop('live'); SELECT maniac_branch_create('live')")

    def migration(self):
        pathlib.Path("change.sql").write_text(
            "ALTER TABLE t ADD COLUMN note TEXT; CREATE INDEX by_v ON t(v);"
        )
        maniac("migrate", self.store, "change.sql")

    def erase(self):
        maniac("erase", self.store, "--yes", "--keep-holders")

    def new_key(self):
        self.control(f"SELECT maniac_rekey('{'b' * 64}'); SELECT maniac_checkpoint()")
        pathlib.Path("key").write_text("b" * 64)

    def lost_cache(self):
        with contextlib.suppress(FileNotFoundError):
            os.rename("cache", "lost")


class File(Store):
    """A plain SQLite file, and the store that captures it."""

    name = "shop.db"
    store = "shop.db.maniac"

    def create(self):
        self.application(f"PRAGMA journal_mode = WAL; {SCHEMA}", ".backup older.db")
        maniac("follow", self.name, "--once")

    def application(self, *statements):
        """Runs statements in a SQLite without the extension, and returns the rows."""
        return subprocess.check_output(
            ["sqlite3", "-cmd", ".timeout 60000", self.name, *statements], text=True
        ).split()

    def write(self, sql):
        if self.branch == "main":
            self.application(sql)
        else:
            super().write(sql)

    def rows(self):
        if self.branch == "main":
            return self.application("SELECT id, v FROM t")
        return super().rows()

    def restore(self):
        self.application(".restore older.db")

    def replace(self):
        for path in pathlib.Path().glob("shop.db-*"):
            path.unlink()
        os.rename("older.db", self.name)

    def reset(self):
        version = maniac_json("log", self.name, "-n", 1)[0]["version"]
        maniac("revert", self.name, version, "--apply")

    def migration(self):
        self.application("ALTER TABLE t ADD COLUMN note TEXT")

    def lost_cache(self):
        os.rename(self.store, "lost")


class Bucket(Store):
    """A store that consumers read through its backup at a URL."""

    def start(self):
        self.name = f"file://{os.getcwd()}/shop"
        maniac("backup", self.store, self.name, "--replace")

    def replace(self):
        os.rename("shop", "old_bucket")
        super().replace()

    def control(self, sql, branch="main"):
        super().control(f"{sql}; SELECT maniac_wait_remote()", branch)


class Cluster(Store):
    """A store that consumers read from a cluster of one node."""

    port = None

    def start(self):
        self.port = self.port or free_port()
        self.name = f"maniac://127.0.0.1:{self.port}"
        self.node = sqlite(self.store)
        self.node(
            f"""SELECT maniac_cluster_create('{{"id": 1, "listen": "127.0.0.1:{self.port}"}}')"""
        )

    def close(self):
        self.node.close()

    def refound(self, change):
        """Stops the cluster, calls `change` on a backup, and founds a new cluster from that."""
        maniac("backup", self.store, "next")
        self.close()
        os.rename(self.store, "abandoned")
        os.rename("next", self.store)
        change()
        self.start()

    def erase(self):
        self.refound(super().erase)

    def new_key(self):
        self.refound(super().new_key)


class RunningMirror:
    """A mirror that stays attached during the event."""

    def __init__(self, source):
        self.attach = (
            f"CALL maniac_attach('{source.name}', branch := '{source.branch}', schema := 'm'"
        )
        self.shell = duckdb(f"{type(self).__name__}.duckdb")
        self.shell(f"{self.attach}, allow_plaintext := true)")

    def rows(self):
        self.shell("CALL maniac_wait('m')")
        return self.shell("SELECT id, v FROM m.t ORDER BY id")

    def recover(self):
        self.shell(f"{self.attach}, resync := true)")

    def close(self):
        self.shell.close()


class RestartedMirror(RunningMirror):
    """It is detached during the event, and has a history table."""

    def __init__(self, source):
        super().__init__(source)
        self.shell("CALL maniac_map('m', 't', history_table := 'h')")

    def rows(self):
        self.shell(f"{self.attach})")
        rows = super().rows()
        (self.warnings,) = self.shell("SELECT warnings FROM maniac_status()")
        self.deleted = self.shell("SELECT v FROM m.h WHERE id = 9")
        self.shell("CALL maniac_detach('m')")
        return rows


class Replica:
    """A read-only SQLite connection to the source's URL."""

    def __init__(self, source):
        self.source = source
        self.shell = self.open()

    def open(self):
        return sqlite(
            self.source.name, f"&mode=ro&maniac_read=linearizable&branch={self.source.branch}"
        )

    def rows(self):
        try:
            return self.shell("SELECT id, v FROM t")
        except Refusal:
            raise Refusal(self.shell("SELECT maniac_last_error()")) from None

    def recover(self):
        self.close()
        self.shell = self.open()

    def close(self):
        self.shell.close()


class Publisher:
    """A process of `maniac publish` that writes events to a file."""

    def __init__(self, source):
        self.source = source
        self.start()

    def start(self, *options):
        command = [
            MANIAC,
            "publish",
            self.source.name,
            "events.jsonl",
            "--name=m",
            "--format=stored",
            "-b",
            self.source.branch,
        ]
        self.process = subprocess.Popen([*command, *options], stderr=subprocess.PIPE, text=True)

    def published(self):
        """Returns the rows that result from the events so far."""
        rows = {}
        for line in pathlib.Path("events.jsonl").read_text().split("\n")[:-1]:
            event = json.loads(line)
            if not event["topic"].endswith(".t"):
                continue
            change = event["value"]
            if not change:
                continue
            if change["op"] == "t":
                rows.clear()
            elif change["op"] == "d":
                del rows[event["key"]["id"]]
            else:
                rows[event["key"]["id"]] = change["after"]["v"]
        return [f"{key}|{value}" for key, value in sorted(rows.items())]

    def rows(self):
        expected = self.source.rows()
        eventually(
            lambda: self.process.poll() or self.published() == expected,
            seconds=60,
            retried=FileNotFoundError,
        )
        if self.process.poll():
            raise Refusal(self.process.stderr.read())
        return self.published()

    def recover(self):
        self.start("--snapshot=when_needed")

    def close(self):
        self.process.kill()
        self.process.wait()


def outcome(consumer):
    """Returns the consumer's rows, and the refusal from which it had to recover first."""
    try:
        return consumer.rows(), None
    except Refusal as refusal:
        assert any(way in str(refusal) for way in WAYS_OUT), (consumer, refusal)
        consumer.recover()
        return consumer.rows(), refusal


def check_cell(kind, event, stack):
    """Takes one kind of source through one event, and checks each consumer."""
    name = kind.__name__.lower()
    os.environ.update(MANIAC_CACHE_DIR=os.path.abspath("cache"), MANIAC_LOG="off")
    os.environ.pop("MANIAC_KEYFILE", None)
    if event == "new_key":
        pathlib.Path("key").write_text("a" * 64)
        os.environ["MANIAC_KEYFILE"] = os.path.abspath("key")
    source = stack.enter_context(
        contextlib.closing(kind("live" if event in ON_A_BRANCH else "main"))
    )
    consumer_kinds = [RunningMirror, RestartedMirror, Publisher]
    if "://" in source.name:
        consumer_kinds.append(Replica)
    consumers = [
        stack.enter_context(contextlib.closing(consumer_kind(source)))
        for consumer_kind in consumer_kinds
    ]
    source.write("UPDATE t SET v = 0")
    if event == "erase":
        # The erasure would otherwise vacuum, and keep no version that the publisher has reached.
        source.write("VACUUM")
    assert [consumer.rows() for consumer in consumers] == [["1|0"]] * len(consumers)

    getattr(source, event)()
    # These commits take a new history past the version numbers that the consumers have.
    source.write(
        "".join(f"INSERT INTO t(id, v) VALUES ({key}, {key});" for key in range(2, 10))
        + "DELETE FROM t WHERE id = 9"
    )

    for consumer in consumers:
        is_restarted = isinstance(consumer, RestartedMirror)
        is_refounded = name == "cluster" and event in REFOUNDING
        must_refuse = name in REFUSING[event] or is_refounded
        rows, refusal = outcome(consumer)
        assert rows == source.rows(), (consumer, rows, refusal)
        assert bool(refusal) == must_refuse, (consumer, rows, refusal)
        # Two commits to a plain file may become one version.
        if is_restarted and name != "file":
            assert consumer.deleted == ["9"] or "the history h lacks" in consumer.warnings, (
                consumer.warnings
            )


def check(kind, events=()):
    """Checks a kind of source with these events. MANIAC_EVENTS replaces them."""
    if not events:
        events = REFUSING if os.environ.get("MANIAC_STRIDE") == "1" else SAMPLE[kind.__name__]
    for event in os.environ.get("MANIAC_EVENTS", "").split() or events:
        print(kind.__name__, event, flush=True)
        os.mkdir(event)
        with contextlib.chdir(event), contextlib.ExitStack() as stack:
            check_cell(kind, event, stack)


@case
def a_url_serves_its_retained_history():
    """Without its cache, a mirror of a URL still reads the versions before the newest checkpoint."""
    for kind in Bucket, Cluster:
        os.mkdir(kind.__name__)
        with contextlib.chdir(kind.__name__), contextlib.closing(kind("main")) as source:
            os.environ["MANIAC_CACHE_DIR"] = os.path.abspath("cache")
            mirror = RestartedMirror(source)
            mirror.rows()
            source.write(
                "INSERT INTO t VALUES (9, 1); SELECT maniac_tag('paid'); UPDATE t SET v = 2; DELETE FROM t WHERE id = 9"
            )
            source.write(
                "INSERT INTO t VALUES (3, 3); SELECT maniac_checkpoint(); UPDATE t SET v = 4"
            )

            # The history gets the versions that were committed while the mirror was detached.
            shutil.rmtree("cache")
            assert mirror.rows() == source.rows(), vars(mirror)
            assert sorted(mirror.deleted) == ["1", "2"], vars(mirror)
            assert mirror.warnings == "NULL", vars(mirror)
            mirror.close()

            # A new mirror can query those versions.
            shutil.rmtree("cache")
            version = maniac_json("tag", source.store)[0]["version"] + 2
            other = RunningMirror(source)
            assert other.shell(
                f"FROM maniac_query_at('m', 'SELECT v FROM t WHERE id = 9', at := {version})"
            ) == ["2"]
            other.close()


@case
def a_history_is_complete_although_a_new_replica_is_slow():
    """The mirror resumes while its replica still has the log that a checkpoint replaces."""
    program = ROOT / "sql-tests/support/slow_unlink.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "slow_unlink.so", program], check=True)
    with contextlib.closing(Cluster("main")) as source:
        os.environ["MANIAC_CACHE_DIR"] = os.path.abspath("cache")
        os.environ["LD_PRELOAD"] = os.path.abspath("slow_unlink.so")
        with contextlib.closing(RestartedMirror(source)) as mirror:
            mirror.rows()
            source.write(
                "INSERT INTO t VALUES (9, 1); DELETE FROM t WHERE id = 9; SELECT maniac_checkpoint()"
            )

            # A delayed removal by the first replica would otherwise hit the log of the second.
            eventually(lambda: len(list(pathlib.Path().glob("cache/*/log/*.wals"))) == 1)
            shutil.rmtree("cache")

            assert mirror.rows() == source.rows(), vars(mirror)
            assert mirror.deleted == ["1"], vars(mirror)
            assert mirror.warnings == "NULL", vars(mirror)


def refusal_of(shell, statement):
    """Returns the message of a statement that must fail."""
    try:
        shell(statement)
    except Refusal as refusal:
        return str(refusal)
    raise AssertionError(f"{statement} has succeeded")


def prune_history(source):
    """Commits until the store retains none of the versions that it has now."""
    version = maniac_json("log", source.store, "-n", 1)[0]["version"]
    source.control("SELECT maniac_retain(0)")
    for _ in range(5):
        source.write("UPDATE t SET v = v + 1; SELECT maniac_checkpoint(); SELECT maniac_gc()")
    maniac("sql", source.store, "--at", version + 1, "SELECT 1", code=4)


@case
def smoke_a_restore_is_refused_after_its_history_is_pruned():
    source = Store("main")
    source.write("INSERT INTO t VALUES (2, 20)")
    with contextlib.closing(RestartedMirror(source)) as mirror:
        mirror.rows()
        source.restore()
        prune_history(source)
        # The evidence is part of the store, so it survives a further backup and an erasure.
        maniac("backup", source.store, "moved")
        shutil.rmtree(source.store)
        os.rename("moved", source.store)
        source.erase()

        rows, refusal = outcome(mirror)

        assert "went back to a backup" in str(refusal), refusal
        assert rows == source.rows()


@case
def smoke_a_restore_over_the_same_files_is_refused_after_its_history_is_pruned():
    """`HEAD` keeps its inode, so the store does not look like a copy."""
    source = Store("main")
    shutil.copytree(source.store, "files")
    source.write("INSERT INTO t VALUES (2, 20)")
    with contextlib.closing(RestartedMirror(source)) as mirror:
        mirror.rows()
        # A restore within 100 ms of the backup's last commit passes for that commit's write.
        time.sleep(0.1)
        shutil.copytree("files", source.store, dirs_exist_ok=True)
        prune_history(source)

        _, refusal = outcome(mirror)

        assert "went back to a backup" in str(refusal), refusal


@case
def smoke_a_restore_that_loses_nothing_is_followed_after_its_history_is_pruned():
    source = Store("main")
    with contextlib.closing(RestartedMirror(source)) as mirror:
        mirror.rows()
        shutil.rmtree("older")
        maniac("backup", source.store, "older")
        source.restore()
        prune_history(source)

        assert mirror.rows() == source.rows()


@case
def smoke_unnumbered_state_is_upgraded_and_a_newer_format_is_refused():
    source = Store("main")
    with contextlib.closing(RestartedMirror(source)) as mirror:
        mirror.rows()
        mirror.shell("ALTER TABLE m._maniac_state DROP format")
        assert mirror.rows() == source.rows()
        assert mirror.shell("SELECT format FROM m._maniac_state") == ["1"]

        # A newer format may also lack a column that this build reads.
        for change in (
            "UPDATE m._maniac_state SET format = 2",
            "ALTER TABLE m._maniac_state DROP owner",
        ):
            mirror.shell(change)
            for attach in "CALL maniac_attach('m')", f"{mirror.attach}, resync := true)":
                assert "its state in format 2" in refusal_of(mirror.shell, attach)


@case
def smoke_a_history_lists_the_time_in_which_its_table_was_not_selected():
    source = Store("main")
    source.write("CREATE TABLE other(v)")
    with contextlib.closing(RestartedMirror(source)) as mirror:
        mirror.rows()
        mirror.shell(f"{mirror.attach}, tables := ['other'])")
        source.write("INSERT INTO t VALUES (9, 1); DELETE FROM t WHERE id = 9")
        mirror.shell("CALL maniac_wait('m'); CALL maniac_detach('m')")

        mirror.shell(f"{mirror.attach}, tables := NULL)")

        assert mirror.rows() == source.rows()
        assert "between the versions 3 and 5" in mirror.warnings, mirror.warnings


@case
def smoke_a_lake_that_has_lost_its_state_row_reveals_no_excluded_table():
    source = Store("main")
    source.write("CREATE TABLE secrets(v)")
    attach = f"CALL maniac_attach('{source.name}', lake := 'lake'"
    tables = "SELECT table_name FROM duckdb_tables() WHERE table_name IN ('t', 'secrets')"
    with contextlib.closing(duckdb()) as shell:
        shell(f"LOAD '{TOOLS}/ducklake.duckdb_extension'; ATTACH 'ducklake:lake.ducklake' AS lake")
        shell(f"{attach}, exclude_tables := ['secrets']); CALL maniac_detach('shop')")
        shell("DELETE FROM lake.shop._maniac_state")

        assert "may have excluded the table secrets" in refusal_of(
            shell, f"{attach}, resync := true)"
        )

        shell(f"{attach}, resync := true, exclude_tables := ['secrets'])")
        assert shell(tables) == ["t"]

        # The error's other remedy shows the table.
        shell("CALL maniac_detach('shop'); DELETE FROM lake.shop._maniac_state")
        shell(f"{attach}, resync := true, tables := ['*'])")
        assert sorted(shell(tables)) == ["secrets", "t"]
    assert_repaired("lake.shop._maniac_state")


@case
def events_of_a_switched_link():
    """When a symbolic link is switched to another store, its consumers refuse to continue."""
    for name in "one", "two":
        maniac("sql", name, "--create", f"{SCHEMA}; UPDATE t SET v = {ord(name[0])}")
    os.environ["MANIAC_LOG"] = "off"
    os.symlink("one", Store.name)
    source = Store("main", exists=True)
    with (
        contextlib.closing(RunningMirror(source)) as mirror,
        contextlib.closing(Publisher(source)) as publisher,
    ):
        assert mirror.rows() == publisher.rows() == source.rows()

        os.symlink("two", "next")
        os.rename("next", Store.name)

        for consumer in mirror, publisher:
            rows, refusal = outcome(consumer)
            assert refusal
            assert rows == source.rows()


@case
def all_commands_take_the_same_names():
    """Each command and function takes each kind of source, or says why not."""
    os.environ["MANIAC_CACHE_DIR"] = os.path.abspath("cache")
    for kind in Store, File, Bucket, Cluster:
        os.mkdir(kind.__name__)
        with (
            contextlib.chdir(kind.__name__),
            contextlib.closing(kind("live")) as source,
            contextlib.closing(duckdb()) as shell,
        ):
            source.write("UPDATE t SET v = 7")
            for command in "sql", "query":
                assert maniac(command, source.name, "SELECT v FROM t") == "v\n10\n"
                on_branch = (
                    [f"{source.name}/live"] if kind is Cluster else [source.name, "--branch=live"]
                )
                assert maniac(command, *on_branch, "SELECT v FROM t") == "v\n7\n"
            assert shell(f"FROM maniac_scan('{source.name}', 't')") == ["1|10"]
            maniac("export", source.name, "copy.db")
            maniac("log", source.name)
            published = maniac("publish", source.name, "-", "--once", code=int(kind is Cluster))
            assert ("give name (--name)" if kind is Cluster else '"topic":"shop.') in published, (
                published
            )

    # A name that is no source gets the same advice everywhere.
    for name, advice in (
        ("file:x.maniac?vfs=maniac", "give only x.maniac"),
        ("https://host/x", "scheme https"),
    ):
        for command in (
            ["sql", name, "--create", "SELECT 1"],
            ["query", name, "FROM t"],
            ["publish", name, "-"],
            ["restore", name, "x.db"],
        ):
            assert advice in maniac(*command, code=1), command
        for function in "attach", "attach_all", "log":
            call = f"LOAD '{DIST}/maniac.duckdb_extension'; CALL maniac_{function}('{name}')"
            shell_run = subprocess.run(
                [TOOLS / "duckdb", "-unsigned", "-c", call],
                capture_output=True,
                text=True,
            )
            assert advice in shell_run.stderr, call


@case
def smoke_a_restored_bucket_is_not_spliced():
    check(Bucket, ["restore"])


@case
def events_of_a_store():
    check(Store)


@case
def events_of_a_file():
    check(File)


@case
def events_of_a_bucket():
    check(Bucket)


@case
def events_of_a_cluster():
    check(Cluster)


run_case(globals())
