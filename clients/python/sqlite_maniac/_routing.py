"""Connections and cursors that run large queries in a mirror."""

from __future__ import annotations

import functools
import sqlite3
from time import monotonic
from typing import Any

#: A statement that belongs in SQLite bypasses the router for this long.
_BYPASS_SECONDS = 1.0
_MAX_BYPASSED = 1000

# These are the base classes' methods, which do not route.
_cursor = sqlite3.Connection.cursor
_execute = sqlite3.Cursor.execute


class RoutedCursor(sqlite3.Cursor):
    """A cursor that lets the router rewrite each statement before it runs."""

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        connection = self.connection
        if connection._bypassed.get(sql, 0.0) > monotonic():
            return _execute(self, sql, parameters)
        rewritten = connection._rewrite(sql)
        try:
            return _execute(self, rewritten, parameters)
        except sqlite3.OperationalError as error:
            # Another connection may have changed the schema since the query was rewritten. In that
            # case, run the original query.
            if rewritten == sql or "maniac: stale: " not in str(error):
                raise
        return _execute(self, sql, parameters)


class RoutedConnection(sqlite3.Connection):
    """A connection whose cursors run large queries in a mirror."""

    _has_authorizer = False
    #: Keeps the mirror running that this process has started for the connection.
    _lease: object = None

    def __init__(self, *arguments: Any, **options: Any) -> None:
        #: For each statement that stays in SQLite, the time until which it bypasses the router.
        self._bypassed: dict[str, float] = {}
        super().__init__(*arguments, **options)
        # The function refers only to the set, so that it does not keep the connection alive.
        known_functions = set[str]()
        self._known_functions = known_functions
        super().create_function("_maniac_known_functions", 0, lambda: " ".join(known_functions))

    def create_function(self, name: str, narg: int, func: Any, **options: Any) -> None:
        """Notes peewee's functions for the router, because their names do not identify them."""
        super().create_function(name, narg, func, **options)
        self._known_functions.discard(f"peewee.{name.lower()}")
        module = getattr(func, "__module__", None)
        python_name = getattr(func, "__name__", None)
        if module == "peewee" and python_name == f"_sqlite_{name}":
            self._known_functions.add(f"peewee.{name}")

    def cursor(self, factory: Any = RoutedCursor) -> Any:
        if isinstance(factory, type):
            factory = with_routing(factory, RoutedCursor)
        return _cursor(self, factory)

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        cursor = _cursor(self, RoutedCursor)
        # The cursor makes this check too. Making it here saves each point read a Python call.
        if self._bypassed.get(sql, 0.0) > monotonic():
            return _execute(cursor, sql, parameters)
        return cursor.execute(sql, parameters)

    def set_authorizer(self, authorizer_callback: Any) -> None:
        """An authorizer can hide values, so all statements stay in SQLite while there is one."""
        super().set_authorizer(authorizer_callback)
        self._has_authorizer = authorizer_callback is not None

    def close(self) -> None:
        super().close()
        self._lease = None

    def _rewrite(self, sql: str) -> str:
        """Returns the statement that the router wants to run in place of `sql`, or `sql` itself."""
        if self._has_authorizer or not isinstance(sql, str) or "\0" in sql:
            return sql
        # A plain cursor and a blob are independent of the row factory and the text factory.
        query = "SELECT CAST(maniac_route_sql(?) AS BLOB)"
        ((rewritten,),) = sqlite3.Cursor(self).execute(query, [sql]).fetchall()
        if rewritten is not None:
            # A UTF-16 database, whose texts have NUL bytes, never rewrites a statement.
            return sql if 0 in rewritten else rewritten.decode()

        # The statement belongs in SQLite, so do not ask the router about it for a while.
        if len(self._bypassed) >= _MAX_BYPASSED:
            self._bypassed.clear()
        self._bypassed[sql] = monotonic() + _BYPASS_SECONDS
        return sql


@functools.cache
def with_routing(custom: type, routed: type) -> type:
    """Returns a class that has the caller's methods, whose calls of `super()` are routed."""
    if issubclass(routed, custom):
        return routed
    if issubclass(custom, routed):
        return custom
    return type(custom.__name__, (custom, routed), {})
