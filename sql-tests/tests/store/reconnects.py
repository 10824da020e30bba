"""Processes that close a store and open it again. Arguments: the SQLite extension, and the name of a case."""

import os
import pathlib
import shutil
import sqlite3
import subprocess
import sys

from cases import case, run_case
from descriptors import open_paths
from polling import eventually

loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])


def request(sql, name="shop.maniac", parameters=""):
    """Connects, runs statements, closes, and returns the last result."""
    db = sqlite3.connect(f"file:{name}?vfs=maniac{parameters}", uri=True, isolation_level=None)
    try:
        for statement in sql.split(";"):
            rows = db.execute(statement).fetchall()
        return rows
    finally:
        db.close()


def create(value, name="shop.maniac", parameters=""):
    request(
        f"PRAGMA synchronous = OFF; CREATE TABLE t(x); INSERT INTO t VALUES ('{value}')",
        name,
        parameters,
    )


def values(name="shop.maniac"):
    return [value for (value,) in request("SELECT x FROM t", name)]


def open_files():
    """Returns the files below the current directory that this process has open."""
    return [path for path in open_paths() if pathlib.Path(path).is_relative_to(os.getcwd())]


def insert():
    """Writes to the store. `other_process` runs this in a process of its own."""
    request(
        "INSERT INTO t VALUES ('other'); SELECT maniac_checkpoint(); INSERT INTO t VALUES ('later')"
    )


@case
def other_process():
    """A new connection sees what another process has committed since the last one closed."""
    create("own")

    subprocess.run([sys.executable, *sys.argv[:2], "insert"], check=True)
    request("INSERT INTO t VALUES ('last')")

    assert values() == ["own", "other", "later", "last"]
    assert len(request("SELECT * FROM maniac_changes(0, maniac_head())")) == 4


@case
def deleted():
    """A store that is deleted after its last connection has closed does not come back."""
    create("old")

    shutil.rmtree("shop.maniac")

    assert request("SELECT count(*) FROM sqlite_schema") == [(0,)]
    create("new")
    assert values() == ["new"]


@case
def replaced():
    """A new connection opens the store that has the name now."""
    create("old")
    create("new", "other.maniac")

    os.rename("shop.maniac", "moved.maniac")
    os.rename("other.maniac", "shop.maniac")

    request("INSERT INTO t VALUES ('more')")
    assert values() == ["new", "more"]
    assert values("moved.maniac") == ["old"]


@case
def overwritten():
    """The files are restored in place from a copy, whose history has diverged."""
    create("first")
    shutil.copytree("shop.maniac", "copy.maniac")
    request("INSERT INTO t VALUES ('copy')", "copy.maniac")
    request("INSERT INTO t VALUES ('shop')")

    shutil.copytree("copy.maniac", "shop.maniac", dirs_exist_ok=True)
    request("INSERT INTO t VALUES ('last')")

    assert values() == ["first", "copy", "last"]


@case
def wrong_key():
    """A store that has just been closed does not open without its key."""
    for name in "ab":
        pathlib.Path(name).write_text(name * 64)
    for parameters in ["", "&keyfile=b"]:
        shutil.rmtree("shop.maniac", ignore_errors=True)
        create("secret", parameters="&keyfile=a")
        try:
            request("SELECT x FROM t", parameters=parameters)
        except sqlite3.Error:
            continue
        raise AssertionError(f"a closed store was opened with {parameters!r}")


@case
def forked():
    """Children that inherit an idle store commit beside their parent, and close its files."""
    create("parent")
    children = []
    for _ in range(4):
        child = os.fork()
        if child == 0:
            for _ in range(10):
                request("PRAGMA busy_timeout = 60000; INSERT INTO t VALUES ('child')")
            eventually(lambda: not open_files())
            os._exit(0)
        children.append(child)
        request("PRAGMA busy_timeout = 60000; INSERT INTO t VALUES ('parent')")

    assert [os.waitpid(child, 0)[1] for child in children] == [0] * 4
    assert values().count("parent") == 5
    assert values().count("child") == 40


@case
def many_stores():
    """Few stores stay idle at a time, and finally they leave no file, thread or mapping."""
    threads = len(os.listdir("/proc/self/task"))
    for n in range(1000):
        create(n, f"{n}.maniac")
        if n % 50 == 0:
            assert len(open_files()) < 100

    assert open_files(), "the last stores are idle"
    eventually(lambda: not open_files() and len(os.listdir("/proc/self/task")) == threads)
    assert ".maniac" not in pathlib.Path("/proc/self/maps").read_text()


run_case(globals())
