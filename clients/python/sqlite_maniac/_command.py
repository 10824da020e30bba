"""The entry point of the `maniac` command."""

import importlib.util
import os
import pathlib
import sys


def main() -> None:
    program = pathlib.Path(__file__).parent / "bin" / "maniac"
    # The extra `duckdb` installs the shell, and its environment need not be in PATH.
    package = importlib.util.find_spec("duckdb_cli")
    if (
        package
        and package.origin
        and (shell := pathlib.Path(package.origin).with_name("duckdb")).is_file()
    ):
        os.environ.setdefault("MANIAC_DUCKDB", str(shell))
    os.execv(program, ["maniac", *sys.argv[1:]])
