"""The entry point of the `maniac` command."""

import importlib.util
import os
import pathlib
import sys


def main() -> None:
    """Replaces this process by the native program in the package."""
    program = pathlib.Path(__file__).parent / "bin" / "maniac"

    # An extra installs DuckDB's shell in an environment that need not be in PATH, so
    # tell the program where the shell is.
    package = importlib.util.find_spec("duckdb_cli")
    if package and package.origin:
        shell = pathlib.Path(package.origin).with_name("duckdb")
        if shell.is_file():
            os.environ.setdefault("MANIAC_DUCKDB", str(shell))

    os.execv(program, ["maniac", *sys.argv[1:]])
