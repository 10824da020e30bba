"""Names, runs and drops the online migrations of one tool on one branch."""

from __future__ import annotations

import contextlib
import contextvars
import fcntl
import os
import re
import sqlite3
from collections.abc import Callable, Iterator

from .pending import NeedsDatabase, PendingScript, query

#: An error with one of these texts means that the script needs the application's connection.
_MISSING_DEFINITIONS = ("unknown function", "no such function", "no such collation")
#: The stores whose lock an enclosing step already holds.
_LOCKED_STORES: contextvars.ContextVar[tuple[str, ...]] = contextvars.ContextVar(
    "locked_stores", default=()
)


class Engine:
    """The online migration for one step of `tool`."""

    def __init__(self, db: sqlite3.Connection, tool: str, step: str) -> None:
        self._db = db
        self._prefix = f"{tool}/"
        ((self._branch,),) = query(db, "SELECT maniac_branch()")
        # The tool decides whether a step is due, so a fork must not match its parent's migration.
        # The name therefore includes the branch.
        scope = "" if self._branch == "main" else f"{self._branch}/"
        self.name = self._prefix + scope + step

    @contextlib.contextmanager
    def exclusively(self, is_due: Callable[[], bool]) -> Iterator[None]:
        """Excludes the steps of other commands, which would drop this one's migration.

        Raises `OperationalError` unless the step still `is_due` when it gets its turn.
        """
        store = query(self._db, "PRAGMA database_list")[0][2]
        with contextlib.ExitStack() as stack:
            # The code of a step may migrate another branch. It would wait for its own lock, so do
            # not take that again.
            if store not in _LOCKED_STORES.get():
                directory = os.open(store, os.O_RDONLY)
                stack.callback(os.close, directory)
                fcntl.flock(directory, fcntl.LOCK_EX)
                # A forked child shares the lock and keeps it past our close, so unlock explicitly.
                stack.callback(fcntl.flock, directory, fcntl.LOCK_UN)
                token = _LOCKED_STORES.set((*_LOCKED_STORES.get(), store))
                stack.callback(_LOCKED_STORES.reset, token)
            if not is_due():
                raise sqlite3.OperationalError(
                    f"Another command has migrated the database since this one began, so this one did not run {self.name}. "
                    "Run the command again when the other has finished."
                )
            yield

    def run(self, pending: PendingScript, check: Callable[[str], None]) -> None:
        """Applies a script. Before the cutover, `check` receives the branch that has the result.

        Raises `NeedsDatabase` if the script is refused. No error leaves the migration behind.
        """
        self.drop()
        try:
            self._start(pending)
            check(self._work_branch())
            pending.check_origin()
            self.drop_others()
            query(self._db, "SELECT maniac_migration_cutover(?)", self.name)
        except sqlite3.Error as error:
            reason = self._errors().get(self.name)
            self.drop()
            if reason and any(text in reason for text in _MISSING_DEFINITIONS):
                raise NeedsDatabase(
                    f"the replay needs the application's connection: {reason}"
                ) from error
            if reason:
                # The engine's advice about a held cutover does not apply to a dropped migration,
                # so replace the message.
                error.args = (
                    f"{self.name} was not applied: {reason}. Fix the cause, or migrate without online_migrations.",
                )
            raise
        except BaseException:
            self.drop()
            raise

    def drop(self) -> None:
        """Drops this step's migration, if it exists."""
        if self.name in self._errors():
            query(self._db, "SELECT maniac_migration_drop(?)", self.name)

    def drop_others(self) -> None:
        """Releases the data of earlier steps, which must not be rolled back after a later one."""
        for name in self._errors().keys() - {self.name}:
            query(self._db, "SELECT maniac_migration_drop(?)", name)

    def _start(self, pending: PendingScript) -> None:
        """Starts the migration. Raises `NeedsDatabase` if the script cannot run online."""
        try:
            query(self._db, "SELECT maniac_migration_start(?, ?)", self.name, pending.script())
        except sqlite3.Error as error:
            # A script that has been accepted is listed, so its error is not a refusal.
            if self.name in self._errors() or not str(error).startswith("maniac: input: "):
                raise
            message = str(error).removeprefix("maniac: input: ")
            statement, separator, reason = message.rpartition(" cannot run online: ")
            # Keep only the reason's first sentence: the others advise the authors of scripts.
            raise NeedsDatabase(statement + separator + reason.split(". ")[0]) from error

    def _work_branch(self) -> str:
        """Returns the branch with the script's result, whose name may include the source's id."""
        pattern = re.compile(rf"maniac/(\d+/)?migration/{re.escape(self.name)}")
        children = query(
            self._db, "SELECT name FROM maniac_branches WHERE parent = ?", self._branch
        )
        return next(name for (name,) in children if pattern.fullmatch(name))

    def _errors(self) -> dict[str, str | None]:
        """Returns all migrations of the tool on this branch, each with its error."""
        sql = "SELECT name, error FROM maniac_migrations WHERE branch = ? AND name GLOB ?"
        return dict(query(self._db, sql, self._branch, f"{self._prefix}*"))
