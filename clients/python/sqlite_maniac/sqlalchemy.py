"""The SQLAlchemy dialect for URLs such as `sqlite+maniac:///shop.maniac?branch=dev`."""

from __future__ import annotations

import importlib.util
import os
import sqlite3
from typing import Any

from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite
from sqlalchemy.engine import URL
from sqlalchemy.exc import ArgumentError
from sqlalchemy.util import asbool

import sqlite_maniac

_STORE_OPTIONS = ("branch", "at", "keyfile", "mode")
_MANIAC_OPTIONS = (*_STORE_OPTIONS, "analytics", "online_migrations")
_DRIVER_OPTIONS = (
    "timeout",
    "isolation_level",
    "detect_types",
    "check_same_thread",
    "cached_statements",
)


class ManiacDialect(SQLiteDialect_pysqlite):
    """The pysqlite dialect, with connections from `sqlite_maniac.connect`."""

    driver = "maniac"
    supports_statement_cache = True
    #: Whether Alembic migrates online. The URL has an option of this name.
    online_migrations = False

    def create_connect_args(self, url: URL) -> Any:
        if url.database in (None, "", ":memory:"):
            raise ArgumentError(
                "A store is a directory: use a URL such as sqlite+maniac:///shop.maniac"
            )
        unknown = set(url.query).difference(_MANIAC_OPTIONS, _DRIVER_OPTIONS)
        if unknown:
            supported = ", ".join(_MANIAC_OPTIONS + _DRIVER_OPTIONS)
            raise ArgumentError(f"Unknown options {sorted(unknown)}; use {supported}")

        self.online_migrations = asbool(url.query.get("online_migrations", False))
        if sqlite_maniac._is_temporary(url.query.get("branch")):
            self.online_migrations = False
        # An application may share the URL, and run where Alembic is not installed. So a missing
        # Alembic is no error.
        if self.online_migrations and importlib.util.find_spec("alembic"):
            from sqlite_maniac._online.alembic import install

            install()

        _, options = super().create_connect_args(url.difference_update_query(_MANIAC_OPTIONS))
        analytics = url.query.get("analytics")
        if analytics is not None:
            try:
                options["analytics"] = analytics if analytics == "external" else asbool(analytics)
            except ValueError:
                raise ArgumentError(
                    f"analytics must be true, false or external, not {analytics!r}"
                ) from None

        path = url.database if "://" in url.database else os.path.abspath(url.database)
        store_options = {name: url.query[name] for name in _STORE_OPTIONS if name in url.query}
        return [path], {**options, **store_options}

    def connect(self, *arguments: Any, **options: Any) -> sqlite3.Connection:
        return sqlite_maniac.connect(*arguments, **options)
