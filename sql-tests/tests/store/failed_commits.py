"""A COMMIT over several databases that fails leaves each of them whole, and as it was.

Arguments: the extension, and the case to run in the current directory. A limit on the size of files stands for a full disk.
"""

import glob
import os
import resource
import signal
import sqlite3
import sys

from cases import case, run_case

STORE = "file:shop.maniac?vfs=maniac"
BRANCH = STORE + "&branch=side"
PLAIN = "file:plain.db?vfs=unix"


def connect(uri, **others):
    """Opens a database, and attaches the others under their keywords' names."""
    connection = sqlite3.connect(uri, uri=True, isolation_level=None)
    for name, other in others.items():
        connection.execute(f"ATTACH '{other}' AS {name}")
    return connection


def fill(table, rows):
    """Returns a statement that inserts this many rows of 3,000 characters."""
    numbers = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})"
    return f"{numbers} INSERT INTO {table} SELECT printf('%.3000c', 'x') FROM n;"


def make(uri, rows=0, first=""):
    connect(uri).executescript(
        f"{first} CREATE TABLE t(x); INSERT INTO t VALUES ('old'); {fill('t', rows + 1)}"
    )


def shown(uri):
    """Checks a database's integrity, and returns a summary of its rows."""
    connection = connect(uri)
    assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)], uri
    return connection.execute("SELECT substr(x, 1, 5), count(*) FROM t GROUP BY 1").fetchall()


def fails(connection, sql, max_bytes, uris):
    """Asserts that the commit of `sql` fails at this file size, and changes none of `uris`."""
    before = [shown(uri) for uri in uris]
    connection.executescript(f"BEGIN; {sql}")

    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (max_bytes, limits[1]))
    try:
        connection.execute("COMMIT")
    except sqlite3.OperationalError:
        pass
    else:
        raise AssertionError("the commit has not failed")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    assert [shown(uri) for uri in uris] == before
    assert not glob.glob("*-mj*")


def with_a_branch():
    make(STORE)
    connect(STORE).execute("SELECT maniac_branch_create('side')")


@case
def store_is_full():
    """A commit to two branches of a full store changes neither, and later commits work."""
    with_a_branch()
    both = connect(STORE, side=BRANCH)

    fails(both, fill("main.t", 300) + "UPDATE side.t SET x = 'bad';", 100_000, [STORE, BRANCH])

    # It has the change counter of what was rolled back.
    connect(BRANCH).execute("INSERT INTO t VALUES ('other')")
    both.execute("INSERT INTO side.t VALUES ('mine')")
    assert shown(BRANCH) == [("mine", 1), ("old", 1), ("other", 1), ("xxxxx", 1)]


@case
def store_is_full_beside_a_file():
    """If the store is full, the plain file in the same commit stays unchanged."""
    make(STORE)
    make(PLAIN)

    fails(
        connect(STORE, plain=PLAIN),
        fill("main.t", 300) + "UPDATE plain.t SET x = 'bad';",
        100_000,
        [STORE, PLAIN],
    )


@case
def file_is_full():
    """If the plain file is full, both branches in the same commit stay unchanged."""
    with_a_branch()
    make(PLAIN, 1000)

    sql = "UPDATE main.t SET x = 'bad'; UPDATE side.t SET x = 'bad';" + fill("plain.t", 100)
    fails(
        connect(STORE, side=BRANCH, plain=PLAIN),
        sql,
        os.path.getsize("plain.db") + 8192,
        [STORE, BRANCH, PLAIN],
    )


@case
def file_is_full_after_a_store_has_shrunk():
    """If the plain file is full, a store that the same commit has shrunk gets its pages back."""
    make(STORE, 50, "PRAGMA auto_vacuum = FULL;")
    connect(STORE).executescript("CREATE TABLE u(x);" + fill("u", 50))
    make(PLAIN, 1000)

    sql = "DELETE FROM store.t;" + fill("plain.t", 100)
    fails(
        connect(":memory:", store=STORE, plain=PLAIN),
        sql,
        os.path.getsize("plain.db") + 8192,
        [STORE, PLAIN],
    )


signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])
run_case(globals())
