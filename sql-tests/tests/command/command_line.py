"""The maniac command, as a person and a script use it."""

import contextlib
import ctypes
import os
import pathlib
import pty
import re
import signal
import socket
import subprocess
import sys
import time

from cases import case, run_case
from following import create
from harness import MANIAC, ROOT, Service, connect, maniac, maniac_json, value
from polling import eventually

BUCKET = f"file://{os.getcwd()}/bucket"


def rows(path, sql, *arguments):
    """Runs `maniac sql`, and returns its rows as tuples."""
    return [tuple(row.values()) for row in maniac_json("sql", path, sql, *arguments)]


@case
def branches_and_history():
    """A file is imported, branched, merged and exported, with the command alone."""
    with contextlib.closing(create(name="shop.db")) as db:
        db.execute("INSERT INTO t VALUES (1, 'one'), (2, x'00ff')")
    assert maniac("import", "shop.db", "shop.maniac") == "Imported shop.db as version 1.\n"
    assert maniac("sql", "shop.maniac", "SELECT * FROM t") == "id  v\n1   one\n2   x'00FF'\n"

    # A diff shows the changes of a branch.
    maniac("tag", "shop.maniac", "start")
    maniac("branch", "shop.maniac", "dev")
    maniac(
        "sql",
        "shop.maniac",
        "-b",
        "dev",
        stdin="UPDATE t SET v = 'dev' WHERE id = 1; INSERT INTO t VALUES (3, 3.5)",
    )
    assert maniac_json("diff", "shop.maniac", "main", "dev")[0] == {
        "table_name": "t",
        "op": "UPDATE",
        "key": {"id": 1},
        "old": {"v": "one"},
        "new": {"v": "dev"},
    }

    # A merge reports a conflict, unless it is told which side wins.
    maniac("sql", "shop.maniac", "UPDATE t SET v = 'main' WHERE id = 1")
    conflicts = maniac_json("merge", "shop.maniac", "dev", code=3)
    assert [row["current"] for row in conflicts] == [{"v": "main"}]
    merged = maniac_json("merge", "shop.maniac", "dev", "--on-conflict", "theirs")["version"]
    assert len(maniac_json("diff", "shop.maniac", "start")) == 2

    # The log has only the versions of one branch's history, with the newest first.
    maniac("sql", "shop.maniac", "-b", "dev", "UPDATE t SET v = v + 1 WHERE id = 3;" * 40)
    last = maniac_json("log", "shop.maniac", "-n", 2)
    assert [row["version"] for row in last] == [merged, merged - 1]
    assert last[0]["tables"] == {"t": 2}
    assert maniac_json("log", "shop.maniac", "-b", "dev", "-n", 100)[-1]["version"] == 1

    # Branches and tags can be renamed, exported and deleted.
    maniac("branch", "shop.maniac", "dev", "-m", "done")
    assert [row["name"] for row in maniac_json("branch", "shop.maniac")] == ["main", "done"]
    maniac("export", "shop.maniac", "old.db", "--at", "start")
    assert value(connect("old.db"), "SELECT v FROM t") == "one"
    maniac("branch", "shop.maniac", "-d", "done")
    maniac("tag", "shop.maniac", "-d", "start")
    assert maniac_json("tag", "shop.maniac") == []
    assert maniac_json("gc", "shop.maniac", "--dry-run") == maniac_json("gc", "shop.maniac")
    assert "Version:" in maniac("status", "shop.maniac")

    # An export keeps the file's text encoding.
    create("encoding = 'UTF-16le'", name="wide.db").close()
    maniac("follow", "wide.db", "--once")
    maniac("export", "wide.db", "exported.db")
    assert value(connect("exported.db"), "PRAGMA encoding") == "UTF-16le"


@case
def errors():
    """Each kind of failure has its exit code, and a message that says what is wrong."""
    assert "there is no store or file none" in maniac("log", "none", code=4)

    # These are mistakes in names, in SQL and in the use of the command.
    maniac(
        "sql",
        "s.maniac",
        "--create",
        "CREATE TABLE t(x); CREATE TABLE u(x REFERENCES t ON DELETE CASCADE)",
    )
    error = maniac_json("sql", "s.maniac", "-b", "none", "SELECT 1", code=4)["error"]
    assert error["kind"] == "not found"
    assert error["message"].endswith("its branches are: main")
    message = maniac("sql", "s.maniac", "SELECT y FROM t", code=1)
    assert message == "maniac: sql: no such column: y\n"
    assert "add COMMIT" in maniac("sql", "s.maniac", "BEGIN; INSERT INTO t VALUES (1)", code=1)
    assert rows("s.maniac", "PRAGMA foreign_keys") == [(0,)]
    assert maniac_json("branch", "s.maniac", "--delete", code=2)["error"]["kind"] == "usage"
    assert maniac_json("diff", "s.maniac", "none", code=4)["error"], (
        "a failed query prints no part of an array"
    )
    assert "cannot name a branch" in maniac("branch", "s.maniac", "1", code=1)
    assert maniac_json("diff", "s.maniac", 1, 2), "a number is a version"

    # A failed import leaves no store.
    pathlib.Path("text").write_text("not a database")
    maniac("import", "text", "new.maniac", code=1)
    assert not os.path.exists("new.maniac")
    assert "maniac follow text" in maniac("log", "text", code=4)

    # A closed pipe ends the command quietly.
    many = "WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s) SELECT i FROM s"
    piped = subprocess.run(
        ["bash", "-o", "pipefail", "-c", f"'{MANIAC}' sql s.maniac '{many}' | head -1"],
        capture_output=True,
    )
    assert (piped.returncode, piped.stdout, piped.stderr) == (0, b"i\n", b"")

    # fsck names a damaged file.
    maniac(
        "sql", "s.maniac", "INSERT INTO t VALUES (randomblob(100000)); SELECT maniac_checkpoint()"
    )
    assert maniac_json("fsck", "s.maniac") == []
    with open(next(pathlib.Path("s.maniac/chunks").glob("*.pack")), "r+b") as pack:
        pack.seek(50_000)
        pack.write(b"corrupt")
    assert maniac_json("fsck", "s.maniac", code=3)[0]["file"].startswith("chunks/")

    # Its advice works even if SQLite cannot read the first page.
    maniac(
        "sql", "first.maniac", "--create", "CREATE TABLE t AS SELECT 7; SELECT maniac_checkpoint()"
    )
    with open(next(pathlib.Path("first.maniac/chunks").glob("*.pack")), "r+b") as pack:
        pack.seek(150)
        pack.write(b"corrupt")
    assert "page 1" in maniac("sql", "first.maniac", "SELECT * FROM t", code=1)
    checked = subprocess.run([MANIAC, "fsck", "first.maniac"], capture_output=True, text=True)
    assert "--rebuild" in checked.stderr, checked
    assert maniac_json("fsck", "first.maniac", "--rebuild") == []
    assert maniac("sql", "first.maniac", "SELECT * FROM t").split() == ["7", "7"]


@case
def help_and_completions():
    """The help, the completions and the reference all have every command."""
    listed = maniac("--help").split("Options:\n")[0]
    names = [line.split()[0] for line in listed.splitlines() if line.startswith("  ")]
    assert len(names) == 32
    script = maniac("completions", "bash")
    page = (ROOT / "docs/reference/command.md").read_text()

    subprocess.run(["bash", "-n"], input=script, text=True, check=True)
    for name in names:
        assert name in script, name
        assert f"`maniac {name}" in page, name
    assert "Examples:\n  maniac follow " in maniac("follow", "--help")


def with_frames(file):
    """Returns the bytes of a file, followed by the content of the Zstandard frames in it."""
    zstd = ctypes.CDLL("libzstd.so.1")
    data = file.read_bytes()
    frame_magic = re.escape(b"\x28\xb5\x2f\xfd")
    tails = [data[magic.start() :] for magic in re.finditer(frame_magic, data)]
    for rest in tails:
        length = max(0, zstd.ZSTD_findFrameCompressedSize(rest, ctypes.c_size_t(len(rest))))
        content = ctypes.create_string_buffer(1 << 20)
        zstd.ZSTD_decompress(content, ctypes.c_size_t(len(content)), rest, ctypes.c_size_t(length))
        data += content.raw
    return data


@case
def smoke_a_lost_machine():
    """A file is restored from its bucket alone, and followed on, with and without a key."""
    pathlib.Path("key").write_bytes(os.urandom(32))
    for key in [], ["--keyfile", "key"]:
        db = create()
        with Service("follow", "app.db", "--remote", BUCKET, *key):
            for n in range(5):
                db.execute("INSERT INTO t VALUES (?, 'secret')", [n])
            assert "follows" in maniac("sql", "app.db", "DELETE FROM t", *key, code=1)
        db.close()

        # Only a key hides the rows in the bucket.
        is_readable = any(
            b"secret" in with_frames(file)
            for file in pathlib.Path("bucket").rglob("*")
            if file.is_file()
        )
        assert is_readable != bool(key)
        subprocess.run("rm -r app.db*", shell=True, check=True)

        # A restore refuses to write beside a leftover WAL, or over a file.
        pathlib.Path("app.db-wal").touch()
        assert "would corrupt" in maniac("restore", BUCKET, "app.db", *key, code=1)
        os.remove("app.db-wal")
        assert maniac_json("restore", BUCKET, "app.db", "--if-missing", *key) == {"version": 6}
        assert maniac_json("restore", BUCKET, "app.db", "--if-missing", *key) == {"version": None}
        maniac("restore", BUCKET, "app.db", *key, code=1)

        # The restored file continues the history in the same bucket.
        with contextlib.closing(connect()) as db:
            assert value(db, "PRAGMA journal_mode") == "wal"
            assert value(db, "SELECT count(*) FROM t") == 5
            db.execute("DELETE FROM t WHERE id > 0")
        maniac("follow", "app.db", "--remote", BUCKET, "--once", *key)
        maniac("restore", BUCKET, "new.maniac", *key)
        assert rows("new.maniac", "SELECT count(*) FROM t", *key) == [(1,)]
        maniac("restore", BUCKET, "old.db", "--at", 3, *key)
        assert value(connect("old.db"), "SELECT count(*) FROM t") == 2
        assert not list(pathlib.Path().glob(".*.restoring"))
        subprocess.run("rm -r app.db* old.db* new.maniac bucket", shell=True, check=True)

    maniac("restore", BUCKET, "app.db", "--if-missing", code=4)


@case
def smoke_backups():
    """A backup to a bucket or to a store restores the file's newest commit, and its mode."""
    db = create()
    db.execute("INSERT INTO t VALUES (1, 1)")
    maniac("backup", "app.db", BUCKET)
    db.execute("INSERT INTO t VALUES (2, 2)")
    maniac("backup", "app.db", "copy.maniac")
    assert "can have one bucket" in maniac("backup", "app.db", BUCKET + "2", code=1)

    for number, source in enumerate([BUCKET, "copy.maniac"]):
        maniac("restore", source, f"{number}.db")
        assert value(connect(f"{number}.db"), "SELECT count(*) FROM t") == 2, (
            "a backup has the file's newest commit"
        )
    assert not os.stat("copy.maniac").st_mode & 0o077
    assert os.stat("0.db").st_mode == os.stat("1.db").st_mode == os.stat("app.db").st_mode

    # A store that is restored can be written to.
    maniac("restore", "copy.maniac", "again.maniac")
    maniac("sql", "again.maniac", "DELETE FROM t")

    status = subprocess.run([MANIAC, "status", "app.db"], capture_output=True, text=True)
    assert "no process is following" in status.stderr


@case
def a_configuration_file_is_served():
    """A service checks its configuration, applies it, and waits for a file that is missing."""
    os.mkdir("etc")
    config = pathlib.Path("etc/maniac.toml")
    config.write_text('[[database]]\nfiel = "x"')
    assert "unknown field `fiel`" in maniac("serve", config, code=1)
    maniac("serve", ROOT / "clients/cli/maniac.toml", "--check")

    config.write_text(
        f'[[database]]\nfile = "../app.db"\nretention = "30 days"\nremote = "{BUCKET}"\nremote_options = {{ upload_interval = "10ms" }}\n'
        '[[database]]\nfile = "../late.db"\n'
    )
    db = create()
    with Service("serve", config):
        eventually(lambda: os.path.exists("bucket/root"))
        create(name="late.db").close()
        eventually(lambda: os.path.exists("late.db.maniac/SOURCE"))
        db.execute("INSERT INTO t VALUES (1, 1)")

    assert maniac_json("status", "app.db", code=3)["store"]["retention"] == "30 days"
    assert rows(BUCKET, "SELECT count(*) FROM t") == [(1,)], (
        "the service has uploaded its last commit"
    )


@case
def a_cluster_is_operated():
    """A cluster gains a node, changes its leader, loses a node, and is recovered as a store."""

    def roles(name):
        return [node["role"] for node in maniac_json("cluster", "status", name)]

    with contextlib.ExitStack() as probes:
        listeners = [probes.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        one, two = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
    slow = ["--options", '{"election_timeout": "20 seconds", "timeout": "60 seconds"}']
    maniac("sql", "one.maniac", "--create", "CREATE TABLE t(x)")
    assert "no process runs" in maniac("cluster", "add", "one.maniac", 2, two, code=1)

    with Service("cluster", "create", "one.maniac", "--id", "1", "--listen", one, *slow):
        with Service(
            "cluster", "start", "two.maniac", "--id", "2", "--listen", two, "--join", one, *slow
        ):
            maniac("cluster", "add", "one.maniac", 2, two, "--learner")
            assert roles("one.maniac") == ["leader", "learner"]
            maniac("cluster", "promote", "one.maniac", 2)
            assert "has no node 7" in maniac("cluster", "remove", "one.maniac", 7, code=1)
            maniac("sql", "two.maniac", "INSERT INTO t VALUES (1)")

            maniac("cluster", "transfer-leader", "one.maniac", 2)
            eventually(lambda: roles("two.maniac") == ["follower", "leader"])
            maniac("cluster", "remove", "two.maniac", 1)

    maniac("cluster", "recover", "two.maniac", "alone.maniac")
    assert rows("alone.maniac", "SELECT x FROM t") == [(1,)]


@case
def long_work_shows_progress_and_can_be_interrupted():
    """The command is suspended while it copies, so that it takes long enough to show its bar."""
    with contextlib.closing(create(name="large.db", journal_mode="off")) as db:
        db.execute(
            "WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 300) INSERT INTO t SELECT i, zeroblob(1e6) FROM s"
        )
    maniac("import", "large.db", "large.maniac")

    for number in signal.SIGINT, signal.SIGTERM:
        terminal, attached = pty.openpty()
        export = subprocess.Popen(
            [MANIAC, "export", "large.maniac", "copy.db"],
            stderr=attached,
            env={**os.environ, "TERM": "xterm"},
        )
        os.close(attached)
        eventually(
            lambda: any(file.stat().st_size for file in pathlib.Path().glob(".maniac-*.partial"))
        )

        export.send_signal(signal.SIGSTOP)
        time.sleep(1.1)
        export.send_signal(signal.SIGCONT)
        shown = b""
        while b" left" not in shown:
            shown += os.read(terminal, 1000)
        export.send_signal(number)

        assert b"% exported [" in shown, shown
        assert b"B/s" in shown, shown
        assert export.wait() == 130
        assert sorted(os.listdir()) == ["large.db", "large.maniac"]


@case
def clients_share_their_rules():
    """Values have one form in JSON, and SQL and Python find the same store for a path."""
    sys.path.insert(0, str(ROOT / "clients/python"))
    import sqlite_maniac

    with contextlib.closing(create(name="app.db")) as db:
        db.execute("INSERT INTO t VALUES (1, x'0aff'), (2, 9e999), (3, -9e999), (4, 1.0 / 11)")
    maniac("follow", "app.db", "--once")

    changed = [
        row["new"]
        for row in maniac_json("diff", "app.db", 0, 1)
        if row["op"] == "INSERT" and row["table_name"] == "t"
    ]
    assert changed == maniac_json("sql", "app.db", "SELECT * FROM t")
    assert [row["v"] for row in changed] == ["x'0AFF'", "Infinity", "-Infinity", 1 / 11]

    os.symlink("app.db", "link.db")
    pathlib.Path("plain.db").touch()
    for directory in "lost.db.maniac", "folder", "folder.maniac":
        os.mkdir(directory)
    stores = {"app.db": "app.db.maniac", "link.db": "app.db.maniac", "lost.db": "lost.db.maniac"}
    for path in [*stores, "app.db.maniac", "plain.db", "missing.db", "folder"]:
        ((store,),) = rows("app.db", f"SELECT _maniac_store_of('{path}')")
        assert (store and os.path.relpath(store)) == stores.get(path), path
        assert os.path.relpath(sqlite_maniac._store_of(path)) == stores.get(path, path), path
    new_stores = rows(
        "app.db", "SELECT _maniac_store_of('a', 'new'), _maniac_store_of(x'ff', 'new')"
    )
    assert new_stores == [("a.maniac", "x'FF2E6D616E696163'")]


run_case(globals())
