"""Runs `maniac serve` with a mirror named `shop`, whose configuration is `shop.toml`."""

import atexit
import csv
import os
import pathlib
import signal
import subprocess

from harness import MANIAC, maniac
from hosts import TOOLS
from polling import eventually

os.environ["MANIAC_DUCKDB"] = str(TOOLS / "duckdb")


class ServedMirror:
    def __init__(self, source, settings, config):
        self.source = source
        self.log = pathlib.Path("serve.log")
        pathlib.Path("serve.toml").write_text(f'{settings}\nname = "shop"\nconfig = "shop.toml"')
        self.start(config)

    def start(self, config=None):
        if config is not None:
            pathlib.Path("shop.toml").write_text(config)
        with self.log.open("w") as log:
            self.process = subprocess.Popen([MANIAC, "serve", "serve.toml"], stderr=log)
        atexit.register(self.process.kill)
        self.await_line(0, "mirror shop: running")

    def stop(self):
        self.process.terminate()
        assert self.process.wait() == 0

    def await_line(self, offset, text):
        try:
            eventually(lambda: text in self.log.read_text()[offset:], 120)
        except AssertionError:
            raise AssertionError(f"no line with {text}: {self.log.read_text()}") from None

    def reload(self, config, expected="has its changed configuration"):
        """Changes the file, and waits for a line of the log. The process must not restart."""
        offset = len(self.log.read_text())
        pathlib.Path("shop.toml").write_text(config)
        self.process.send_signal(signal.SIGHUP)
        self.await_line(offset, expected)
        assert "mirror shop: running" not in self.log.read_text()[offset:]

    def query(self, sql, *flags):
        """Returns the rows of a query, as tuples of texts."""
        output = maniac("query", self.source, "--csv", *flags, sql)
        return [tuple(row) for row in csv.reader(output.splitlines()[1:])]

    def error(self, sql, *flags):
        done = subprocess.run(
            [MANIAC, "query", self.source, *flags, sql], capture_output=True, text=True
        )
        assert done.returncode != 0, done.stdout
        return done.stderr
