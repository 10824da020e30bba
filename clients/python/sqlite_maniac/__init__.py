"""Branches, history and backups for SQLite, with live analytics in DuckDB.

>>> import sqlite_maniac
>>> db = sqlite_maniac.connect("shop.maniac")  # doctest: +SKIP
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import functools
import json
import os
import pathlib
import sqlite3
import sys
import time
import urllib.parse
from collections.abc import Iterator
from typing import Any, Literal, Union

from . import _mirrors
from ._routing import RoutedConnection, with_routing

__all__ = [
    "Change",
    "changes",
    "connect",
    "duckdb_path",
    "load",
    "load_duckdb",
    "loadable_path",
    "uri",
]

StrPath = Union[str, "os.PathLike[str]"]
#: A version number, a tag, or a time. A time without a zone is in UTC.
Version = Union[int, str, datetime.datetime]

_LIB = pathlib.Path(__file__).parent / "lib"
_POLL_SECONDS = 0.02
_TEMPORARY_PREFIX = "maniac/temporary-"


def loadable_path() -> str:
    """Returns the path of the SQLite extension."""
    return str(_LIB / ("maniac.dylib" if sys.platform == "darwin" else "maniac.so"))


def duckdb_path() -> str:
    """Returns the path of the DuckDB extension. Raises `FileNotFoundError` in a wheel for musl."""
    path = _LIB / "maniac.duckdb_extension"
    if not path.exists():
        raise FileNotFoundError(
            f"{path} is missing: the wheel for musl has no DuckDB extension. Run mirrors on glibc"
        )
    return str(path)


def load(connection: Any) -> None:
    """Loads the SQLite extension into a connection of `sqlite3`, `pysqlite3` or `apsw`.

    All later connections of the process have it too. Raises `sqlite3.NotSupportedError` if Python
    was built without loadable extensions.
    """
    if not hasattr(connection, "enable_load_extension"):
        raise sqlite3.NotSupportedError(
            "The sqlite3 module of this Python cannot load extensions. Use the Python of your distribution, "
            "conda-forge or uv, or build it with --enable-loadable-sqlite-extensions. Or install apsw, and pass "
            "its connection to sqlite_maniac.load(). The maniac command and load_duckdb() work in any Python."
        )
    connection.enable_load_extension(True)
    try:
        connection.load_extension(loadable_path())
    finally:
        connection.enable_load_extension(False)


def load_duckdb(connection: Any) -> None:
    """Loads the DuckDB extension into a connection of `duckdb`.

    Raises `ValueError` unless the database was opened with `allow_unsigned_extensions`.
    """
    query = "SELECT current_setting('allow_unsigned_extensions')"
    allows_unsigned = connection.execute(query).fetchall()[0][0]
    if not allows_unsigned:
        raise ValueError(
            "DuckDB loads only extensions that its makers have signed. Open the database with "
            "duckdb.connect(path, config={'allow_unsigned_extensions': 'true'})."
        )
    connection.load_extension(duckdb_path())


@functools.cache
def _load_once() -> None:
    """Loads the extension into a temporary connection, so that all later connections have it."""
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        load(connection)


@contextlib.contextmanager
def _opening() -> Iterator[None]:
    """Loads the extension, and replaces SQLite's "unable to open database file" by the reason."""
    _load_once()
    try:
        yield
    except sqlite3.DatabaseError as error:
        with contextlib.closing(sqlite3.connect(":memory:")) as connection:
            (reason,) = connection.execute("SELECT maniac_last_error()").fetchone()
        if reason and not str(error).startswith("maniac:"):
            error.args = (reason,)
        raise


def _store_of(path: StrPath) -> str:
    """Returns the store beside a followed file, or else the path itself.

    This repeats `_maniac_store_of`, because `uri` must not load the extension: only one copy of
    SQLite in a process can have it, and the caller may use apsw's.
    """
    beside = os.path.realpath(path) + ".maniac"
    if not os.path.isdir(path) and os.path.isdir(beside):
        return beside
    return os.fspath(path)


def _is_temporary(branch: str | None) -> bool:
    """Returns true for a temporary branch, which no mirror or other process can use."""
    return branch is not None and branch.startswith(_TEMPORARY_PREFIX)


def uri(
    path: StrPath,
    *,
    branch: str | None = None,
    at: Version | None = None,
    keyfile: StrPath | None = None,
    mode: str | None = None,
) -> str:
    """Returns the URI of a store, for `ATTACH` or another driver. The arguments are those of `connect`."""
    version = at.isoformat() if isinstance(at, datetime.datetime) else at
    parameters = {
        "vfs": "maniac",
        "quiet": 1,
        "branch": branch,
        "at": version,
        "keyfile": keyfile,
        "mode": mode,
    }

    store = _store_of(path)
    is_beside_path = store != os.fspath(path)
    # If the followed file is missing, the store's SOURCE file still shows that it follows one.
    if is_beside_path and (os.path.isfile(path) or os.path.exists(os.path.join(store, "SOURCE"))):
        parameters["follow"] = os.fsencode(os.path.abspath(path))

    given = {name: value for name, value in parameters.items() if value is not None}
    query = urllib.parse.urlencode(given, quote_via=urllib.parse.quote)
    return f"file:{urllib.parse.quote(os.fsencode(store), safe='')}?{query}"


def connect(
    path: StrPath,
    *,
    branch: str | None = None,
    at: Version | None = None,
    keyfile: StrPath | None = None,
    mode: str | None = None,
    analytics: bool | Literal["external"] = False,
    **options: Any,
) -> sqlite3.Connection:
    """Opens a store, and creates it if it does not exist.

    `path` is a store's directory, or a plain file that has been followed. The connection then
    sees the file's later commits, and its statements fail while they cannot be recorded.
    `branch` defaults to `main`, and `at` opens an earlier version read-only.
    `keyfile` has the key of an encrypted store. `mode` is `ro`, `rw` (do not create) or `rwc`. Other
    options go to `sqlite3.connect`. Raises `sqlite3.OperationalError` with the reason of a failure.

    With `analytics`, large queries run in a DuckDB mirror and return SQLite's result. If no mirror
    is up, `True` loads one into this process's memory before it returns, or raises `ImportError`
    without `duckdb`. With `"external"`, queries stay in SQLite until another process attaches one.
    On a temporary branch, they always stay in SQLite.
    """
    if _is_temporary(branch):
        analytics = False
    _choose_factory(path, analytics, options)
    with _opening():
        store_uri = uri(path, branch=branch, at=at, keyfile=keyfile, mode=mode)
        connection = sqlite3.connect(store_uri, uri=True, **options)
    return _with_mirror(connection, path, analytics, at, keyfile)


def _choose_factory(path: StrPath, analytics: Any, options: dict[str, Any]) -> None:
    """Adds routing to the options of `sqlite3.connect`, if `analytics` asks for it."""
    if analytics not in (False, True, "external"):
        raise ValueError(f"analytics must be True, False or 'external', not {analytics!r}")
    if not analytics:
        return
    if "://" in os.fspath(path):
        raise ValueError(f"analytics needs a local store: restore {path} first")
    factory = options.get("factory", sqlite3.Connection)
    options["factory"] = with_routing(factory, RoutedConnection)


def _with_mirror(
    connection: Any, path: StrPath, analytics: Any, at: Version | None, keyfile: StrPath | None
) -> Any:
    """Starts a mirror if `analytics` asks for one. It would be of no use for an earlier version."""
    if analytics and analytics != "external" and at is None:
        try:
            connection._lease = _mirrors.acquire(
                connection, _store_of(path), keyfile and os.fspath(keyfile), duckdb_path()
            )
        except BaseException:
            connection.close()
            raise
    return connection


@dataclasses.dataclass(frozen=True)
class Change:
    """A row of `maniac_changes`. Keys and values are by column name; a blob is text like `x'00FF'`."""

    version: int
    time: datetime.datetime
    table: str | None
    #: INSERT, UPDATE or DELETE, or another `op` of `maniac_changes`.
    op: str
    key: dict[str, Any] | None
    old: dict[str, Any] | None
    new: dict[str, Any] | None


def changes(
    connection: sqlite3.Connection, after: int | None = None, *, follow: bool = False
) -> Iterator[Change]:
    """Yields the changed rows of the connection's branch in commit order.

    They start after the version `after`, or else with the oldest retained one. With `follow`, the
    iterator waits for further commits, which the connection sees only outside a transaction.
    Raises `sqlite3.OperationalError` if the history after `after` is no longer retained.
    """
    cursor = connection.cursor()
    cursor.row_factory = None
    while True:
        ((head,),) = cursor.execute("SELECT maniac_head()").fetchall()
        if after is None or head > after:
            query = "SELECT version, time, table_name, op, key, old, new FROM maniac_changes(?, ?)"
            for version, when, table, op, *values in cursor.execute(query, [after, head]):
                key, old, new = (None if text is None else json.loads(text) for text in values)
                # Before Python 3.11, fromisoformat() rejects "Z", so write the offset instead.
                commit_time = datetime.datetime.fromisoformat(when.replace("Z", "+00:00"))
                yield Change(version, commit_time, table, op, key, old, new)
            after = head
        if not follow:
            return
        time.sleep(_POLL_SECONDS)
