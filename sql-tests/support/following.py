"""Helpers for tests in which an application writes to app.db while `maniac follow` runs."""

import contextlib

from harness import connect, contents, value

STORE = "app.db.maniac"
#: A command with this prefix gets no file events.
WITHOUT_INOTIFY = [
    "unshare",
    "-r",
    "sh",
    "-c",
    'echo 0 >/proc/sys/user/max_inotify_instances && exec "$@"',
    "-",
]


def create(*pragmas, name="app.db", journal_mode="wal"):
    """Returns a connection to a new application database with the table t."""
    db = connect(name)
    for pragma in (*pragmas, f"journal_mode = {journal_mode}", "synchronous = NORMAL"):
        db.execute(f"PRAGMA {pragma}").fetchall()
    db.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
    return db


def store(parameters=""):
    """Returns a connection to the existing store of app.db."""
    return connect(f"{STORE}?vfs=maniac&mode=rw{parameters}")


def catch_up():
    """Waits until the store has all commits, and returns its version."""
    with contextlib.closing(store()) as db:
        return value(db, "SELECT maniac_follow('app.db')")


def kinds(after=0):
    """Waits until the store has all commits, and returns the kind of each version after `after`."""
    catch_up()
    with contextlib.closing(store()) as db:
        return [
            kind for (kind,) in db.execute("SELECT kind FROM maniac_log WHERE version > ?", [after])
        ]


def assert_equal_to_file():
    """Waits until the store has all commits, and asserts that it is sound and equals app.db."""
    catch_up()
    with contextlib.closing(store()) as copy, contextlib.closing(connect()) as original:
        assert contents(copy) == contents(original), "the store differs from the file"
        assert value(copy, "PRAGMA integrity_check") == "ok"
