"""Runs the shells of SQLite and DuckDB as processes that survive an error."""

import subprocess

from harness import DIST
from hosts import TOOLS


class Refusal(Exception):
    """The output of a statement that has failed."""


class Shell:
    """A process of sqlite3 or duckdb. Calling it runs SQL, and returns the lines of the result."""

    def __init__(self, *command):
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def __call__(self, sql):
        print(f"{sql};\n.print @@", file=self.process.stdin, flush=True)
        lines = []
        while (line := self.process.stdout.readline()) != "@@\n":
            assert line, f"the shell has ended at {sql}: {lines}"
            lines.append(line.strip())
        if any("error" in line.lower() for line in lines):
            raise Refusal(" ".join(lines))
        return lines

    def close(self):
        self.process.stdin.close()
        self.process.wait()


def sqlite(name, parameters=""):
    return Shell(
        "sqlite3",
        "-cmd",
        f".load {DIST}/maniac",
        "-cmd",
        f".open 'file:{name}?vfs=maniac{parameters}'",
    )


def duckdb(database=":memory:"):
    load = f"LOAD '{DIST}/maniac.duckdb_extension'"
    return Shell(
        TOOLS / "duckdb",
        "-unsigned",
        "-no-init",
        "-list",
        "-noheader",
        "-cmd",
        ".bail off",
        "-cmd",
        load,
        database,
    )
