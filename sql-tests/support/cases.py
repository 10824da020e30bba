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
    - `duckdb`: the version of the package `duckdb` that the case imports, or "host" for the one
      that MANIAC_HOST selects. A version that has a shell also becomes the case's MANIAC_HOST.
    - `packages`: the folders of .venv/hosts/ from which the case imports, separated by spaces.
    - `stderr="empty"`: fails the case if it writes to standard error.
    - `server="s3"`: starts an S3 server, whose address is in S3_ADDRESS.
    - `lake`: MANIAC_LAKE gets the statements that attach a lake. Its catalog is in "sqlite" or
      "postgres", or its data is in "s3", which also sets S3_ADDRESS.
    - `bucket`: a variable that gets the URL of an empty prefix in S3. HOME has the credentials.
    - A name in capitals: the default of that environment variable.
    """
    return function or case


def run_case(functions):
    """Calls the one of `functions` that the program's second argument names."""
    functions[sys.argv[2]]()
