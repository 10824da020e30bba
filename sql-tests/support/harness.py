"""Runs SQLite with the extension, the command `maniac` and DuckDB for a test.

The programs that import it take two arguments: the SQLite extension, and the name of a case.
"""

import contextlib
import json
import os
import pathlib
import signal
import sqlite3
import subprocess
import sys

from hosts import TOOLS

ROOT = pathlib.Path(__file__).resolve().parent.parent.parent
DIST = pathlib.Path(sys.argv[1]).parent
MANIAC = DIST / "bin/maniac"
#: `make test-macos` sets this for a build that has the code paths of macOS.
IS_PORTABLE = "MANIAC_PORTABLE" in os.environ

_loader = sqlite3.connect(":memory:")
_loader.enable_load_extension(True)
_loader.load_extension(sys.argv[1])


def connect(name="app.db", timeout=30):
    return sqlite3.connect(f"file:{name}", uri=True, isolation_level=None, timeout=timeout)


def value(db, sql, *parameters):
    """Returns the first column of a query's first row."""
    return db.execute(sql, parameters).fetchall()[0][0]


def contents(db):
    """Returns all that a copy must share with its original: schema, rows, size and user_version."""
    schema = db.execute("SELECT type, name, rootpage, sql FROM sqlite_schema").fetchall()
    # The tables of a virtual table's module are compared instead of it.
    tables = [name for kind, name, root, _ in schema if kind == "table" and root]
    rows = {name: db.execute(f'SELECT * FROM "{name}" NOT INDEXED').fetchall() for name in tables}
    return schema, rows, value(db, "PRAGMA page_count"), value(db, "PRAGMA user_version")


def fails(call, *texts):
    """Asserts that `call` raises an error of SQLite whose message has all the texts."""
    try:
        call()
    except sqlite3.Error as error:
        assert all(text in str(error) for text in texts), error
    else:
        raise AssertionError(f"no error with {texts}")


def maniac(*arguments, code=0, stdin=None):
    """Runs the command, checks its exit code, and returns its output, or its errors if it has none."""
    done = subprocess.run(
        [MANIAC, *map(str, arguments)], input=stdin, capture_output=True, text=True
    )
    assert done.returncode == code, (arguments, done.returncode, done.stdout, done.stderr)
    return done.stdout or done.stderr


def maniac_json(*arguments, code=0):
    return json.loads(maniac(*arguments, "--json", code=code))


class Service:
    """A `maniac` process that runs until the end of a with block, and must then exit cleanly."""

    def __init__(self, *arguments, prefix=()):
        self.process = subprocess.Popen(
            [*prefix, MANIAC, *(arguments or ["follow", "app.db"])],
            stderr=subprocess.PIPE,
            text=True,
        )
        self.first_line = self.process.stderr.readline()
        is_serve = arguments[:1] == ("serve",)
        if not prefix and not is_serve:
            assert self.first_line.startswith("maniac: info:"), self.first_line

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        if error or self.process.returncode is not None:
            self.kill()
            return
        self.process.terminate()
        assert self.process.wait() == 0, self.process.stderr.read()

    def kill(self):
        self.process.kill()
        self.process.wait()

    @contextlib.contextmanager
    def suspended(self):
        """Keeps the process stopped during a with block."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


def duckdb(script, *arguments):
    """Starts DuckDB with the extension, and returns a function that runs SQL and returns CSV lines."""
    shell = subprocess.Popen(
        [
            TOOLS / "duckdb",
            "-batch",
            "-unsigned",
            "-bail",
            "-init",
            "/dev/null",
            "-csv",
            "-noheader",
            *arguments,
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )

    def run(sql):
        print(f"{sql};\n.print @@", file=shell.stdin, flush=True)
        lines = []
        while (line := shell.stdout.readline()) != "@@\n":
            assert line, f"DuckDB has failed at: {sql}"
            lines.append(line.strip())
        return lines

    run(f"LOAD '{DIST}/maniac.duckdb_extension'; {script}")
    return run
