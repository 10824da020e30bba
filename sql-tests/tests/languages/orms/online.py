"""What the tests of online migrations through Django and Alembic share.

Each command runs in a child process, on the store or on a plain file for comparison. The
programs that import this take the SQLite extension as their first argument.
"""

import contextlib
import fcntl
import itertools
import multiprocessing
import os
import pathlib
import shutil
import signal
import sqlite3
import sys
import traceback

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[4] / "clients/python"))
import sqlite_maniac
from sqlite_maniac._online import engine, pending, step

sqlite_maniac._LIB = pathlib.Path(sys.argv[1]).parent
STORE = "db.maniac"
PLAIN = "db.sqlite3"
#: The engine refuses an aggregate of a table of this size.
LARGE = "CREATE TABLE large AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) SELECT i FROM n"
REFUSED = "UPDATE large SET i = i + (SELECT count(*) FROM large)"


def connect(path, timeout=0):
    return (sqlite_maniac if path == STORE else sqlite3).connect(
        path, isolation_level=None, timeout=timeout
    )


def sql(statement, path=STORE):
    """Runs a statement on a connection of its own, and returns its rows."""
    with contextlib.closing(connect(path)) as db:
        return db.execute(statement).fetchall()


def both(statement):
    """Runs a statement on the store and on the plain file."""
    for path in STORE, PLAIN:
        sql(statement, path)


def content(path=STORE):
    """Returns the schema and all rows, without the ids and times of Django's bookkeeping."""
    with contextlib.closing(connect(path)) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        objects = {}
        for kind, name, text in db.execute("SELECT type, name, sql FROM sqlite_master").fetchall():
            rows = None
            if kind == "table":
                columns = "app, name" if name == "django_migrations" else "*"
                rows = sorted(map(repr, db.execute(f'SELECT {columns} FROM "{name}"')))
            objects[name] = text, rows
        return objects


def assert_equals_plain():
    ours = content()
    plain = content(PLAIN)
    for name in ours | plain:
        assert ours.get(name) == plain.get(name), (name, ours.get(name), plain.get(name))


def retained():
    """Returns the names of the migrations that the store still has."""
    return [name for (name,) in sql("SELECT name FROM maniac_migrations")]


def in_child(command, hook=lambda statement: None, output="output"):
    """Returns the exit code and the output. `hook` runs before each statement of the package."""

    def query_after_hook(db, statement, *values):
        hook(statement)
        return pending.query(db, statement, *values)

    sys.stdout.flush()
    pid = os.fork()
    if pid:
        _, status = os.waitpid(pid, 0)
        return os.waitstatus_to_exitcode(status), pathlib.Path(output).read_text()

    # This is the child, which must exit without returning to the test.
    sys.stdout = sys.stderr = open(output, "w", buffering=1)
    os.dup2(sys.stderr.fileno(), 2)
    engine.query = step.query = query_after_hook
    try:
        command()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
        os._exit(1)


def before(function, statement):
    """Returns a hook that writes on another connection, which fails if it has to wait."""

    def hook(text):
        if function in text:
            sql(statement)

    return hook


class Tool:
    """Checks `command(path, target)`, which migrates a database."""

    def __init__(self, command):
        self.command = command

    def run(self, target, *hook, path=STORE, code=0):
        """Runs the command, checks its exit code, and returns its output."""
        status, output = in_child(lambda: self.command(path, target), *hook)
        assert status == code, output
        return output

    def migrates(self, target, *texts, write=None):
        """`write` commits after the script has run, and must count as made before the migration."""
        hooks = [before("_cutover", write)] if write else []
        output = self.run(target, *hooks)
        assert all(text in output for text in texts), output
        assert ("blocks" in output) == any("blocks" in text for text in texts), output

        if write:
            sql(write, PLAIN)
        self.run(target, path=PLAIN)
        assert_equals_plain()

    def fails(self, target, text, *hook):
        """Checks that the command fails with `text`, and leaves the store like the plain file."""
        output = self.run(target, *hook, code=1)
        assert text in output, output
        assert " OK" not in output, output
        assert not sql("SELECT * FROM maniac_migrations WHERE state != 'Completed'")
        assert_equals_plain()

    def yields_to_another_command(self, target):
        """A second command overtakes one that has made its plan, and holds the lock at its cutover."""

        def assert_locked(statement):
            if "_cutover" in statement:
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(os.open(STORE, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
                    raise AssertionError("the store is not locked")

        ours, theirs = multiprocessing.Pipe()

        def overtake():
            theirs.recv()
            theirs.send(in_child(lambda: self.command(STORE, target), assert_locked, "other"))

        def wait_for_other(statement):
            if "database_list" in statement:
                ours.send(0)
                print(ours.recv())

        other = multiprocessing.get_context("fork").Process(target=overtake, daemon=True)
        other.start()
        output = self.run(target, wait_for_other, code=1)

        assert "Another command has migrated" in output, output
        assert "ran online" in output, output
        assert retained()[0].endswith(target)

        self.run(target, path=PLAIN)
        assert_equals_plain()

    def survives_kills(self, target):
        """Kills the command before each of the package's writes and at its end, and repeats it."""
        old = content()
        outcomes = set()
        self.run(target, path=PLAIN)
        shutil.copytree(STORE, "saved")

        for point in itertools.count():
            shutil.rmtree(STORE)
            shutil.copytree("saved", STORE)
            calls = itertools.count()

            def kill(statement):
                if "FROM maniac_migrations" not in statement and next(calls) == point:
                    os.kill(os.getpid(), signal.SIGKILL)

            def migrate_and_kill():
                self.command(STORE, target)
                kill("")

            status, output = in_child(migrate_and_kill, kill)
            if status == 0:
                break

            # The store is either as before or fully migrated.
            assert status == -signal.SIGKILL, output
            assert content() in (old, content(PLAIN)), output

            outcomes.add(content() == old)
            self.run(target)
            assert_equals_plain()
            assert len(retained()) <= 1

        assert outcomes == {True, False}
        shutil.rmtree("saved")
