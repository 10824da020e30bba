"""Connections that outlive a checkpoint, their store, or another writer's progress.

Arguments: the SQLite extension, and the name of a case.
"""

import contextlib
import multiprocessing
import os
import pathlib
import shutil
import signal
import sqlite3
import struct
from concurrent.futures import ThreadPoolExecutor

from cases import case, run_case
from harness import connect, fails, maniac, maniac_json, value
from polling import eventually

STORE = "shop.maniac"
#: The offset of the append lock in `HEAD`. See docs/format.md.
APPEND_LOCK = 220
processes = multiprocessing.get_context("fork")


def open_store(branch="main", timeout=0, name=STORE):
    return connect(f"{name}?vfs=maniac&quiet=1&branch={branch}", timeout)


def last_error(db):
    return value(db, "SELECT maniac_last_error()")


def write_for_ever(synchronous):
    db = open_store("other")
    db.execute(f"PRAGMA synchronous = {synchronous}")
    while True:
        with contextlib.suppress(sqlite3.OperationalError):
            db.execute("REPLACE INTO t VALUES (1, randomblob(50000))")


@contextlib.contextmanager
def suspended_writer(synchronous, is_wanted_moment):
    """Yields the id of a process that writes to the branch `other`, and is suspended."""
    maniac("sql", STORE, "--create", "CREATE TABLE t(id INTEGER PRIMARY KEY, body)")
    maniac("sql", STORE, "SELECT maniac_branch_create('other'), maniac_branch_create('third')")
    writer = processes.Process(target=write_for_ever, args=[synchronous], daemon=True)
    writer.start()

    def suspend():
        os.kill(writer.pid, signal.SIGSTOP)
        os.waitpid(writer.pid, os.WUNTRACED)
        if is_wanted_moment():
            return True
        os.kill(writer.pid, signal.SIGCONT)
        return False

    try:
        eventually(suspend, interval=0.002)
        yield writer.pid
    finally:
        writer.kill()


def holds_append_lock():
    return struct.unpack_from("<I", pathlib.Path(STORE, "HEAD").read_bytes(), APPEND_LOCK) != (0,)


def holds_only_sync_lock():
    """Byte 2 of `LOCK` is the sync lock, which the kernel may list together with byte 3."""
    inode = os.stat(f"{STORE}/LOCK").st_ino
    locks = [line.split() for line in pathlib.Path("/proc/locks").read_text().splitlines()]
    starts = [lock[6] for lock in locks if lock[5].endswith(f":{inode}")]
    return "2" in starts and not holds_append_lock()


def insert(branch, timeout):
    with contextlib.closing(open_store(branch, timeout)) as db:
        db.execute("INSERT INTO t(body) VALUES ('patient')")


@case
def suspended_in_an_append():
    """While a suspended writer holds the append lock, others fail or wait, and can read."""
    with suspended_writer("OFF", holds_append_lock) as writer, ThreadPoolExecutor() as threads:
        patient = threads.submit(insert, "third", timeout=600)

        def execute_all(statements):
            for statement in statements:
                db.execute(statement)

        db = open_store()
        for statements in (
            ["INSERT INTO t VALUES (2, 0)"],
            ["BEGIN", "INSERT INTO t VALUES (3, 0)", "COMMIT"],
        ):
            fails(lambda statements=statements: execute_all(statements), "locked")
            assert "nothing was committed" in last_error(db)
            assert not db.in_transaction
        assert not patient.done()
        # A reader that closes the store must not wait for the lock to write a checkpoint.
        assert maniac_json("sql", STORE, "SELECT count(*) AS n FROM t") == [{"n": 0}]
        assert str(writer) in maniac("status", STORE)

        os.kill(writer, signal.SIGCONT)
        patient.result()
        assert value(db, "SELECT count(*) FROM t") == 0
        db.execute("INSERT INTO t VALUES (2, 0)")


@case
def suspended_in_an_fsync():
    """A suspended writer that holds only the sync lock does not block other branches."""
    with suspended_writer("FULL", holds_only_sync_lock):
        for _ in range(3):
            insert("main", timeout=0)

        durability = (
            "SELECT written_version = durable_version FROM maniac_durability WHERE branch = 'main'"
        )
        assert value(open_store(), durability) == 1


def hold_lock(has_lock):
    db = open_store()
    db.execute("BEGIN IMMEDIATE")
    has_lock.set()
    signal.pause()


@case
def smoke_a_blocked_writer_learns_who_holds_the_lock():
    """A blocked writer learns which process holds the lock, which ends with that process."""
    maniac("sql", STORE, "--create", "CREATE TABLE t(x)")
    has_lock = processes.Event()
    holder = processes.Process(target=hold_lock, args=[has_lock], daemon=True)
    holder.start()
    has_lock.wait()
    db = open_store()
    locks = "SELECT branch, node, process_id FROM maniac_write_locks"

    fails(lambda: db.execute("INSERT INTO t VALUES (1)"), "locked")
    assert f"process {holder.pid} on this machine has held" in last_error(db)
    assert db.execute(locks).fetchall() == [("main", None, holder.pid)]
    eventually(lambda: f"process {holder.pid} has held that of main" in maniac("status", STORE))
    metric = "SELECT value FROM maniac_metrics WHERE name = 'maniac_write_lock_held_seconds'"
    assert value(db, metric) >= 1

    holder.kill()
    holder.join()
    assert db.execute(locks).fetchall() == []
    db.execute("INSERT INTO t VALUES (1)")
    assert maniac_json("status", STORE)["write_locks"] == []


@case
def smoke_a_connection_to_a_deleted_store_fails():
    """Connections to a deleted store fail, except one that reads a fixed version."""
    maniac("sql", STORE, "--create", "CREATE TABLE t(x); INSERT INTO t VALUES ('old')")
    reader = open_store()
    writer = open_store()
    open_writer = open_store()
    past = connect(f"{STORE}?vfs=maniac&at=2")
    for db in reader, writer, past:
        assert value(db, "SELECT x FROM t") == "old"
    open_writer.executescript("BEGIN; INSERT INTO t VALUES ('lost')")

    shutil.rmtree(STORE)
    maniac("sql", STORE, "--create", "CREATE TABLE t(x)")

    for db, sql in (reader, "SELECT x FROM t"), (open_writer, "COMMIT"), (writer, "DELETE FROM t"):
        fails(lambda db=db, sql=sql: db.execute(sql), "unable to open")
        assert "open the store again" in last_error(db)
    assert value(past, "SELECT x FROM t") == "old"
    assert value(open_store(), "SELECT count(*) FROM t") == 0


def deleted_files():
    """Returns the deleted files of the store that this process maps or has open."""
    names = pathlib.Path("/proc/self/maps").read_text().splitlines()
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            names.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    return [name for name in names if f"{STORE}/" in name and name.endswith("(deleted)")]


@case
def idle_connections():
    """Idle connections do not keep the files that garbage collection has deleted."""
    rewrite = "UPDATE t SET body = randomblob(1000); SELECT maniac_gc(); SELECT maniac_gc()"
    db = open_store()
    db.executescript(
        "CREATE TABLE t(body); SELECT maniac_retain(0);"
        "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT 2000) INSERT INTO t SELECT 0 FROM s"
    )
    pool = []
    for _ in range(3):
        db.executescript(rewrite)
        pool.append(open_store())
        assert value(pool[-1], "SELECT count(*) FROM t") == 2000

    db.executescript(rewrite)
    assert [name for name in deleted_files() if ".pack" in name] == []

    # All connections of this process are idle while another one deletes its files.
    db.execute("UPDATE t SET body = 1 WHERE rowid = 1")
    assert value(pool[0], "SELECT count(*) FROM t") == 2000
    maniac("sql", STORE, rewrite)
    eventually(lambda: not deleted_files(), seconds=60, interval=0.5)
    assert value(pool[0], "SELECT sum(length(body)) FROM t") == 2_000_000


@case
def reset_after_a_foreign_checkpoint():
    """A connection can reset to an old branch after another process has made a checkpoint."""
    db = open_store()
    db.executescript(
        "CREATE TABLE t(a); INSERT INTO t VALUES (1); UPDATE t SET a = 2; SELECT maniac_gc();"
        "UPDATE t SET a = 3; SELECT maniac_branch_create('saved', 'main', 2)"
    )

    maniac("sql", STORE, "SELECT maniac_retain(3); SELECT maniac_checkpoint()")
    value(db, "SELECT maniac_reset('saved')")

    assert value(db, "SELECT a FROM t") == 1


def create_and_insert(name, barrier):
    barrier.wait()
    db = open_store(timeout=60, name=name)
    db.executescript("CREATE TABLE IF NOT EXISTS t(x); INSERT INTO t VALUES (1)")


@case
def smoke_an_empty_file_becomes_a_store():
    # Four processes open the same empty file at once.
    """An empty file becomes a store, unless a plain connection may be using it."""
    for round_number in range(10):
        name = f"{round_number}.maniac"
        pathlib.Path(name).touch()
        barrier = processes.Barrier(4)
        openers = [
            processes.Process(target=create_and_insert, args=[name, barrier]) for _ in range(4)
        ]
        for opener in openers:
            opener.start()
        for opener in openers:
            opener.join()
        assert maniac_json("sql", name, "SELECT count(*) AS n FROM t") == [{"n": 4}]

    # The commands that create a store accept an empty file too.
    pathlib.Path("created.maniac").touch()
    assert "maniac sql --create" in maniac("sql", "created.maniac", "SELECT 1", code=4)
    maniac("sql", "created.maniac", "--create", "CREATE TABLE t(x)")
    maniac("export", "created.maniac", "created.db")
    pathlib.Path("imported.maniac").touch()
    maniac("import", "created.db", "imported.maniac")
    assert maniac_json("sql", "imported.maniac", "SELECT count(*) AS n FROM t") == [{"n": 0}]

    # A plain connection may be using these: one has an ordinary name, and one has a journal.
    plain = sqlite3.connect("busy.maniac", isolation_level=None)
    plain.executescript("BEGIN; CREATE TABLE t(x)")
    pathlib.Path("app.db").touch()
    for name in "app.db", "busy.maniac":
        fails(lambda name=name: open_store(name=name), "unable to open")
        assert "Delete the file" in last_error(sqlite3.connect(":memory:"))
    plain.execute("COMMIT")
    assert value(sqlite3.connect("busy.maniac"), "SELECT count(*) FROM t") == 0
    os.remove("app.db")
    open_store(name="app.db").execute("CREATE TABLE t(x)")


@case
def the_advice_to_import_works():
    """A plain file becomes a store, and a store becomes an encrypted one, as the errors say."""
    loader = sqlite3.connect(":memory:")
    sqlite3.connect("app.db").executescript("CREATE TABLE t(x); INSERT INTO t VALUES ('secret')")
    fails(lambda: open_store(name="app.db"))
    assert "maniac_import(" in last_error(loader)
    db = open_store()
    value(db, "SELECT maniac_import('app.db')")

    pathlib.Path("key").write_text(os.urandom(32).hex())
    fails(lambda: connect(f"{STORE}?vfs=maniac&quiet=1&keyfile=key"))
    assert "maniac_export it and maniac_import" in last_error(loader)
    value(db, "SELECT maniac_export('exported.db')")
    encrypted = connect("encrypted.maniac?vfs=maniac&keyfile=key")
    value(encrypted, "SELECT maniac_import('exported.db')")
    assert value(encrypted, "SELECT x FROM t") == "secret"
    files = [path for path in pathlib.Path("encrypted.maniac").rglob("*") if path.is_file()]
    assert files
    assert not any(b"secret" in path.read_bytes() for path in files)


run_case(globals())
