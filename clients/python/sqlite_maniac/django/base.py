"""Django's SQLite backend on a store.

OPTIONS also takes `branch`, `at`, `keyfile`, `mode`, `maniac_read`, `analytics` and
`online_migrations`.
"""

from __future__ import annotations

import os
import shutil
import sys
import urllib.parse
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db.backends.base.creation import BaseDatabaseCreation
from django.db.backends.sqlite3 import base, client, creation

import sqlite_maniac
from sqlite_maniac.django._requests import RequestReads
from sqlite_maniac.django._time_zones import transitions

_STORE_OPTIONS = ("branch", "at", "keyfile", "mode", "maniac_read")
_NEEDS_PATH = "NAME must be the path of a store, such as BASE_DIR / 'db.maniac'."


def _uri(settings: dict[str, Any]) -> str:
    """Returns the URI of the store that an entry of DATABASES describes."""
    if not settings["NAME"]:
        raise ImproperlyConfigured(_NEEDS_PATH)
    options = {name: value for name, value in settings["OPTIONS"].items() if name in _STORE_OPTIONS}

    # In a cluster, the next request of a session may reach another node, so reads are linearizable
    # by default. A bucket has its own default.
    is_bucket = "://" in os.fspath(settings["NAME"])
    level = options.pop("maniac_read", None if is_bucket else "linearizable")
    uri = sqlite_maniac.uri(settings["NAME"], **options)
    if level:
        uri += f"&maniac_read={urllib.parse.quote(level)}"
    return uri


class DatabaseCreation(creation.DatabaseCreation):
    """Tests run on a store of their own beside the real one, and parallel workers on copies of it."""

    def _get_test_db_name(self) -> str:
        settings = self.connection.settings_dict
        path = os.path.normpath(settings["NAME"] or f"{self.connection.alias}.maniac")
        directory, name = os.path.split(path)
        return os.fspath(settings["TEST"]["NAME"] or os.path.join(directory, f"test_{name}"))

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:
        name = self._get_test_db_name()
        self._use_test_options()
        if not keepdb and os.path.exists(name):
            question = f"Type 'yes' to delete the test database '{name}', or 'no' to cancel: "
            if not autoclobber and input(question) != "yes":
                sys.exit("Tests cancelled.")
            self._destroy_test_db(name, verbosity)
        return name

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:
        name = self.get_test_db_clone_settings(suffix)["NAME"]
        # A clone that was kept may lack the newest migrations, so replace it even with `keepdb`.
        self._destroy_test_db(name, verbosity)
        with self.connection.cursor() as cursor:
            cursor.execute("SELECT maniac_backup(%s)", [name])
        self.connection.close()

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        if os.path.exists(test_database_name):
            if not os.path.isdir(os.path.join(test_database_name, "log")):
                raise ImproperlyConfigured(
                    f"The test database {test_database_name} is not a store, so it is not deleted."
                )
            shutil.rmtree(test_database_name)

    def setup_worker_connection(self, _worker_id: int) -> None:
        self._use_test_options()
        BaseDatabaseCreation.setup_worker_connection(self, _worker_id)

    def _use_test_options(self) -> None:
        """A test store has only the branch main, and no writers beside its migrations."""
        for name in "branch", "at", "mode", "online_migrations":
            self.connection.settings_dict["OPTIONS"].pop(name, None)


class DatabaseClient(client.DatabaseClient):
    """`manage.py dbshell` starts sqlite3 with the extension."""

    @classmethod
    def settings_to_cmd_args_env(cls, settings_dict: dict[str, Any], parameters: list[str]) -> Any:
        extension = sqlite_maniac.loadable_path().replace("\\", "\\\\").replace('"', '\\"')
        uri = _uri(settings_dict).replace("&quiet=1", "")
        command = [
            cls.executable_name,
            "-cmd",
            f'.load "{extension}"',
            "-cmd",
            f".open {uri}",
            ":memory:",
            *parameters,
        ]
        return command, None


class DatabaseWrapper(base.DatabaseWrapper):
    """Django's connection to a store."""

    display_name = "SQLite with Maniac"
    client_class = DatabaseClient
    creation_class = DatabaseCreation
    is_maniac = True
    #: Set unless the settings choose the read level.
    _request_reads: RequestReads | None = None

    @property
    def is_on_temporary_branch(self) -> bool:
        """True if only this process has the database, so that it needs no mirror and no locks."""
        return sqlite_maniac._is_temporary(self.settings_dict["OPTIONS"].get("branch"))

    def get_connection_params(self) -> dict[str, Any]:
        parameters = super().get_connection_params()
        if self.is_in_memory_db() or str(parameters["database"]).startswith("file:"):
            raise ImproperlyConfigured(_NEEDS_PATH)
        # A transaction that reads before it writes could otherwise fail despite the busy timeout.
        self.transaction_mode = getattr(self, "transaction_mode", None) or "IMMEDIATE"

        # `sqlite3.connect` does not know this backend's options, so take them out.
        parameters = {
            name: value for name, value in parameters.items() if name not in _STORE_OPTIONS
        }
        if parameters.pop("online_migrations", False):
            # Django's migration modules cannot be imported while it loads a backend.
            from sqlite_maniac._online.django import install

            install()
        analytics = parameters.pop("analytics", False)
        if not self.is_on_temporary_branch:
            sqlite_maniac._choose_factory(self.settings_dict["NAME"], analytics, parameters)
        return {**parameters, "database": _uri(self.settings_dict)}

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        with sqlite_maniac._opening():
            connection = super().get_new_connection(conn_params)
        if self.is_on_temporary_branch:
            self._request_reads = None
            return connection

        path = self.settings_dict["NAME"]
        options = self.settings_dict["OPTIONS"]
        analytics = options.get("analytics")
        if analytics:
            connection.create_function("_maniac_transitions", 1, transitions)

        has_default_level = "maniac_read" not in options
        is_local = "://" not in os.fspath(path)
        self._request_reads = RequestReads(connection) if has_default_level and is_local else None

        return sqlite_maniac._with_mirror(
            connection, path, analytics, at=options.get("at"), keyfile=options.get("keyfile")
        )

    def create_cursor(self, name: str | None = None) -> Any:
        if self._request_reads:
            self._request_reads.prepare()
        return super().create_cursor(name)

    def prepare_database(self) -> None:
        """`migrate` calls this first. The migration modules cannot be imported with the backend."""
        from sqlite_maniac.django._migrations import install

        install()
        super().prepare_database()
