"""The application of `maniac run` outlasts its worker, its store and its bucket."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM, SIGUSR1

from cases import case, run_case
from deploying import APPLICATION, HOME, URL, Disk, Instance, histories, restored
from following import create
from harness import DIST, MANIAC, connect, maniac, maniac_json
from hosts import TOOLS
from monitored import BEARER, request, token_file
from polling import eventually


def commit(instance):
    """Makes the application commit, waits until it has, and returns the instance."""
    before = instance.commits()
    return instance.signal(SIGUSR1).until(lambda: instance.commits() > before)


def execute(file, sql):
    with contextlib.closing(connect(file) if os.path.exists(file) else create(name=file)) as db:
        db.executescript(sql)


def seed(file, url=URL):
    """Creates a file, and uploads two versions of it."""
    execute(
        file,
        "INSERT INTO t(v) VALUES ('seed'); CREATE TABLE cold AS SELECT hex(randomblob(100000)) AS v",
    )
    maniac("follow", file, "--remote", url, "--once")
    execute(file, "UPDATE cold SET v = v || 'A'")
    maniac("follow", file, "--remote", url, "--once")


def flip(path, offset=20000):
    """Flips one bit of a file."""
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 4]), offset)


def largest(disk, folder):
    """Returns the largest file in a folder of a disk's store."""
    return max((disk.path / "app.db.maniac" / folder).iterdir(), key=os.path.getsize)


def worker(instance):
    """Returns the process id of an instance's worker."""
    children = (
        pathlib.Path(f"/proc/{instance.process.pid}/task/{instance.process.pid}/children")
        .read_text()
        .split()
    )
    (worker_id,) = [
        child
        for child in children
        if b"--worker" in pathlib.Path(f"/proc/{child}/cmdline").read_bytes()
    ]
    return int(worker_id)


def configured(text, *command, disk=None):
    """Starts `maniac run` with a configuration file that ends with `text`."""
    disk = disk or Disk()
    (disk.path / "maniac.toml").write_text(
        f'[[database]]\nfile = "app.db"\nremote = "{URL}"\n{text}'
    )
    return Instance(
        disk=disk, command=[MANIAC, "run", "maniac.toml", "--", *(command or APPLICATION)]
    )


def starts(instance, count):
    """Waits until the instance's capture has started `count` times."""
    return instance.until(lambda: instance.errors.read_text().count(": following ") >= count)


def mirror(store):
    """Brings a persistent mirror up to date, and returns the errors."""
    sql = f"LOAD '{DIST}/maniac.duckdb_extension'; CALL maniac_attach('{store}', schema := 'app'); CALL maniac_wait('app')"
    done = subprocess.run(
        [TOOLS / "duckdb", "-unsigned", "-init", "/dev/null", "olap.db", sql],
        capture_output=True,
        text=True,
    )
    return done.stderr if done.returncode else ""


@case
def a_worker_is_restarted():
    """A killed worker is restarted with the same configuration and lease, and loses nothing."""
    instance = configured("").started()
    token = json.loads((HOME / "backups/app/lease").read_text())["token"]
    assert "app.db" not in pathlib.Path(f"/proc/{instance.process.pid}/maps").read_text()

    (instance.disk.path / "maniac.toml").write_text("not read again")
    os.kill(worker(instance), SIGKILL)
    starts(commit(instance), 2)
    assert json.loads((HOME / "backups/app/lease").read_text())["token"] == token

    os.kill(worker(instance), SIGKILL)
    assert instance.signal(SIGTERM).exits(0).commits() == restored()


@case
def a_running_store_is_rebuilt():
    """A store that is damaged or removed beside the application is rebuilt from the file."""
    disk = Disk()
    seed(disk.file)
    maniac("sql", disk.file, "SELECT maniac_checkpoint(), maniac_wait_remote()")
    instance = configured("", disk=disk).started()

    os.truncate(largest(disk, "chunks"), 4096)
    execute(disk.file, "UPDATE cold SET v = lower(v)")
    commit(starts(instance.logs("rebuilt from"), 2))
    os.rename(f"{disk.file}.maniac", "removed")
    instance.signal(SIGTERM).exits(0)

    assert instance.commits() | {"seed"} == restored()
    assert not histories()
    assert (disk.path / "app.db.maniac.corrupt-1/log").exists()
    assert "corrupt-1" in maniac("erase", disk.file)


@case
def a_store_that_was_made_writable_is_kept():
    """A store that no longer follows its file is not taken for corrupt, and keeps its rows."""
    instance = starts(configured("").started(), 1)
    store = f"{instance.disk.file}.maniac"

    # A running capture refuses the change, so it is made between two workers.
    child = worker(instance)
    instance.signal(SIGSTOP)
    os.kill(child, SIGKILL)
    eventually(lambda: "stopped" in maniac("sql", store, "SELECT state FROM maniac_capture"))
    maniac("sql", store, "SELECT maniac_follow(NULL)")
    maniac("sql", store, "INSERT INTO t(v) VALUES ('only in the store')")
    instance.signal(SIGCONT).logs("retrying").signal(SIGTERM).process.wait()

    assert "only in the store" in maniac("sql", store, "SELECT v FROM t")
    assert not os.path.exists(f"{store}.corrupt-1")


@case
def only_a_current_file_is_trusted():
    """A damaged store is rebuilt without a flag only if its file is not behind the bucket."""
    (HOME / "key").write_bytes(os.urandom(32))
    os.environ["MANIAC_KEYFILE"] = str(HOME / "key")

    def run(disk, *flags, code=0):
        application = ["sh", "-c", 'test -z "$MANIAC_KEYFILE"']
        return maniac("run", disk.file, "--remote", URL, *flags, "--", *application, code=code)

    # The last writer's file is current.
    first = Disk()
    seed(first.file)
    os.truncate(largest(first, "log"), 4096)
    execute(first.file, "INSERT INTO t(v) VALUES ('last writer')")
    assert "rebuilt from" in run(first)
    assert restored() == {"seed", "last writer"}

    # So is a copy of it on another disk.
    second = Disk()
    shutil.copy(first.file, second.file)
    assert "rebuilt from" in run(second)
    (second.path / "app.db.maniac/LEASE").write_bytes(b"\xff" * 8192)
    (second.path / "app.db.maniac/SOURCE").unlink()
    assert "lost the name of its file" in run(second, "--rebuild-store")

    # Once the copy has a newer commit, the first file needs the flag.
    execute(second.file, "INSERT INTO t(v) VALUES ('newer')")
    version = maniac_json("follow", second.file, "--remote", URL, "--once")["version"]
    os.truncate(largest(first, "log"), 4096)
    assert "--rebuild-store" in run(first, code=1)
    assert "--rebuild-store" in maniac("follow", first.file, "--remote", URL, "--once", code=1)
    assert "newer" in restored()
    run(first, "--rebuild-store")
    assert restored(URL, "--at", version) - restored() == {"newer"}


@case
def losses_are_reported():
    """A rebuild reports the lost versions and refs, and the store's consumers notice it."""
    disk = Disk()
    seed(disk.file)
    store = f"{disk.file}.maniac"
    publish = ["publish", disk.file, "events", "--once"]
    maniac("sql", store, "SELECT maniac_checkpoint(), maniac_wait_remote(), maniac_remote(NULL)")
    execute(disk.file, "INSERT INTO t(v) VALUES ('published')")
    maniac(*publish)
    errors = mirror(store)
    assert not errors, errors
    maniac("tag", disk.file, "release")
    maniac("branch", store, "dev")

    flip(largest(disk, "chunks"))
    execute(disk.file, "INSERT INTO t(v) VALUES ('later')")
    report = maniac_json("follow", disk.file, "--remote", URL, "--once", "--rebuild-store")

    assert report["version"] == 3
    assert maniac_json("status", store, code=3)["rebuilt"]["lost"] == {
        "versions": [3, 5],
        "branches": ["dev"],
        "tags": ["release"],
    }
    assert restored() == {"seed", "published", "later"}
    assert "cannot continue after version 3" in maniac(*publish, code=4)
    errors = mirror(store)
    assert "resync" in errors, errors


@case
def starts_during_an_outage():
    """Without its bucket, the application starts only with `--start-offline` and a local file."""

    def cut(disk):
        (disk.path / "link").unlink()
        (disk.path / "link").symlink_to(HOME / "down")
        return disk

    (HOME / "down").mkdir()
    (HOME / "down/app").symlink_to("/dev/null")
    first = Instance().started().signal(SIGTERM).exits(0)

    # Without the flag, or without a file, an instance waits.
    waiting = [
        Instance(disk=cut(first.disk)).logs("--start-offline"),
        Instance("--start-offline", disk=cut(Disk())),
    ]
    for instance in waiting:
        instance.logs("retrying").signal(SIGTERM).exits(130)
        assert not instance.commits()

    # With both, it starts, and uploads when the bucket is back.
    second = Instance("--start-offline", disk=first.disk)
    second.until(second.commits).disk.set_online(True)
    assert first.commits() | second.started().signal(SIGTERM).exits(0).commits() == restored()

    # If its file was stale, its commits become a diverged history.
    current = restored() | Instance().started().signal(SIGTERM).exits(0).commits()
    stale = Instance("--start-offline", disk=cut(first.disk))
    stale.until(stale.commits).disk.set_online(True)
    assert stale.exits(1).commits() < restored(*histories())
    assert restored() == current


@case
def ports_come_first():
    """An instance opens its ports before it waits for the lease or starts its application."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        refused = configured(f"[dashboard]\nport = {taken.getsockname()[1]}")
        refused.exits(1).logs("cannot listen")
        assert not refused.commits()

    # A waiting instance is unhealthy, and tells the reason only to a client with the token.
    owner = Instance(lease="1 day").started()
    waiting = configured(f'[dashboard]\nport = 0\ntoken_file = "{HOME / token_file()}"').logs(
        "waiting for the lease"
    )
    url = re.search(r"listening at (\S+)", waiting.errors.read_text())[1]
    assert request(f"{url}/healthz")[:2] == (503, "")
    assert "starting" in request(f"{url}/healthz", headers=BEARER).text

    owner.signal(SIGTERM).exits(0)
    eventually(lambda: request(f"{url}/healthz")[:2] == (200, ""))
    assert request(f"{url}/metrics").status == 401
    assert "maniac_" in request(f"{url}/metrics", headers=BEARER).text
    waiting.started().signal(SIGTERM).exits(0)


run_case(globals())
