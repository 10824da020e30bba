"""Drives a `sqlite3` or `duckdb` shell over pipes, for the demos."""

import itertools
import os
import subprocess
import time


class Failed(Exception):
    """The program ended, or refused a statement."""


class Shell:
    """One `sqlite3` or `duckdb` process, which stays open between statements."""

    def __init__(self, program, *arguments, cwd):
        self.name = str(program).rsplit("/", 1)[-1]
        self.process = subprocess.Popen(
            [str(program), *arguments],
            cwd=cwd,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            # Into the same pipe: an error stands where it happened.
            stderr=subprocess.STDOUT,
            text=True,
            env={"MANIAC_LOG": "off", **os.environ},
        )
        self.numbers = itertools.count(1)

    def run(self, sql):
        """Returns the output without its last line break. Raises `Failed` after an error."""
        marker = f"@@answered {next(self.numbers)}@@"
        self.process.stdin.write(f'{sql}\n.print "{marker}"\n')
        self.process.stdin.flush()
        lines = []
        while True:
            line = self.process.stdout.readline()
            if not line:
                raise Failed(f"{self.name} ended after: {sql}\n{''.join(lines)}")
            if line.rstrip("\n") == marker:
                break
            lines.append(line)
        printed = "".join(lines).rstrip("\n")
        if "Error:" in printed or "error near line" in printed:
            raise Failed(f"{self.name}: {sql}\n{printed}")
        return printed

    def rows(self, sql):
        """Returns the result of a query, with a list of texts for each row."""
        printed = self.run(f".mode list\n.separator |\n.headers off\n{sql}")
        return [line.split("|") for line in printed.splitlines()]

    def number(self, sql):
        """Returns the integer that is the only result of a query."""
        [[value]] = self.rows(sql)
        return int(value)

    def timed(self, sql):
        """Returns the output, and the seconds that the statements took."""
        start = time.perf_counter()
        printed = self.run(sql)
        return printed, time.perf_counter() - start

    def close(self):
        self.process.stdin.close()
        self.process.wait(timeout=60)
