"""Loads the extension into apsw, which has SQLite's C interface and a newer SQLite of its own.

The programs that import it take two arguments: the SQLite extension, and the name of a case.
"""

import sys

import apsw

_loader = apsw.Connection(":memory:")
_loader.enable_load_extension(True)
_loader.load_extension(sys.argv[1])


def open_uri(uri):
    """Creates or opens a database, and returns its connection."""
    flags = apsw.SQLITE_OPEN_URI | apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE
    return apsw.Connection(uri, flags=flags)
