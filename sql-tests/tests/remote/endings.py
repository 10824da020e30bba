"""Every commit reaches the next instance, or that instance reports the possible loss."""

import contextlib
import json
import os
import pathlib
import shlex
import shutil
import subprocess
import sys
import time
from signal import SIGKILL, SIGTERM, SIGUSR1

from cases import case, run_case
from deploying import APPLICATION, URL, Disk, Instance, restored
from harness import MANIAC, connect, maniac, maniac_json
from polling import eventually

WAITING = "waiting to upload the last commits"
UNFINISHED = "did not finish"
# The exit codes of the command.
PROBLEM = 3
INTERRUPTED = 130


def commit(instance):
    """Makes the application commit, waits until it has, and returns the instance."""
    before = instance.commits()
    return instance.signal(SIGUSR1).until(lambda: instance.commits() > before)


def insert(disk, value):
    with contextlib.closing(connect(disk.file)) as db:
        db.execute("INSERT INTO t(v) VALUES (?)", [value])


def values(file):
    with contextlib.closing(connect(file)) as db:
        return {value for (value,) in db.execute("SELECT v FROM t")}


def run(disk, *application, flags=()):
    options = json.dumps({"lease_timeout": "3 seconds"})
    command = [MANIAC, "run", "app.db", "--remote", disk.url, "--options", options, *flags]
    return Instance(disk=disk, command=[*command, "--", *application])


def await_status(instance, code):
    """Waits until `maniac status` has this exit code, and returns its problems."""

    def status():
        command = [MANIAC, "status", instance.disk.file]
        done = subprocess.run(command, capture_output=True, text=True)
        return done.returncode == code and done

    return " ".join(eventually(status).stderr.split())


@case
def a_signal_in_an_outage():
    owner = Instance().started()
    owner.disk.set_online(False)
    owner.signal(SIGTERM).logs(WAITING)
    owner.disk.set_online(True)
    assert owner.exits(0).commits() == restored()

    follower = Instance(disk=owner.disk, verb="follow").logs("following")
    follower.disk.set_online(False)
    insert(follower.disk, "last")
    follower.signal(SIGTERM).logs(WAITING)
    follower.disk.set_online(True)
    follower.exits(0)

    successor = Instance().started()
    assert owner.commits() | {"last"} < values(successor.disk.file)
    await_status(successor, 0)


@case
def an_exit_in_an_outage():
    """A supervisor waits to restart the application, and that restart uploads the rest."""
    disk = Disk()
    owner = run(disk, "sh", "-c", f"echo $$ > pid; exec {shlex.join(APPLICATION)}").started()
    disk.set_online(False)
    application = int((disk.path / "pid").read_text())
    os.kill(application, SIGTERM)
    assert WAITING not in owner.exits(1).errors.read_text()

    disk.set_online(True)
    restarted = Instance(disk=disk).started()
    await_status(restarted, 0)
    assert owner.commits() | restarted.signal(SIGTERM).exits(0).commits() == restored()


@case
def smoke_the_last_capture_uses_the_reserved_space():
    owner = Instance().started()
    maniac("sql", f"{owner.disk.file}.maniac", "SELECT maniac_retain(NULL, NULL, '900 TB')")
    commit(commit(owner)).logs("paused").signal(SIGTERM).exits(0)
    assert owner.commits() == restored()


@case
def an_unfinished_owner_is_reported_until_it_is_acknowledged():
    """The report outlives the first successor, and an acknowledgement ends it for good."""
    owner = Instance().started()
    eventually(restored, retried=AssertionError)
    owner.disk.set_online(False)
    owner.give_up()

    for _ in range(2):
        successor = Instance().started()
        assert not owner.commits() <= values(successor.disk.file)
        report = await_status(successor, PROBLEM)
        assert UNFINISHED in report, report
        assert owner.disk.path.name in report, report
        successor.signal(SIGTERM).exits(0)

    successor = Instance().started()
    maniac("histories", URL, "--acknowledge")
    await_status(successor, 0)
    successor.signal(SIGTERM).exits(0)
    await_status(Instance().started(), 0)


@case
def a_remembered_bucket_is_the_same_as_a_named_one():
    """Each service without a named bucket holds the lease, and rebuilds a corrupt store."""
    disk = Instance().started().signal(SIGTERM).exits(0).disk
    (disk.path / "named.toml").write_text('[[database]]\nfile = "app.db"')
    (disk.path / "pattern.toml").write_text('[[database]]\nfile = "*.db"')
    for words in (
        ["follow", "app.db"],
        ["serve", "named.toml"],
        ["serve", "pattern.toml"],
        ["run", "named.toml", "--", "sleep", "600"],
    ):
        service = Instance(disk=disk, command=[MANIAC, *words]).logs("following")
        rival = Instance().logs("waiting for the lease")
        assert not rival.signal(SIGTERM).exits(INTERRUPTED).commits()

        # Without the saved renewal, a restart must take the lease as after a power loss.
        service.signal(SIGKILL).exits(-SIGKILL)
        (disk.path / "app.db.maniac/LEASE").unlink()
        insert(disk, words[1])
        maniac("follow", disk.file, "--once")
        assert words[1] in restored()

    shutil.rmtree(disk.path / "app.db.maniac/log")
    insert(disk, "rebuilt")
    maniac("follow", disk.file, "--once", "--rebuild-store")
    assert "rebuilt" in restored()


def lose_power():
    """Returns an instance whose WAL has lost its last commits, and the file's earlier content."""
    owner = Instance().started()
    wal = pathlib.Path(f"{owner.disk.file}-wal")
    earlier = {file: file.read_bytes() for file in (owner.disk.file, wal)}
    commit(commit(owner))
    eventually(lambda: restored() == owner.commits(), retried=AssertionError)
    # The file must be older than the last renewal.
    lease = owner.disk.path / "app.db.maniac/LEASE"
    for _ in range(2):
        saved = lease.read_text()
        eventually(lambda saved=saved: lease.read_text() != saved)
    owner.signal(SIGKILL).exits(-SIGKILL)
    wal.write_bytes(earlier[wal])
    lease.unlink()
    return owner, earlier


@case
def a_power_loss():
    owner, _ = lose_power()
    restarted = Instance(disk=owner.disk).started().logs("as in a power loss")
    assert owner.commits() < values(owner.disk.file)
    assert len(values(f"{owner.disk.file}.replaced-1")) == 1
    assert owner.commits() | restarted.signal(SIGTERM).exits(0).commits() == restored()


@case
def an_operator_after_a_power_loss():
    """A file that was put back in place stays, and the status reports what may be missing."""
    owner, earlier = lose_power()
    # The owner's last renewal must have run out.
    time.sleep(3.5)
    for file, content in earlier.items():
        file.write_bytes(content)

    restarted = Instance(disk=owner.disk).started().logs("uploaded commits may be missing")
    assert len(values(owner.disk.file)) == 2
    assert UNFINISHED in await_status(restarted, PROBLEM)


@case
def a_restore_right_after_a_kill():
    owner, _ = lose_power()
    for suffix in "", "-wal", "-shm":
        os.remove(f"{owner.disk.file}{suffix}")
    newest = maniac_json("histories", URL)[0]["version"]
    maniac("restore", URL, owner.disk.file, "--at", newest - 1)

    Instance(disk=owner.disk).started()
    assert len(owner.commits() - values(owner.disk.file)) == 1


@case
def a_crashing_release():
    """The old release is stopped once, however often the new one is started."""
    old = Instance().started()
    new_disk = Disk()
    run(new_disk, "false", flags=["--handover"]).exits(1)
    old = Instance(disk=old.exits(0).disk).started()

    new = run(new_disk, "false", flags=["--handover"]).logs("waiting for the lease")
    # A handover would follow the second renewal.
    time.sleep(4)
    commit(old)
    new.signal(SIGTERM).exits(INTERRUPTED)

    Instance("--handover").started()
    old.exits(0)


@case
def a_shell_wrapper():
    """The server needs six seconds to stop, while its shell ends at the signal."""
    program = APPLICATION[-1].removesuffix("commit()\n") + "import time; time.sleep(6); commit()"
    server = shlex.join([sys.executable, "-uSc", program])
    owner = run(Disk(), "sh", "-c", f"{server}; true").started()
    owner.signal(SIGTERM).exits(128 + SIGTERM)
    assert len(owner.commits()) == 2
    assert owner.commits() == restored()


@case
def a_successor_keeps_its_first_download():
    """The successor's store has the very files that it downloaded before it asked for the lease."""
    disk = Instance().started().signal(SIGTERM).exits(0).disk
    with contextlib.closing(connect(disk.file)) as db:
        db.execute("CREATE TABLE large AS SELECT randomblob(40000000)")
    follower = Instance(disk=disk, verb="follow").logs("following")
    maniac("sql", f"{disk.file}.maniac", "SELECT maniac_wait_remote()")

    successor = Instance("--handover").logs("waiting for the lease")
    packs = list(successor.disk.path.glob(".*.restoring/store/chunks/*.pack"))
    assert sum(pack.stat().st_size for pack in packs) > 30_000_000
    written = {pack.name: pack.stat().st_mtime_ns for pack in packs}
    insert(disk, "last")
    follower.signal(SIGTERM).exits(0)

    assert "last" in values(successor.started().disk.file)
    chunks = successor.disk.path / "app.db.maniac/chunks"
    assert written == {name: (chunks / name).stat().st_mtime_ns for name in written}


@case
def an_orderly_stop_shortens_the_next_cold_start():
    """The successor downloads the small database, and not the log of its commits."""
    owner = Instance().started()
    with contextlib.closing(connect(owner.disk.file)) as db:
        db.execute("PRAGMA synchronous = NORMAL")
        for _ in range(1000):
            db.execute("REPLACE INTO t VALUES (-1, hex(randomblob(2000)))")
    owner.signal(SIGTERM).exits(0)
    newest = maniac_json("histories", URL)[0]["version"]

    successor = Instance().started()
    assert values(owner.disk.file) < values(successor.disk.file)
    log = successor.disk.path / "app.db.maniac/log"
    assert sum(segment.stat().st_size for segment in log.iterdir()) < 1_500_000
    assert restored(URL, "--at", newest - 500) - values(owner.disk.file), "the past is gone"


run_case(globals())
