"""Runs each migration of Django as a step, on connections with the option `online_migrations`."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Iterator
from typing import Any

from django.db import transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.recorder import MigrationRecorder

from sqlite_maniac.django._migrations import excluding_other_commands

from .connection import StepConnection, replacing
from .engine import Engine
from .step import Step


@functools.cache
def install() -> None:
    """Wraps the executor, because no hook of a backend includes the record of a migration."""
    MigrationExecutor.apply_migration = _in_step(
        MigrationExecutor.apply_migration, is_backwards=False
    )
    MigrationExecutor.unapply_migration = _in_step(
        MigrationExecutor.unapply_migration, is_backwards=True
    )


def _in_step(method: Any, is_backwards: bool) -> Any:
    """Wraps a method of the executor, so that it runs in a step if the connection allows that."""

    @functools.wraps(method)
    def run(executor: Any, state: Any, migration: Any, *arguments: Any, **options: Any) -> Any:
        connection = executor.connection
        is_online = connection.settings_dict["OPTIONS"].get("online_migrations")
        if not is_online or connection.is_on_temporary_branch or not connection.get_autocommit():
            return method(executor, state, migration, *arguments, **options)
        with _reporting(executor) as report, _step(executor, migration, is_backwards, report):
            return method(executor, state, migration, *arguments, **options)

    return run


@contextlib.contextmanager
def _reporting(executor: Any) -> Iterator[Any]:
    """Yields a function that adds to the command's line, and delays its "OK" until the commit."""
    callback = executor.progress_callback or (lambda *_: None)
    delayed = []
    command = getattr(callback, "__self__", None)

    def progress(action: str, *arguments: Any) -> None:
        if action.endswith("_success"):
            delayed.append((action, *arguments))
        else:
            callback(action, *arguments)

    def report(level: int, text: str) -> None:
        if getattr(command, "verbosity", 0):
            command.stdout.write(f" ({text})", ending="")
            command.stdout.flush()
        else:
            logging.getLogger("sqlite_maniac").log(level, "Migration: %s", text)

    with replacing(executor, progress_callback=progress):
        yield report
    for arguments in delayed:
        callback(*arguments)


@contextlib.contextmanager
def _step(executor: Any, migration: Any, is_backwards: bool, report: Any) -> Iterator[None]:
    """Runs a with block, which applies or unapplies `migration`, as one step."""
    connection = executor.connection
    db = connection.connection
    name = f"{migration}.backwards" if is_backwards else str(migration)
    engine = Engine(db, "django", name)
    step = Step(db, engine, executor.recorder.Migration._meta.db_table, report)
    step.is_atomic = migration.atomic
    editor = type("SchemaEditor", (_SchemaEditor, connection.SchemaEditorClass), {"step": step})

    def check(branch: str | None) -> None:
        # Django checks nothing for a migration that it only records, so neither does this.
        if editor.was_used:
            _check_constraints(connection, branch)

    with contextlib.ExitStack() as stack:
        stack.enter_context(connection.wrap_database_errors)
        # The engine's own lock covers only this machine, so a cluster needs a second lock.
        if db.execute("SELECT 1 FROM maniac_cluster").fetchall():
            stack.enter_context(excluding_other_commands(connection))
        stack.enter_context(
            engine.exclusively(lambda: _is_applied(executor, migration) == is_backwards)
        )

        # Send the migration's statements and its record to the step.
        stack.enter_context(connection.constraint_checks_disabled())
        stack.callback(step.close)
        stack.enter_context(
            replacing(connection, connection=StepConnection(step), SchemaEditorClass=editor)
        )
        stack.enter_context(replacing(executor, recorder=_Recorder(connection, step)))
        if migration.atomic:
            stack.enter_context(transaction.atomic(connection.alias))

        yield

        if connection.needs_rollback:
            raise transaction.TransactionManagementError(
                f"{migration} has asked for a rollback, and was not applied."
            )
        if not is_backwards:
            # Django may leave a squashed migration's own row until the end of the command. Record
            # it now, so that it commits with the migration.
            executor.recorder.record_applied(migration.app_label, migration.name)
        step.finish(check)
        # The callbacks of `on_commit` run next, so give them the real connection.
        connection.connection = db


def _is_applied(executor: Any, migration: Any) -> bool:
    """Returns true if a migration is recorded, or for a squashed one, all that it replaces."""
    applied = executor.recorder.applied_migrations()
    keys = migration.replaces or [(migration.app_label, migration.name)]
    return all(tuple(key) in applied for key in keys)


def _check_constraints(connection: Any, branch: str | None) -> None:
    """Checks the foreign keys on `branch`, or on the connection itself if that is None."""
    if branch is None:
        connection.check_constraints()
        return
    with contextlib.closing(connection.copy()) as migrated:
        migrated.settings_dict["OPTIONS"].update(branch=branch, analytics=False)
        migrated.check_constraints()


class _SchemaEditor:
    """Defers its statements, and leaves foreign keys to `_step`, which makes a subclass each time."""

    step: Step
    was_used = False

    def __enter__(self) -> Any:
        type(self).was_used = True
        return BaseDatabaseSchemaEditor.__enter__(self)

    __exit__ = BaseDatabaseSchemaEditor.__exit__

    def execute(self, sql: Any, params: Any = ()) -> None:
        with self.step.deferring():
            super().execute(sql, params)


class _Recorder(MigrationRecorder):
    """Adds the bookkeeping to a step."""

    def __init__(self, connection: Any, step: Step) -> None:
        super().__init__(connection)
        self._step = step
        self._applied = set()

    def record_applied(self, app: str, name: str) -> None:
        if (app, name) not in self._applied:
            self._applied.add((app, name))
            with self._step.deferring():
                super().record_applied(app, name)

    def record_unapplied(self, app: str, name: str) -> None:
        # A query set would delete in a transaction of its own, so use plain SQL.
        with self._step.deferring(), self.connection.cursor() as cursor:
            cursor.execute(
                f"DELETE FROM {self.Migration._meta.db_table} WHERE app = %s AND name = %s",
                [app, name],
            )
