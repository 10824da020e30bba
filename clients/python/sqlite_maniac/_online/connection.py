"""The connection that a tool uses during one migration."""

from __future__ import annotations

import contextlib
import functools
import itertools
import sqlite3
from collections.abc import Iterator
from typing import Any

from .step import Step

#: Code can read these attributes of the connection without making the migration block writers.
_HARMLESS_ATTRIBUTES = (
    "autocommit",
    "getlimit",
    "in_transaction",
    "isolation_level",
    "row_factory",
)


class _Cursor(sqlite3.Cursor):
    """Passes statements to a step."""

    def __init__(self, step: Step) -> None:
        super().__init__(step.db)
        self._step = step
        self._result = step.db.cursor()

    connection = property(lambda self: StepConnection(self._step))
    description = property(lambda self: self._result.description)
    rowcount = property(lambda self: self._result.rowcount)
    lastrowid = property(lambda self: self._result.lastrowid)

    def execute(self, sql: str, parameters: Any = ()) -> Any:
        # Discard the previous result first, so that it is gone even if this statement fails.
        self._result = self._step.db.cursor()
        self._result = self._step.run(sql, parameters, many=False)
        return self

    def executemany(self, sql: str, rows: Any) -> Any:
        self._result = self._step.db.cursor()
        self._result = self._step.run(sql, rows, many=True)
        return self

    def executescript(self, script: str) -> Any:
        """Unlike the method of `sqlite3`, this does not commit the migration's earlier statements."""
        statement = ""
        # A semicolon may be inside a literal or a trigger, so join parts until SQLite finds the
        # statement complete.
        for part in script.split(";"):
            statement += f"{part};"
            if sqlite3.complete_statement(statement):
                _Cursor.execute(self, statement)
                statement = ""
        return _Cursor.execute(self, statement)

    def __next__(self) -> Any:
        row = next(self._result)
        if self.row_factory:
            return self.row_factory(self._result, tuple(row))
        return row

    def fetchone(self) -> Any:
        return next(self, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return list(itertools.islice(self, size or self.arraysize))

    def fetchall(self) -> list[Any]:
        return list(self)

    def close(self) -> None:
        self._result.close()


@functools.cache
def _cursor_class(factory: type) -> type:
    """Puts `_Cursor` below a tool's own class, which may rewrite a statement before it runs."""
    if factory is sqlite3.Cursor:
        return _Cursor
    return type(factory.__name__, (factory, _Cursor), {})


class StepConnection:
    """A step with the interface of `sqlite3.Connection`."""

    def __init__(self, step: Step) -> None:
        # An assignment would go through `__setattr__` to the real connection, so bypass it.
        vars(self).update(
            step=step, commit=step.commit, rollback=step.rollback, close=step.db.close
        )

    def cursor(self, factory: type = sqlite3.Cursor) -> Any:
        return _cursor_class(factory)(self.step)

    def __getattr__(self, name: str) -> Any:
        if name in ("execute", "executemany", "executescript"):
            return getattr(self.cursor(), name)
        # Other attributes may use the database behind the step's back, so bring it up to date.
        if name not in _HARMLESS_ATTRIBUTES and hasattr(self.step.db, name):
            self.step.block(f"its code uses the connection's {name}")
        return getattr(self.step.db, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.step.db, name, value)


@contextlib.contextmanager
def replacing(target: Any, **attributes: Any) -> Iterator[None]:
    """Sets attributes for a while. One that has changed again, as for a closed connection, stays."""
    before = {name: getattr(target, name) for name in attributes}
    for name, value in attributes.items():
        setattr(target, name, value)
    try:
        yield
    finally:
        for name, value in attributes.items():
            if getattr(target, name) is value:
                setattr(target, name, before[name])
