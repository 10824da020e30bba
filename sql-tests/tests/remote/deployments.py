"""One writer owns a prefix, and no commit is dropped silently. MANIAC_SEED chooses the deployments."""

import contextlib
import json
import os
import pathlib
import random
import re
import shlex
import shutil
import subprocess
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM, SIGUSR1

from cases import case, run_case
from deploying import APPLICATION, HOME, URL, Disk, Instance, histories, restored
from following import create
from harness import MANIAC, ROOT, connect, maniac, maniac_json
from polling import eventually

LEASE = HOME / "backups/app/lease"


def insert(file, value):
    """Inserts a row into a plain file, which is created if it does not exist."""
    with contextlib.closing(connect(file) if os.path.exists(file) else create(name=file)) as db:
        db.execute("INSERT INTO t(v) VALUES (?)", [value])


def commit(instance):
    """Makes the application commit, waits until it has, and returns the instance."""
    before = instance.commits()
    return instance.signal(SIGUSR1).until(lambda: instance.commits() > before)


class Deployment:
    """Each step begins and ends with one running owner."""

    def __init__(self, rng):
        self.rng = rng
        self.owner = Instance().started()
        self.free_disks = []
        #: The commits that the prefix's own history must have.
        self.current = set()
        #: The commits that a diverged history may have instead.
        self.anywhere = set()

    def launch(self, *flags):
        """Starts an instance on a new disk, or on one that an earlier instance has left."""
        disk = None
        if self.free_disks and "--handover" not in flags and self.rng.random() < 0.6:
            disk = self.free_disks.pop(self.rng.randrange(len(self.free_disks)))
        return Instance(*flags, disk=disk)

    def succeed(self, successor):
        """Waits until the owner has exited cleanly, and its successor has started."""
        self.current |= self.owner.exits(0).commits()
        self.free_disks.append(self.owner.disk)
        self.owner = successor.started()

    def overlap(self):
        successor = self.launch().logs("waiting for the lease")
        commit(self.owner)
        assert not successor.commits()
        self.owner.signal(SIGTERM)
        self.succeed(successor)

    def handover(self):
        self.succeed(self.launch("--handover"))

    def aborted_deploy(self):
        waiting = self.launch().logs("waiting for the lease")
        waiting.signal(self.rng.choice([SIGTERM, SIGKILL])).process.wait()

    def wrong_key(self):
        for name in "wrong", "missing":
            refused = self.launch("--handover", "--keyfile", HOME / name)
            refused.exits(1).logs("key")
            assert not refused.commits()

    def kill_and_restart(self):
        self.current |= self.owner.signal(SIGKILL).exits(-SIGKILL).commits()
        self.owner = Instance(disk=self.owner.disk).started()

    def kill_and_move(self):
        old = self.owner
        old.disk.set_online(False)
        self.anywhere |= commit(old).signal(SIGKILL).exits(-SIGKILL).commits()
        self.owner = self.launch().started()
        self.current |= self.owner.signal(SIGTERM).exits(0).commits()
        old.disk.set_online(True)
        assert not Instance(disk=old.disk).exits(1).logs("uploaded as a diverged history").commits()
        self.owner = Instance(disk=old.disk).started()

    def partition(self):
        old = self.owner
        old.disk.set_online(False)
        self.owner = self.launch().started()
        commit(old).disk.set_online(True)
        self.anywhere |= old.exits(1).logs("uploaded as a diverged history").commits()
        self.free_disks.append(old.disk)

    def stop_in_an_outage(self):
        disk = self.owner.disk
        disk.set_online(False)
        self.current |= self.owner.give_up().commits()
        disk.set_online(True)
        self.owner = Instance(disk=disk).started()


@case
def random_deployments_lose_no_commit():
    """After steps in a random order, each commit is in the bucket or in a diverged history."""
    rng = random.Random(int(os.environ.get("MANIAC_SEED", 1)))
    for name in "key", "wrong":
        (HOME / name).write_bytes(rng.randbytes(32))
    if rng.random() < 0.5:
        os.environ["MANIAC_KEYFILE"] = str(HOME / "key")
    deployment = Deployment(rng)
    eventually(lambda: histories("current"))

    steps = "overlap handover aborted_deploy wrong_key kill_and_restart kill_and_move partition stop_in_an_outage".split()
    steps *= int(os.environ.get("MANIAC_ROUNDS", 1))
    for step in rng.sample(steps, len(steps)):
        print(step, flush=True)
        for _ in range(rng.randrange(3)):
            commit(deployment.owner)
        getattr(deployment, step)()

    deployment.owner.signal(SIGTERM).exits(0)
    assert deployment.current | deployment.owner.commits() <= restored()
    assert deployment.anywhere <= restored().union(*map(restored, histories()))
    assert len(histories()) == steps.count("partition") + steps.count("kill_and_move")


@case
def the_same_store_resumes():
    """The store that holds a lease resumes it at once, and a copy of that store must wait."""
    first = Instance(lease="1 day").started()
    second = Instance(disk=first.disk, lease="1 day").logs("another process on the same store")
    first.signal(SIGKILL)
    second.started().signal(SIGKILL).exits(-SIGKILL)

    copy = Disk()
    shutil.copytree(f"{first.disk.file}.maniac", f"{copy.file}.maniac")
    Instance(disk=copy).logs("waiting for the lease").signal(SIGTERM).exits(130)

    # No clock shows that a lease has expired, because an outage would look the same.
    LEASE.write_text(json.dumps(json.loads(LEASE.read_text()) | {"renewed_ms": 0}))
    os.utime(LEASE, (0, 0))
    Instance(disk=copy).logs("waiting for the lease").signal(SIGTERM).exits(130)
    LEASE.write_text(json.dumps(json.loads(LEASE.read_text()) | {"timeout_ms": 2000}))
    Instance(disk=copy).logs("waiting for the lease").started().signal(SIGTERM).exits(0)


@case
def handovers():
    """A handover stops the owner only for a live successor, and loses no commit."""

    def wait_for_renewals():
        number = json.loads(LEASE.read_text())["number"]
        eventually(lambda: json.loads(LEASE.read_text())["number"] > number + 2)

    first = Instance().started()

    # A request whose instance has died stops nothing.
    (HOME / "request").write_text(json.dumps(json.loads(LEASE.read_text()) | {"successor": "gone"}))
    (HOME / "request").replace(LEASE)
    wait_for_renewals()

    second = Instance("--handover", disk=commit(first).disk).started()
    third = Instance("--handover", lease="5 seconds").started()
    restarted = Instance("--handover", disk=second.exits(0).disk).logs("waiting for the lease")
    wait_for_renewals()
    assert not restarted.signal(SIGTERM).exits(130).commits()
    first.exits(0)
    third.signal(SIGTERM).exits(0)
    assert first.commits() | second.commits() | third.commits() == restored()


@case
def a_second_capture_stands_by():
    """Other captures of a prefix stand by, and their own commits become diverged histories."""

    def capture(disk=None):
        if not disk:
            disk = Disk()
            maniac("restore", URL, disk.file)
        return Instance("--retention", "3 days", disk=disk, verb="follow")

    disk = Disk()
    insert(disk.file, "first")
    owner = capture(disk).logs("following")
    capture(disk).logs("following").signal(SIGTERM).exits(0)

    # Three standbys exit: one is unchanged, one has a commit of its own, and one is behind.
    idle, stale, busy = [capture().logs("standing by") for _ in range(3)]
    idle.signal(SIGTERM).exits(0)
    assert "holds the lease" in maniac("backup", idle.disk.file, URL, code=5)
    insert(busy.disk.file, "early")
    busy.signal(SIGTERM).exits(1).logs("uploaded as a diverged history")
    insert(disk.file, "draining")
    owner.signal(SIGTERM).exits(0)
    stale.logs("has newer commits").signal(SIGTERM).exits(0)
    assert restored() == {"first", "draining"}
    assert [restored(url) for url in histories()] == [{"first", "early"}]

    # A standby takes over from a frozen owner, whose later commits diverge.
    owner = Instance(disk=disk, verb="follow").logs("following")
    successor = capture().logs("standing by")
    disk.set_online(False)
    owner.signal(SIGSTOP)
    insert(successor.logs("following").disk.file, "new")
    successor.signal(SIGTERM).exits(0)
    disk.set_online(True)
    insert(disk.file, "late")
    owner.signal(SIGCONT).logs("uploaded as a diverged history")
    insert(disk.file, "later")
    owner.signal(SIGTERM).exits(1)
    assert restored() == {"first", "draining", "new"}
    assert [restored(url) for url in histories()[1:]] == [{"first", "draining", "late", "later"}]


@case
def only_an_empty_prefix_starts_empty():
    """A first start passes on the application's exit code, and needs an empty prefix."""

    def run(*command, url=URL, disk=None):
        options = ["--remote", url, "--retention", "1 day"]
        return Instance(disk=disk, command=[MANIAC, "run", "app.db", *options, "--", *command])

    for name, *flags in ["a.db"], ["b.db", "--retention", "1 day"], ["c.db"]:
        pathlib.Path(name).touch()
        maniac("follow", name, "--remote", URL, "--once", *flags)
        assert maniac_json("status", name, code=3)["remote"]

    run("sh", "-c", "touch app.db; exit 7").exits(7)
    run("sh", "-c", "kill -9 $$").exits(137)
    run("./absent").exits(4)
    run("true", url=f"file://{HOME}/unmounted/app").exits(1).logs("mount that directory")

    # The shell exits first, and leaves the application in its process group.
    first = run("sh", "-c", '"$@" & wait', "-", *APPLICATION).started().signal(SIGTERM).exits(143)
    assert len(first.commits()) == 2
    assert first.commits() == restored()

    seeded = Disk()
    insert(seeded.file, "seed")
    run("true", disk=seeded).exits(1).logs("has another store already")

    # A prefix that has lost its root does not count as empty.
    os.rename("backups/app/root", "root")
    assert not Instance().exits(1).commits()
    os.rename("root", "backups/app/root")
    insert(first.disk.file, os.urandom(200_000))
    version = maniac_json("follow", first.disk.file, "--remote", URL, "--once")["version"]
    os.remove("backups/app/root")
    assert "has another store already" in maniac(
        "follow", seeded.file, "--remote", URL, "--once", code=1
    )
    assert first.commits() < restored(URL, "--at", version)


@case
def abandoned_history_of_a_file():
    """A file that is restored to an old version continues, and the later versions are kept."""
    for value in "good", "mistake":
        insert("app.db", value)
        maniac("follow", "app.db", "--remote", URL, "--once")

    disk = Disk()
    maniac("restore", URL, disk.file, "--at", 1)
    commits = Instance(disk=disk).started().signal(SIGTERM).exits(0).commits()

    assert restored() == {"good"} | commits
    assert restored(URL, "--at", 2) == {"good", "mistake"}


@case
def smoke_a_stale_disk_goes_back_in_time():
    """A file that is restored beside a stale store is kept, with a warning."""
    first = Instance().started().signal(SIGTERM).exits(0)
    version = maniac_json("log", first.disk.file)[0]["version"]
    Instance().started().signal(SIGTERM).exits(0)

    first.disk.file.unlink()
    maniac("restore", URL, first.disk.file, "--at", version)
    again = (
        Instance(disk=first.disk)
        .started()
        .logs("uploaded commits may be missing")
        .signal(SIGTERM)
        .exits(0)
    )

    assert restored() == first.commits() | again.commits()


@case
def smoke_a_link_to_a_new_volume():
    """A file that is a dangling symbolic link is restored to the link's target."""
    first = Instance().started().signal(SIGTERM).exits(0)
    disk = Disk()
    disk.file.symlink_to("../volume.db")

    second = Instance(disk=disk).started().signal(SIGTERM).exits(0)

    assert disk.file.is_symlink()
    assert restored() == first.commits() | second.commits()


@case
def lost_objects():
    """An incomplete bucket allows no handover, and its owner's next start repairs it."""
    disk = Disk()
    large = os.urandom(200_000)
    insert(disk.file, large)
    owner = Instance(disk=disk).started()
    eventually(lambda: histories("current"))

    Instance(
        command=[MANIAC, "run", "app.db", "--remote", URL, "--handover", "--", "absent"]
    ).exits(4)

    shutil.rmtree("backups/app/log")
    Instance("--handover").exits(1)
    commit(owner).signal(SIGTERM).exits(0)

    Instance(disk=disk).started().logs("were uploaded again").signal(SIGTERM).exits(0)
    assert large in restored()

    shutil.rmtree("backups/app/index")
    assert Instance(disk=disk).started().signal(SIGTERM).exits(0).commits() | {large} < restored()


@case
def a_paused_owner_keeps_its_application():
    """An owner whose capture is paused hands over only after it has captured every commit."""

    def set_min_free(size):
        maniac("sql", f"{owner.disk.file}.maniac", f"SELECT maniac_retain(NULL, NULL, '{size}')")

    owner = Instance().started()
    set_min_free("900 TB")
    commits = commit(commit(owner)).logs("paused").signal(SIGKILL).exits(-SIGKILL).commits()
    owner = Instance(disk=owner.disk)
    owner.until(owner.commits).logs("paused")

    successor = Instance("--handover")
    commit(owner.logs("would miss commits"))

    set_min_free("1 MB")
    owner.exits(0)
    successor.started().signal(SIGTERM).exits(0)
    assert commits | owner.commits() | successor.commits() == restored()


@case
def no_application_outlives_its_backup():
    """When `maniac run` is killed, even the children of its application end."""
    application = ["sh", "-c", "sleep 600 & echo $!; wait"]
    instance = Instance(command=[MANIAC, "run", "app.db", "--remote", URL, "--", *application])
    instance.until(instance.commits).logs("to be created")

    instance.signal(SIGKILL)

    (grandchild,) = instance.commits()
    eventually(lambda: not os.path.exists(f"/proc/{grandchild}/exe"))


@case
def abandoned_history_of_a_store():
    """A store that is restored to an old version replaces the history only on request."""
    maniac(
        "sql",
        "a.maniac",
        "--create",
        "CREATE TABLE t AS SELECT 'good' v, randomblob(2e6) b; INSERT INTO t VALUES ('mistake', 0)",
    )
    maniac("backup", "a.maniac", URL)

    maniac("restore", URL, "b.maniac", "--at", 1)
    assert "--replace" in maniac("backup", "b.maniac", URL, code=1)
    maniac("backup", "b.maniac", URL, "--replace")
    maniac(
        "sql",
        "b.maniac",
        "INSERT INTO t VALUES ('new', 0); SELECT maniac_wait_remote(), maniac_gc_remote()",
    )
    assert restored() == {"good", "new"}
    assert [restored(url) for url in histories("replaced")] == [{"good", "mistake"}]

    # A replaced history expires with the retention, and a diverged one does not.
    maniac("sql", "a.maniac", f"SELECT _maniac_remote_upload_diverged('{URL}')")
    maniac("sql", "b.maniac", "SELECT maniac_retain('0 seconds'), maniac_gc_remote()")
    assert not histories("replaced")
    assert [restored(url) for url in histories()] == [{"good", "mistake"}]


@case
def abandoned_history_with_another_key():
    """A restored store that changes its key leaves the old history under the old key."""
    os.environ["MANIAC_KEY"] = "ab" * 32
    maniac(
        "sql", "a.maniac", "--create", "CREATE TABLE t AS SELECT 'old' AS v; UPDATE t SET v = 'new'"
    )
    maniac("backup", "a.maniac", URL)
    # A large transaction gives the bucket a checkpoint, at which a restored store begins.
    maniac(
        "sql",
        "a.maniac",
        "SELECT maniac_compress('zstd'), maniac_gc(); CREATE TABLE large AS SELECT zeroblob(7e7)",
    )

    maniac("restore", URL, "b.maniac")
    maniac(
        "sql",
        "b.maniac",
        f"SELECT maniac_remote('{URL}'), maniac_rekey('{'cd' * 32}'), maniac_wait_remote()",
    )

    assert [restored(url, "--at", 1) for url in histories("replaced")] == [{"old"}]
    os.environ["MANIAC_KEY"] = "cd" * 32
    assert restored() == {"new"}


@case
def the_recipes_run_in_a_namespace():
    """Runs the entrypoint as process 1, and then the unit's command on another disk."""
    server = HOME / "server"
    server.write_text(f"#!/bin/sh\nexec {shlex.join(APPLICATION)}")
    server.chmod(0o755)
    page = (ROOT / "docs/guides/litestream.md").read_text()
    paths = {
        "s3://backups/app": URL,
        "/usr/local/bin/maniac": MANIAC,
        "/usr/local/bin/server": server,
        "/var/lib/app/": "",
        "/etc/": "",
    }
    for shown, actual in paths.items():
        page = page.replace(shown, str(actual))

    # Run the guide's first command.
    container = Disk()
    insert(container.file, "from Litestream")
    first = re.search(r"^maniac (follow .*)", page, re.M)[1]
    subprocess.run([MANIAC, *first.split()], cwd=container.path, check=True)

    # Start the container, and then the unit, which waits for the lease.
    words = [
        word
        for array in re.findall(r"^(?:ENTRYPOINT|CMD) (\[.*?\])", page, re.M | re.S)
        for word in json.loads(array.replace("\\", ""))
    ]
    old = Instance(command=["unshare", "-rpf", "--mount-proc", "--kill-child", *words]).started()
    host = Disk()
    config = re.search(r"```toml\n(.*?)```", page, re.S)[1]
    (host.path / "maniac.toml").write_text(config)
    unit_command = re.search(r"^ExecStart=(.*)", page, re.M)[1].split()
    new = Instance(disk=host, command=unit_command).logs("waiting for the lease")

    # Stop the container's process 1, which is the only child of `unshare`.
    children = pathlib.Path(f"/proc/{old.process.pid}/task/{old.process.pid}/children")
    os.kill(int(children.read_text()), SIGTERM)
    old.exits(0)
    new.started().signal(SIGTERM).exits(0)

    assert {"from Litestream"} | old.commits() | new.commits() == restored()


run_case(globals())
