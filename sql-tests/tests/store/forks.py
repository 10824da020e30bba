"""Processes that fork while they use a store. Arguments: the SQLite extension, and the name of a case."""

import concurrent.futures
import contextlib
import fcntl
import http.client
import multiprocessing
import os
import pathlib
import signal
import socket
import sqlite3
import sys
import threading
import unittest

from cases import case, run_case
from polling import eventually

loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])
FORKING = multiprocessing.get_context("fork")
BUCKET = pathlib.Path("bucket").absolute().as_uri()
raises = unittest.TestCase().assertRaisesRegex


def connect(name="shop.maniac"):
    return sqlite3.connect(f"file:{name}?vfs=maniac", uri=True, isolation_level=None, timeout=120)


def create():
    db = connect()
    db.executescript("PRAGMA synchronous = NORMAL; CREATE TABLE t(id INTEGER PRIMARY KEY, x)")
    return db


def insert(value=0):
    with contextlib.closing(connect()) as db:
        db.execute("INSERT INTO t(x) VALUES (?)", [value])


def count(db):
    return db.execute("SELECT count(*) FROM t").fetchall()[0][0]


def in_child(work):
    """Runs a function in a forked child, and returns its standard error."""

    def run():
        signal.alarm(60)
        os.dup2(os.open("stderr", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 2)
        work()

    child = FORKING.Process(target=run)
    child.start()
    child.join()
    printed = pathlib.Path("stderr").read_text()
    assert child.exitcode == 0, (child.exitcode, printed)
    return printed


@case
def an_inherited_connection_names_the_fork():
    """A child cannot use an inherited connection, and does not disturb the parent's use."""
    db = create()

    def use():
        for sql in "INSERT INTO t(x) VALUES (1)", "DELETE FROM t":
            raises(sqlite3.Error, "", db.execute, sql)
        raises(sqlite3.Error, "forked", db.execute, "SELECT maniac_checkpoint()")
        db.close()
        assert count(connect()) == 0

    assert in_child(db.close) == ""
    assert in_child(use).count("forked") == 1

    # The same holds while the parent has a transaction open.
    db.execute("BEGIN IMMEDIATE")
    assert "fork" in in_child(use)
    db.execute("INSERT INTO t(x) VALUES (1)")
    assert "fork" in in_child(lambda: raises(sqlite3.Error, "", db.execute, "COMMIT"))
    db.execute("COMMIT")
    assert count(connect()) == 1


@case
def during_an_open():
    """Another thread holds the lock on the table of open stores, while it waits for a file lock."""
    create().close()
    in_child(lambda: connect("other.maniac").execute("CREATE TABLE t(x)"))

    with open("other.maniac/LOCK", "r+") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        threading.Thread(target=connect, args=["other.maniac"]).start()
        inode = f":{os.stat(lock.name).st_ino} "
        eventually(lambda: any("->" in line and inode in line for line in open("/proc/locks")))
        in_child(insert)


@case
def during_a_sync():
    """The thread of maniac_sync merges rows, and so often holds the mutex of SQLite's allocator."""
    db = create()
    db.executescript(
        f"SELECT maniac_push('{BUCKET}'); SELECT maniac_clone('{BUCKET}', 'clone.maniac')"
    )
    db.executescript("""
        WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) INSERT INTO t SELECT i, i FROM n;
        SELECT maniac_push()""")
    clone = connect("clone.maniac")
    clone.executescript("INSERT INTO t VALUES (0, 0); SELECT maniac_sync('1 hour')")

    eventually(
        lambda: in_child(lambda: count(connect("clone.maniac"))) == "" and count(clone) > 1,
        interval=0,
    )


@case
def pool():
    """Workers inherit the key, and upload with threads of their own."""
    loader.execute("SELECT maniac_key(randomblob(32))").fetchall()
    db = create()
    db.execute("SELECT maniac_remote(?)", [BUCKET]).fetchall()

    with FORKING.Pool(2, maxtasksperchild=1) as workers:
        workers.map_async(insert, range(6), 1).get(120)

    db.executescript(
        f"SELECT maniac_wait_remote(); SELECT maniac_restore('{BUCKET}', 'copy.maniac')"
    )
    assert count(connect("copy.maniac")) == 6


def daemonize(work):
    """Runs a function in a child that has reused all descriptors. Its files must stay its own."""

    def run():
        os.closerange(3, 1024)
        names = [f"own{number}" for number in range(64)]
        files = [os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) for name in names]
        work()
        worker = os.fork()
        if worker == 0:
            for file in files:
                os.write(file, b"worker,")
            os._exit(0)
        assert os.waitpid(worker, 0)[1] == 0
        for file in files:
            os.write(file, b"daemon")
        assert {pathlib.Path(name).read_bytes() for name in names} == {b"worker,daemon"}

    return in_child(run)


@case
def smoke_daemon_after_a_close():
    """A daemon can use a store that its parent has closed."""
    create().close()
    daemonize(insert)
    assert count(connect()) == 1


@case
def smoke_daemon_with_a_connection():
    """A daemon that closes an inherited connection does not close its own files by that."""
    db = create()

    def insert_and_close():
        insert()
        db.close()

    daemonize(insert_and_close)

    assert count(db) == 1


@case(MANIAC_LOG="info")
def smoke_daemon_logs():
    """The caller sets MANIAC_LOG to info."""
    printed = daemonize(lambda: create().execute("SELECT maniac_checkpoint()").fetchall())
    log = os.environ.get("MANIAC_LOG_FILE")
    assert "checkpoint" in (pathlib.Path(log).read_text() if log else printed)


@case
def smoke_closed_standard_streams():
    """A store's files never take the descriptors of closed standard streams."""

    def print_beside_a_store():
        os.closerange(0, 3)
        db = create()
        db.execute("INSERT INTO t(x) VALUES (1)")
        for stream in range(3):
            raises(OSError, "Bad file descriptor", os.write, stream, b"a message")

    in_child(print_beside_a_store)
    assert count(connect()) == 1


def application():
    """Gunicorn's master calls this, and keeps the connection."""
    application.db = create()

    def respond(_, start_response):
        insert(os.getpid())
        start_response("200 OK", [])
        return []

    return respond


@case
def gunicorn():
    """Workers that Gunicorn forks from a master with an open connection can all write."""
    sys.path.append(str(pathlib.Path(__file__).parents[3] / ".venv/hosts/orms"))
    from gunicorn.app.wsgiapp import run

    def request(_):
        client = http.client.HTTPConnection(*listener.getsockname(), timeout=120)
        client.request("GET", "/")
        return client.getresponse().status

    listener = socket.create_server(("127.0.0.1", 0))
    options = f"--preload --workers=2 --max-requests=3 --no-control-socket --bind=fd://{listener.fileno()}"
    sys.argv[1:] = [*options.split(), "__main__:application()"]
    master = FORKING.Process(target=run)
    master.start()

    try:
        with concurrent.futures.ThreadPoolExecutor(2) as clients:
            assert set(clients.map(request, range(12))) == {200}
    finally:
        master.terminate()
        master.join()

    counts = connect().execute("SELECT count(*), count(DISTINCT x) >= 4 FROM t").fetchall()
    assert counts == [(12, 1)]


@case(MANIAC_LOG="info", MANIAC_LOG_FILE="maniac.log")
def smoke_daemon_logs_to_a_file():
    smoke_daemon_logs()


run_case(globals())
