"""Refuses a migration that another `migrate` has applied since this one made its plan.

Django reads the applied migrations once, outside any transaction. If several machines migrate at
their start, each would otherwise run the same migration.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

from django.db import OperationalError, transaction
from django.db.migrations.executor import MigrationExecutor

#: The branch whose write lock excludes other commands from a migration of several transactions.
_LOCK_BRANCH = "django-migration-lock"


@functools.cache
def install() -> None:
    """Wraps the executor, because no hook of a backend includes the record of a migration."""
    MigrationExecutor.apply_migration = _guarded(
        MigrationExecutor.apply_migration, is_backwards=False
    )
    MigrationExecutor.unapply_migration = _guarded(
        MigrationExecutor.unapply_migration, is_backwards=True
    )


def _guarded(method: Any, is_backwards: bool) -> Any:
    """Wraps a method of the executor, so that it checks its plan and runs under one lock."""

    @functools.wraps(method)
    def run(executor: Any, state: Any, migration: Any, *arguments: Any, **options: Any) -> Any:
        connection = executor.connection
        if not _needs_guard(connection):
            return method(executor, state, migration, *arguments, **options)

        with contextlib.ExitStack() as stack:
            if migration.atomic:
                # Foreign keys cannot be turned off inside the transaction, where Django would do it.
                stack.enter_context(connection.constraint_checks_disabled())
                stack.enter_context(transaction.atomic(connection.alias))
                _check_plan(executor, migration, is_backwards)
            else:
                stack.enter_context(excluding_other_commands(connection))
                with transaction.atomic(connection.alias):
                    _check_plan(executor, migration, is_backwards)
            return method(executor, state, migration, *arguments, **options)

    return run


def _needs_guard(connection: Any) -> bool:
    """An online migration has its own guard, and a caller's transaction has the write lock."""
    return (
        getattr(connection, "is_maniac", False)
        and not connection.is_on_temporary_branch
        and not connection.settings_dict["OPTIONS"].get("online_migrations")
        and connection.get_autocommit()
    )


@contextlib.contextmanager
def excluding_other_commands(connection: Any) -> Iterator[None]:
    """Holds a lock that spans transactions and nodes, and that ends with its process.

    Raises `OperationalError` if another command holds it for longer than the busy timeout.
    """
    with contextlib.closing(connection.copy()) as holder:
        holder.settings_dict["OPTIONS"].update(branch=_LOCK_BRANCH, analytics=False)
        with connection.cursor() as cursor:
            # A killed command leaves the branch behind without its lock, so reuse one that exists.
            cursor.execute(
                "SELECT maniac_branch_create(%s) WHERE %s NOT IN (SELECT name FROM maniac_branches)",
                [_LOCK_BRANCH, _LOCK_BRANCH],
            )
        try:
            holder.cursor().execute("BEGIN IMMEDIATE")
        except OperationalError as error:
            raise OperationalError(
                "Another command is migrating the database. Run this one again when it has finished."
            ) from error
        try:
            yield
        finally:
            holder.close()
            # The next command may hold the lock already, and then drops the branch itself.
            with contextlib.suppress(OperationalError), connection.cursor() as cursor:
                cursor.execute("SELECT maniac_branch_drop(%s)", [_LOCK_BRANCH])


def _check_plan(executor: Any, migration: Any, is_backwards: bool) -> None:
    """Raises `OperationalError` if another command has already done what this one plans to do."""
    applied = executor.recorder.applied_migrations()
    for app, name in migration.replaces or [(migration.app_label, migration.name)]:
        is_applied = (app, name) in applied
        if is_applied != is_backwards:
            raise OperationalError(
                f"Another command has migrated the database since this one began, so this one did not run {migration}. "
                "Run the command again."
            )
