"""The entry point of the `maniac` command."""

import os
import pathlib
import sys


def main() -> None:
    program = pathlib.Path(__file__).parent / "bin" / "maniac"
    os.execv(program, ["maniac", *sys.argv[1:]])
