"""Ways to open stores and files that must not do harm. Arguments: the SQLite extension, and the name of a case."""

import ctypes
import os
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from cases import case, run_case

loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])


def connect(parameters=""):
    uri = f"file:shop.maniac?vfs=maniac{parameters}"
    return sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)


def plain():
    db = sqlite3.connect("plain.db", isolation_level=None)
    db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t(x); INSERT INTO t VALUES (1)")
    return db


def refused(db, sql, words):
    """Asserts that a statement fails, with `words` in its error or in the last error."""
    try:
        db.execute(sql).fetchall()
    except sqlite3.Error as error:
        if words:
            message = f"{error} {db.execute('SELECT maniac_last_error()').fetchone()}"
            assert words in message, message
    else:
        raise AssertionError(f"{sql} was not refused")


@case
def shared_cache():
    """Connections stay isolated from each other although they ask for a shared cache."""
    connect().executescript(
        "CREATE TABLE t(x); INSERT INTO t VALUES (1); SELECT maniac_branch_create('dev')"
    )
    connect("&branch=dev").execute("UPDATE t SET x = 2")

    def check(parameter):
        # A pool opens its connections concurrently.
        with ThreadPoolExecutor(8) as threads:
            pool = list(threads.map(connect, [parameter, f"{parameter}&branch=dev"] * 16))
        assert [db.execute("SELECT x FROM t").fetchone()[0] for db in pool] == [1, 2] * 16
        pool[0].executescript("BEGIN; UPDATE t SET x = 3")
        assert pool[2].execute("SELECT x FROM t").fetchall() == [(1,)]
        pool[0].execute("UPDATE t SET x = 1").execute("COMMIT")
        assert pool[0].execute("PRAGMA page_size = 512").fetchall() == []

    check("&cache=shared")
    ctypes.CDLL(sys.modules["_sqlite3"].__file__).sqlite3_enable_shared_cache(1)
    check("")


@case
def no_locks():
    """A reader sees one snapshot although it opens the store with `nolock` or `immutable`."""
    writer = connect()
    writer.executescript(
        "CREATE TABLE a(x); CREATE TABLE b(x); INSERT INTO a VALUES (0); INSERT INTO b VALUES (0)"
    )

    for parameter in ["nolock", "immutable"]:
        reader = connect(f"&{parameter}=1")
        reader.execute("BEGIN")
        a = reader.execute("SELECT x FROM a").fetchall()
        writer.executescript("BEGIN; UPDATE a SET x = x + 1; UPDATE b SET x = x + 1; COMMIT")
        assert reader.execute("SELECT x FROM b").fetchall() == a, parameter


@case
def locks_of_a_plain_file():
    """A refused ATTACH of a plain file leaves this process's locks on that file intact."""

    def count():
        program = "import sqlite3; print(sqlite3.connect('plain.db').execute('SELECT count(*) FROM t').fetchone()[0])"
        return int(subprocess.check_output([sys.executable, "-c", program]))

    db = plain()

    refused(connect(), "ATTACH 'plain.db' AS other", "maniac_import")

    # Without our locks, that process would take itself for the last one, and delete the file with the next commit.
    assert count() == 1
    db.execute("INSERT INTO t VALUES (2)")
    assert count() == 2


@case
def import_that_waits():
    """An import waits for the write lock like any writer, and can be interrupted meanwhile."""
    plain().close()
    db = connect()
    other = connect()
    db.execute("CREATE TABLE log(x)")
    refused(
        db, "INSERT INTO log VALUES (maniac_import('plain.db'))", "inside a statement that writes"
    )

    other.execute("BEGIN IMMEDIATE")
    for timeout in [0, 50]:
        db.execute(f"PRAGMA busy_timeout = {timeout}")
        refused(db, "SELECT maniac_import('plain.db')", "database is locked")

    # Longer than any test may take: only the interrupt ends this one.
    db.execute("PRAGMA busy_timeout = 1000000000")
    done = threading.Event()

    def interrupt():
        while not done.wait(0.1):
            db.interrupt()

    interrupting = threading.Thread(target=interrupt, daemon=True)
    interrupting.start()
    refused(db, "SELECT maniac_import('plain.db')", "")
    done.set()
    interrupting.join()

    # The import succeeds once the other writer has rolled back.
    threading.Timer(1.5, other.execute, ["ROLLBACK"]).start()
    db.execute("SELECT maniac_import('plain.db')").fetchall()
    assert db.execute("SELECT x FROM t").fetchall() == [(1,)]


#: Keeps the registered VFSes alive.
COPIES = []


class Vfs(ctypes.Structure):
    """Version 2 of `sqlite3_vfs`."""

    _fields_ = [
        ("iVersion", ctypes.c_int),
        ("szOsFile", ctypes.c_int),
        ("mxPathname", ctypes.c_int),
        ("pNext", ctypes.c_void_p),
        ("zName", ctypes.c_char_p),
        ("pAppData", ctypes.c_void_p),
        ("methods", ctypes.c_void_p * 13),
    ]


def register_copy(original, name):
    """Registers a VFS that has the methods of another, but its own name and `pAppData`."""
    library = ctypes.CDLL("libsqlite3.so.0")
    library.sqlite3_vfs_find.restype = ctypes.POINTER(Vfs)
    copy = Vfs.from_buffer_copy(library.sqlite3_vfs_find(original).contents)
    copy.zName = name
    # A method that follows this pointer crashes.
    copy.pAppData = 1
    assert library.sqlite3_vfs_register(ctypes.byref(copy), 0) == 0
    COPIES.append(copy)


def use_every_method(uri):
    first = sqlite3.connect(uri, uri=True, isolation_level=None)
    second = sqlite3.connect(uri, uri=True, isolation_level=None, timeout=0.02)
    first.execute("CREATE TABLE t AS SELECT datetime('now')")
    first.enable_load_extension(True)
    first.load_extension(sys.argv[1])
    refused(first, "SELECT load_extension('./missing')", "missing")
    # The second writer sleeps until its timeout.
    first.execute("BEGIN IMMEDIATE")
    refused(second, "DELETE FROM t", "locked")
    first.execute("COMMIT")
    assert second.execute("SELECT count(*) FROM t").fetchone() == (1,)


@case
def another_vfs_reuses_the_methods():
    """PROJ builds its VFS in this way. Each copy treats names as its original does."""
    loader.execute("SELECT maniac_default_vfs()").fetchall()
    register_copy(b"maniac-default", b"both")
    register_copy(b"maniac", b"stores")

    for name, vfs in ("plain.db", "both"), ("shop.maniac", "both"), ("store.db", "stores"):
        use_every_method(f"file:{name}?vfs={vfs}")

    assert os.path.isfile("plain.db")
    assert os.path.isdir("shop.maniac")
    assert os.path.isdir("store.db")


run_case(globals())
