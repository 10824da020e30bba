"""Marks the functions that are test cases, which sql-tests/tests/cases.rs then discovers.

A program takes two arguments: the SQLite extension, and the name of a case. Each case runs in a
process of its own, in an empty directory. See sql-tests/README.md#python-cases.
"""

import sys


def case(function=None, **options):
    """Marks a case, as `@case` or as `@case(option="text", ...)`.

    The runner reads the options from the source, because they decide how the process starts:

    - `torture`: the reason why only `make torture` runs the case.
    - `needs`: a variable that names outside data. Without it, the case is skipped.
    - `python="venv"`: runs in the project's virtual environment, and not in the system's Python.
    - `duckdb`: the version of the package `duckdb` that the case imports.
    - `server="s3"`: starts an S3 server, whose address is in S3_ADDRESS.
    - A name in capitals: the default of that environment variable.
    """
    return function or case


def run_case(functions):
    """Calls the one of `functions` that the program's second argument names."""
    functions[sys.argv[2]]()
