"""`maniac run` stops its application only on proof, and repairs or reports every other surprise."""

import contextlib
import datetime
import os
import pathlib
import re
import shutil
import sqlite3
import subprocess
import tempfile
import time
from signal import SIGKILL, SIGTERM, SIGUSR1

from applications import web_client
from cases import case, run_case
from deploying import APPLICATION, HOME, MINIO, URL, Disk, Instance, histories, restored
from harness import DIST, MANIAC, ROOT, connect, maniac, maniac_json
from monitored import request, scrape
from polling import eventually

#: The server's own files of the prefix.
PREFIX = HOME / ("minio/backups/app" if MINIO else "backups/app")
LEASE_SECONDS = 3
OPTIONS = f'{{ lease_timeout = "{LEASE_SECONDS} seconds", upload_interval = "50 ms" }}'
IDLE = ["sh", "-c", "trap 'exit 0' TERM; echo started; while sleep 0.1; do :; done"]


def commit(instance):
    """Makes the application commit, waits until it has, and returns the instance."""
    before = instance.commits()
    return instance.signal(SIGUSR1).until(lambda: instance.commits() > before)


def execute(file, sql):
    with contextlib.closing(sqlite3.connect(file, isolation_level=None, timeout=60)) as db:
        db.executescript(sql)


def values(file):
    with contextlib.closing(connect(file)) as db:
        return {value for (value,) in db.execute("SELECT v FROM t")}


def new_file(disk, value):
    """Creates the application's file with one row, and returns the disk."""
    execute(disk.file, "PRAGMA journal_mode = WAL; CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
    insert(disk, value)
    return disk


def insert(disk, value):
    execute(disk.file, f"INSERT INTO t(v) VALUES ('{value}')")


def start(disk, *flags, application=IDLE, database='file = "app.db"'):
    """Starts `maniac run` with a dashboard. Its configuration lies outside the disk's folder."""
    settings = f'[[database]]\n{database}\nremote = "{disk.url}"\nremote_options = {OPTIONS}\n'
    settings = settings.replace('"app.', f'"{disk.path}/app.')
    config = disk.path.with_suffix(".toml")
    config.write_text(settings + "[dashboard]\nport = 0\n")
    return Instance(disk=disk, command=[MANIAC, "run", config, *flags, "--", *application])


def dashboard(instance):
    """Waits until an instance's dashboard listens, and returns its URL."""
    return re.search(r"listening at (\S+)", instance.logs("listening at").errors.read_text())[1]


def await_health(instance, status=200):
    """Returns the body of /healthz once it has this status."""
    url = f"{dashboard(instance)}/healthz"

    def reply_with_status():
        reply = request(url)
        return reply if reply.status == status else None

    return eventually(reply_with_status).text


def await_backup(instance, expected):
    """Waits until a restore returns these values, and asserts that the instance still runs."""

    def is_complete():
        with contextlib.suppress(AssertionError, sqlite3.OperationalError):
            return restored() == expected

    eventually(lambda: instance.process.poll() is not None or is_complete())
    assert instance.process.poll() is None, instance.errors.read_text()


def outlast_the_lease():
    time.sleep(3 * LEASE_SECONDS)


def save_folder(disk):
    """Copies the application's folder, as its own backup would."""
    copy = pathlib.Path(tempfile.mkdtemp(dir=HOME))
    for path in disk.path.glob("app.*"):
        if path.is_dir():
            shutil.copytree(path, copy / path.name, ignore=shutil.ignore_patterns("*.new"))
        elif path.name == "app.db":
            shutil.copy(path, copy)
    return copy


def put_back(disk, copy):
    """Replaces the application's folder with a copy from `save_folder`."""
    trash = pathlib.Path(tempfile.mkdtemp(dir=HOME))
    for path in sorted(disk.path.glob("app.*")):
        path.rename(trash / path.name)
    for path in sorted(copy.iterdir(), reverse=True):
        path.rename(disk.path / path.name)


def exchange_prefix(copy):
    """Moves the bucket's prefix away, and puts `copy` in its place unless that is None."""
    PREFIX.rename(tempfile.mkdtemp(dir=HOME) + "/app")
    if copy:
        # The owner may have created the folder again for its lease.
        shutil.copytree(copy, PREFIX, dirs_exist_ok=True)


def block_copy(disk):
    """Returns a disk whose files recognize their inodes but not their device, as a clone's do."""
    clone = Disk()
    put_back(clone, save_folder(disk))
    lease = clone.path / "app.db.maniac/LEASE"
    token, _, _, boot, number = lease.read_text().split()
    lease.write_text(f"{token} {lease.stat().st_ino:016x} {0:016x} {boot} {number}\n")
    remote = clone.path / "app.db.maniac/REMOTE"
    text = re.sub(r"(?m)^file \d+", f"file {remote.stat().st_ino}", remote.read_text())
    remote.write_text(re.sub(r"(?m)^mount \d+", "mount 0", text))
    return clone


@case
def a_clone_of_the_volume_waits_and_uploads_nothing():
    owner = start(new_file(Disk(), "production")).started()
    await_backup(owner, {"production"})
    clone = block_copy(owner.disk)
    insert(clone, "test")

    waiting = start(clone).logs("waiting for the lease")
    upload = "SELECT maniac_wait_remote(NULL, '3 seconds')"
    assert "may be a clone" in maniac("sql", clone.file, upload, code=5)
    outlast_the_lease()

    assert not waiting.signal(SIGTERM).exits(130).commits()
    assert restored() == {"production"}
    insert(owner.disk, "later")
    owner.signal(SIGTERM).exits(0)
    assert restored() == {"production", "later"}
    assert not histories()


@case
def a_shared_outage_leaves_the_lease_with_its_owner():
    """The owner keeps its lease through an outage, even if the standby is back first."""
    owner = Instance(lease="12 seconds").started()
    standby = Instance(lease="12 seconds").logs("waiting for the lease")
    for instance in standby, owner:
        instance.disk.set_online(False)
    commit(owner)
    time.sleep(14)

    standby.disk.set_online(True)
    time.sleep(2)
    owner.disk.set_online(True)

    await_backup(owner, owner.commits())
    assert not standby.commits()
    standby.signal(SIGTERM).exits(130)
    assert owner.signal(SIGTERM).exits(0).commits() == restored()


@case
def an_emptied_prefix():
    """The owner fills an emptied prefix again, and the standby does not start meanwhile."""
    owner = start(new_file(Disk(), "first")).started()
    await_backup(owner, {"first"})
    standby = Instance().logs("waiting for the lease")

    exchange_prefix(None)
    await_backup(owner.logs("is missing, unreadable or older"), {"first"})
    await_health(owner)
    outlast_the_lease()
    assert not standby.signal(SIGTERM).exits(130).commits()

    # No renewal comes between this loss and the exit.
    owner.signal(SIGTERM).exits(0)
    last = Instance(disk=owner.disk, lease="1 day").started()
    await_backup(last, {"first"} | last.commits())
    exchange_prefix(None)
    assert last.signal(SIGTERM).exits(0).commits() | {"first"} == restored()


@case
def a_prefix_that_keeps_only_its_root():
    """That is the result if a server lets a busy owner write its root again after a deletion."""
    disk = new_file(Disk(), "first")
    large = os.urandom(200_000).hex()
    insert(disk, large)
    owner = start(disk).started()
    await_backup(owner, {"first", large})

    for name in "log", "index", "lease":
        (PREFIX / name).rename(HOME / f"deleted-{name}")

    await_backup(owner.logs("has lost its lease"), {"first", large})
    await_health(owner)
    assert "write_lock_held_seconds" not in scrape(dashboard(owner))
    owner.signal(SIGTERM).exits(0)


@case
def a_predecessor_reappears():
    """The owner repairs a prefix that has gone back to the time of its predecessor."""
    predecessor = start(new_file(Disk(), "first")).started()
    await_backup(predecessor, {"first"})
    predecessor.signal(SIGKILL).exits(-SIGKILL)
    shutil.copytree(PREFIX, HOME / "earlier")
    owner = start(Disk()).started()
    insert(owner.disk, "second")
    await_backup(owner, {"first", "second"})

    exchange_prefix(HOME / "earlier")

    await_backup(owner.logs("retrying"), {"first", "second"})
    await_health(owner)
    owner.signal(SIGTERM).exits(0)
    assert not histories()


@case
def smoke_a_folder_that_was_put_back_is_backed_up():
    """If the application's folder is put back while it runs, the backup follows the folder."""
    disk = new_file(Disk(), "good")
    owner = start(disk).started()
    await_backup(owner, {"good"})
    copy = save_folder(disk)
    execute(disk.file, "UPDATE t SET v = 'bad'")
    await_backup(owner, {"bad"})
    bad_version = maniac_json("log", disk.file)[0]["version"]

    put_back(disk, copy)
    insert(disk, "later")

    await_backup(owner, {"good", "later"})
    await_health(owner)
    owner.signal(SIGTERM).exits(0)
    start(disk).started().signal(SIGTERM).exits(0)
    assert values(disk.file) == restored() == {"good", "later"}
    assert restored(URL, "--at", bad_version) == {"bad"}
    assert not histories()


@case
def a_folder_is_put_back_while_stopped():
    """A folder that was put back while stopped replaces the backup only on request."""
    disk = new_file(Disk(), "good")
    start(disk).started().signal(SIGTERM).exits(0)
    copy = save_folder(disk)
    execute(disk.file, "UPDATE t SET v = 'bad'")
    start(disk).started().signal(SIGTERM).exits(0)

    put_back(disk, copy)

    assert not start(disk).exits(1).logs("--rebuild-store").commits()
    assert values(disk.file) == {"good"}
    assert restored() == {"bad"}
    start(disk, "--rebuild-store").started().signal(SIGTERM).exits(0)
    assert values(disk.file) == restored() == {"good"}


@case
def a_volume_is_rolled_back():
    """A start on an old snapshot of the volume is refused until its files are moved away."""
    disk = new_file(Disk(), "good")
    start(disk).started().signal(SIGTERM).exits(0)
    snapshot = block_copy(disk)
    execute(disk.file, "UPDATE t SET v = 'bad'")
    start(disk).started().signal(SIGTERM).exits(0)

    assert not start(snapshot).exits(1).logs("move the file and its store away").commits()

    assert values(snapshot.file) == {"good"}
    put_back(snapshot, pathlib.Path(tempfile.mkdtemp(dir=HOME)))
    start(snapshot).started().signal(SIGTERM).exits(0)
    assert values(snapshot.file) == {"bad"}


@case
def a_store_that_was_put_back_replaces_the_history_and_reports_it():
    """A store that is put back replaces the history, and the lost commits are reported."""
    disk = Disk()
    store = disk.path / "app.maniac"
    maniac("sql", store, "--create", "CREATE TABLE t AS SELECT 'good' AS v")
    owner = start(disk, database='store = "app.maniac"').logs("running at version")
    await_backup(owner, {"good"})
    copy = save_folder(disk)
    maniac("sql", store, "UPDATE t SET v = 'bad'")
    await_backup(owner, {"bad"})

    put_back(disk, copy)

    await_backup(owner, {"good"})
    eventually(lambda: "diverged history" in await_health(owner, 503))
    assert [restored(url) for url in histories()] == [{"bad"}]
    owner.signal(SIGTERM).exits(0)


@case
def pocketbase_restores_its_own_backup():
    """The backup follows when PocketBase restores one of its own backups."""
    disk = Disk()
    program = ROOT / ".venv/hosts/pocketbase/bin/pocketbase"
    data = disk.path / "pb_data"
    login = {"identity": "ada@example.com", "password": "a long password"}
    upsert = [program, "superuser", "upsert", *login.values(), f"--dir={data}"]
    subprocess.run(upsert, check=True, capture_output=True)
    address, headers, api = web_client()
    server = [program, "serve", f"--http={address}", f"--dir={data}", "--automigrate=false"]
    owner = start(disk, application=server, database=f'file = "{data}/data.db"').logs("following")

    path = "collections/_superusers/auth-with-password"
    session = eventually(lambda: api("POST", path, **login), retried=OSError)
    headers["Authorization"] = session["token"]
    api("POST", "collections", name="t", fields=[{"name": "v", "type": "text"}])
    api("POST", "collections/t/records", v="good")
    await_backup(owner, {"good"})
    api("POST", "backups", name="good.zip")
    api("POST", "collections/t/records", v="bad")
    await_backup(owner, {"good", "bad"})

    api("POST", "backups/good.zip/restore")
    eventually(lambda: api("GET", "collections/t/records")["totalItems"] == 1, retried=OSError)
    api("POST", "collections/t/records", v="later")

    await_backup(owner, {"good", "later"})
    await_health(owner)
    owner.signal(SIGTERM).exits(0)
    start(disk, database=f'file = "{data}/data.db"').started().signal(SIGTERM).exits(0)
    assert values(data / "data.db") == restored() == {"good", "later"}


def set_page_size(disk, size):
    execute(disk.file, f"PRAGMA journal_mode = DELETE; PRAGMA page_size = {size}; VACUUM")
    execute(disk.file, "PRAGMA journal_mode = WAL")


@case
def a_new_page_size():
    """A new page size starts a new history, which keeps the retention and the encryption."""
    (HOME / "key").write_bytes(os.urandom(32))
    os.environ["MANIAC_KEYFILE"] = str(HOME / "key")
    disk = new_file(Disk(), "small")
    maniac("follow", disk.file, "--once", "--retention", "30 days")
    owner = start(disk).started()
    await_backup(owner, {"small"})

    set_page_size(disk, 65536)
    insert(disk, "large")

    await_backup(owner, {"small", "large"})
    await_health(owner)
    assert [restored(url) for url in histories("replaced")] == [{"small"}]
    status = maniac("status", disk.file)
    for text in "need a resync", "app.db.maniac.replaced-1", "30 days", "Encrypted:  yes":
        assert text in status, status
    owner.signal(SIGTERM).exits(0)
    new_disk = Disk()
    start(new_disk).started().signal(SIGTERM).exits(0)
    assert values(new_disk.file) == {"small", "large"}


@case
def a_new_page_size_while_stopped():
    """A page size that has changed while stopped starts a new history if the file is current."""
    disk = new_file(Disk(), "first")
    start(disk).started().signal(SIGTERM).exits(0)
    set_page_size(disk, 1024)
    insert(disk, "second")
    start(disk).started().signal(SIGTERM).exits(0)
    assert restored() == {"first", "second"}

    # This file lacks a row of the bucket, so only the operator can let it replace the history.
    successor = start(Disk()).started()
    insert(successor.disk, "third")
    successor.signal(SIGTERM).exits(0)
    set_page_size(disk, 8192)
    start(disk).exits(1).logs("--rebuild-store")
    assert "third" in restored()
    start(disk, "--rebuild-store").started().signal(SIGTERM).exits(0)
    assert restored() == {"first", "second"}
    assert "third" in restored(histories("replaced")[-1])


@case
def a_new_page_size_beside_another_instance():
    """A new page size keeps earlier versions, and does not override a successor's history."""
    standby = new_file(Disk(), "first")
    start(standby).started().signal(SIGTERM).exits(0)
    disk = Disk()
    owner = start(disk).started()
    before_the_change = datetime.datetime.now(datetime.UTC).isoformat()
    set_page_size(disk, 1024)
    insert(disk, "second")
    await_backup(owner, {"first", "second"})
    refusal = maniac("restore", URL, "a.db", "--at", before_the_change, code=4)
    earlier_history = re.search(r"An earlier history is in (\S+)", refusal)[1]
    assert restored(earlier_history, "--at", f"{before_the_change} or before") == {"first"}

    disk.set_online(False)
    set_page_size(disk, 8192)
    insert(disk, "cut off")
    successor = start(standby).started()
    disk.set_online(True)

    owner.exits(1).logs("uploaded as a diverged history")
    assert restored(*histories()) == {"first", "second", "cut off"}
    assert values(standby.file) == {"first", "second"}
    successor.signal(SIGTERM).exits(0)


@case
def a_corrupt_version_is_restored_with_a_warning():
    disk = new_file(Disk(), "good")
    maniac("follow", disk.file, "--remote", URL, "--once")
    with open(disk.file, "r+b") as file:
        os.pwrite(file.fileno(), b"\xff" * 4096, 4096)
    maniac("follow", disk.file, "--remote", URL, "--once", code=3)

    warning = maniac_errors("restore", URL, "a.db")

    assert restored(URL, "--at", re.search(r"--at (\S+)`", warning)[1]) == {"good"}


@case
def a_bad_file_keeps_the_history():
    """A missing, empty or corrupt file makes the backup unhealthy, and replaces nothing."""
    disk = new_file(Disk(), "good")
    owner = start(disk).started()
    await_backup(owner, {"good"})
    execute("corrupt.db", "PRAGMA page_size = 1024; CREATE TABLE t AS SELECT zeroblob(9000) AS v")
    with open("corrupt.db", "r+b") as file:
        os.pwrite(file.fileno(), b"\xff" * 1024, 1024)
    pathlib.Path("empty.db").touch()

    for bad_file in None, "empty.db", "corrupt.db":
        put_back(disk, pathlib.Path(tempfile.mkdtemp(dir=HOME)))
        if bad_file:
            os.rename(bad_file, disk.file)
        await_health(owner, 503)
        outlast_the_lease()
        await_health(owner, 503)
        assert restored() == {"good"}
        assert not histories("replaced")

    owner.logs("is corrupt, so it does not replace")


@case
def a_diverged_history_is_a_problem_until_it_is_acknowledged():
    """A diverged history makes the owner unhealthy until the operator acknowledges it."""
    old = Instance().started()
    await_backup(old, old.commits())
    old.disk.set_online(False)
    owner = start(Disk(), application=APPLICATION).started()
    # The old instance has let its lease expire, which is a problem of its own.
    assert "did not finish" in await_health(owner, 503)
    maniac("histories", URL, "--acknowledge")
    await_health(owner)

    commit(old).disk.set_online(True)
    old.exits(1)

    assert "diverged history" in await_health(owner, 503)
    metrics = scrape(dashboard(owner))
    assert metrics["backup_diverged_histories"] == [1]
    assert metrics["backup_up"] == [1]
    assert "maniac histories" in maniac_errors("status", owner.disk.file)
    maniac("histories", URL, "--acknowledge")
    await_health(owner)
    assert old.commits() <= restored(*histories())

    # Further commits make it a problem again, also for the next process on another disk.
    owner.signal(SIGTERM).exits(0)
    insert(old.disk, "unseen")
    start(old.disk).exits(1)
    again = start(old.disk).started().logs("is kept as")
    eventually(lambda: "diverged history" in await_health(again, 503))
    assert "unseen" in values(f"{old.disk.file}.replaced-1") - values(old.disk.file)
    assert "app.db.replaced-1" in maniac("status", old.disk.file, code=3)
    assert "app.db.replaced-1" in maniac("erase", old.disk.file)
    shutil.rmtree(PREFIX / "aside")
    await_health(again)
    again.signal(SIGTERM).exits(0)


def maniac_errors(*arguments):
    """Runs a `maniac` command, and returns its standard error whatever its exit code."""
    return subprocess.run([MANIAC, *arguments], capture_output=True, text=True).stderr


@case
def an_unreachable_bucket_is_a_problem_of_the_backup():
    """A service whose bucket is down starts, and reports the backup but not the store as down."""
    disk = new_file(Disk(), "first")
    disk.set_online(False)
    config = f'[[database]]\nfile = "app.db"\nremote = "{disk.url}"\n[dashboard]\nport = 0\n'
    (disk.path / "maniac.toml").write_text(config)

    service = Instance(disk=disk, command=[MANIAC, "serve", "maniac.toml"])

    url = dashboard(service)
    eventually(lambda: (scrape(url)["backup_up"], scrape(url)["store_up"]) == ([0], [1]))
    disk.set_online(True)
    await_health(service)
    service.signal(SIGTERM).exits(0)


@case
def smoke_a_recovery_by_time_cannot_be_misread():
    """A time without a zone is accepted only where local time is always UTC."""

    def follow():
        maniac("follow", disk.file, "--remote", URL, "--once")

    disk = new_file(Disk(), "good")
    follow()
    utc = datetime.datetime.now(datetime.UTC)
    time.sleep(0.1)
    insert(disk, "bad")
    follow()
    without_zone = utc.replace(tzinfo=None).isoformat()
    local = (utc + datetime.timedelta(hours=2)).replace(tzinfo=None).isoformat()

    os.environ["TZ"] = "EET-2"
    refusal = maniac("restore", URL, "a.db", "--at", local, code=2)
    advised = re.search(r"Write (\S+) for local time", refusal)[1]
    # Nothing followed the file at that time.
    assert restored(URL, "--at", f"{advised} or before") == {"good"}
    assert "in the future" in maniac("restore", URL, "a.db", "--at", f"{local}Z", code=2)
    for verb, *arguments in ["export", "a.db", "--at"], ["branch", "b", "--at"], ["tag", "t"]:
        assert "no zone" in maniac(verb, disk.file, *arguments, local, code=2)
    assert "no zone" in maniac("reset", f"{disk.file}.maniac", local, code=1)

    # London has the offset of UTC in winter only.
    os.environ["TZ"] = "GMT0BST,M3.5.0/1,M10.5.0"
    assert "no zone" in maniac("restore", URL, "a.db", "--at", "2026-01-01 12:00", code=2)

    os.environ["TZ"] = "UTC0"
    chosen = rf"the newest version at {without_zone[:19]}\S*Z is 1, which was committed at 2"
    for command in [
        ["restore", URL, "a.db"],
        ["restore", URL, "b.maniac"],
        ["restore", f"{disk.file}.maniac", "c.db"],
        ["export", disk.file, "d.db"],
    ]:
        errors = maniac_errors(*command, "--at", f"{without_zone} or before")
        assert re.search(chosen, errors), errors
    assert values("a.db") == values("c.db") == values("d.db") == {"good"}


@case
def the_application_cannot_read_the_key_from_its_parents_as_root():
    """The application finds the key neither in its own environment nor in its parents'."""
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o777)
        for program in MANIAC, DIST / "maniac.so":
            shutil.copy(program, directory)
        # The last command shows that such a search finds what it can read.
        search = 'sleep 1; grep -ls "$0" /proc/[0-9]*/environ; CONTROL=$0 grep -c "$0" /proc/self/environ'
        key = os.urandom(32).hex()
        done = subprocess.run(
            ["./maniac", "run", "app.db", "--remote", f"file://{directory}/bucket", "--"]
            + ["sh", "-c", search, key],
            cwd=directory,
            env={"MANIAC_KEY": key, "PATH": os.environ["PATH"]},
            user=65534,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )

    assert (done.returncode, done.stdout) == (0, "1\n"), done


run_case(globals())
