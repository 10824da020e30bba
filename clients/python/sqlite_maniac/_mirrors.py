"""Runs the in-memory mirrors that the routed connections of this process share."""

from __future__ import annotations

import dataclasses
import json
import os
import sqlite3
import threading
import time
import weakref
from typing import Any

#: A mirror outlives its last connection by one to two of these intervals, for the next request.
_IDLE_SECONDS = 300


@dataclasses.dataclass
class _Mirror:
    """An in-memory DuckDB database that mirrors one branch."""

    database: Any
    #: For each connection, an object that lives until the connection closes.
    leases: weakref.WeakSet[Lease] = dataclasses.field(default_factory=weakref.WeakSet)
    #: Whether a connection has held a lease since `_expire` last looked.
    was_used: bool = True


class Lease:
    """Keeps a mirror running while it is referenced."""


_lock = threading.Lock()
#: The mirrors of this process, by the store's real path and the branch.
_mirrors: dict[tuple[str, str], _Mirror] = {}
#: The mirrors from before a fork. They stay referenced, so that this process never closes them.
_inherited: list[_Mirror] = []


def acquire(
    connection: sqlite3.Connection, store: str, keyfile: str | None, extension: str
) -> Lease:
    """Starts a mirror of the connection's branch, unless one is up in any process."""
    with _lock:
        query = "SELECT maniac_route('SELECT 1'), maniac_branch()"
        ((route, branch),) = sqlite3.Cursor(connection).execute(query).fetchall()
        key = (os.path.realpath(store), os.fsdecode(branch))
        lease = Lease()

        has_mirror = json.loads(route)["tier"] is not None
        if not has_mirror:
            # An earlier mirror under this key belongs to a store or a branch that was replaced,
            # so overwrite it.
            _mirrors[key] = _Mirror(_attach(*key, keyfile, extension))
            threading.Thread(
                target=_expire, args=[key, id(_mirrors[key])], name="maniac mirror", daemon=True
            ).start()

        # The mirror of another process is not in this dictionary, and takes no lease.
        if key in _mirrors:
            _mirrors[key].leases.add(lease)
            _mirrors[key].was_used = True
        return lease


def _attach(store: str, branch: str, keyfile: str | None, extension: str) -> Any:
    """Returns a new in-memory DuckDB database with a routed mirror of a branch."""
    try:
        import duckdb
    except ImportError as error:
        raise ImportError(
            "analytics=True runs a mirror in DuckDB. Install it with `pip install duckdb`, or pass "
            "analytics='external' to use only the mirror of another process."
        ) from error

    # Without a temporary directory, DuckDB never writes the rows of an encrypted store to disk.
    database = duckdb.connect(config={"allow_unsigned_extensions": "true", "temp_directory": ""})
    try:
        database.execute("SET enable_progress_bar = false").load_extension(extension)
        call = (
            "CALL maniac_attach(?, branch := ?, keyfile := ?, schema := 'routed', routing := true)"
        )
        database.execute(call, [store, branch, keyfile]).fetchall()
    except duckdb.Error as error:
        database.close()
        raise sqlite3.OperationalError(f"cannot start a mirror of {store}: {error}") from error
    return database


def _expire(key: tuple[str, str], identity: int) -> None:
    """Closes a mirror once it has been idle for an interval, and stops if it has been replaced.

    This takes the mirror's `id`, because a reference would keep a replaced mirror alive.
    """
    while True:
        time.sleep(_IDLE_SECONDS)
        with _lock:
            if id(_mirrors.get(key)) != identity:
                return
            if not _mirrors[key].was_used:
                _mirrors.pop(key).database.close()
                return
            _mirrors[key].was_used = bool(_mirrors[key].leases)


def _after_fork() -> None:
    """A child routes to its parent's mirrors. It lacks their threads, so it must not close them."""
    global _lock
    _lock = threading.Lock()
    _inherited.extend(_mirrors.values())
    _mirrors.clear()


os.register_at_fork(after_in_child=_after_fork)
