"""Chooses where each statement of one migration runs.

    the tool's statements ──► script ─► at the end: online migration
                                │                     │ refused
    code that needs rows ───────┴──► one ordinary transaction, which begins with the script

Either way, the migration's code runs once, and its changes commit together with the bookkeeping.
"""

from __future__ import annotations

import contextlib
import logging
import sqlite3
from collections.abc import Callable, Iterator
from typing import Any

from .engine import Engine
from .pending import NEEDS_ROWS, SETTINGS, NeedsDatabase, PendingScript, query, words_of

_ROW_WRITES = ("insert", "update", "delete", "replace")
_SCHEMA_WRITES = ("create", "alter", "drop", "analyze", "reindex")
_SAVEPOINTS = ("savepoint", "release", "rollback")
_SCHEMA_PRAGMAS = (
    "table_info",
    "table_xinfo",
    "table_list",
    "index_list",
    "index_info",
    "index_xinfo",
    "foreign_key_list",
)
_HARMLESS_PRAGMAS = ("busy_timeout", "compile_options", "database_list", "read_uncommitted")
_OUTSIDE_TRANSACTIONS = (
    "vacuum",
    "attach",
    "detach",
    "foreign_keys",
    "journal_mode",
    "synchronous",
    "wal_checkpoint",
)


class Step:
    """One migration on `db`, which has no open transaction. `report` takes a log level and a text."""

    def __init__(
        self,
        db: sqlite3.Connection,
        engine: Engine,
        bookkeeping: str,
        report: Callable[[int, str], None],
    ) -> None:
        self.db = db
        #: If false, code that needs rows commits the script first, and runs its own transactions.
        self.is_atomic = True
        #: Whether the tool would be in a transaction on an ordinary connection.
        self.has_begun = False
        self._engine = engine
        self._bookkeeping = bookkeeping
        self._report = report
        self._pending: PendingScript | None = None
        #: Once this is set, every further statement fails.
        self._failure: BaseException | None = None
        self._is_deferring = False
        #: Whether the step has begun an ordinary transaction, which blocks other writers.
        self._is_blocking = False
        #: Whether a statement that may write has run since the last commit.
        self._has_written = False
        #: Whether the migration commits in more than one part.
        self._is_split = False
        #: Whether the user has been told that the migration blocks writers.
        self._has_warned = False

    @contextlib.contextmanager
    def deferring(self) -> Iterator[None]:
        """Marks statements whose results the caller does not use, so that they can run later."""
        before = self._is_deferring
        self._is_deferring = True
        try:
            yield
        finally:
            self._is_deferring = before

    def run(self, sql: str, parameters: Any, many: bool) -> Any:
        """Runs a statement on the copy if possible, or else on the database. Returns its result."""
        self._check_not_failed()
        words = words_of(sql)
        if not words:
            return self.db.cursor()
        # The name of a pragma counts as its verb, so skip PRAGMA and a schema's name.
        if words[0] == "pragma" and len(words) > 1:
            has_schema = words[2:3] == ["."]
            words = words[3:] if has_schema else words[1:]
        verb = words[0]

        if self._run_transaction_control(words):
            return self.db.cursor()
        if verb in _HARMLESS_PRAGMAS or self._keeps_setting(words):
            return self.db.cursor().execute(sql, parameters)

        if verb in _OUTSIDE_TRANSACTIONS:
            in_transaction = self.has_begun if self.is_atomic else self.db.in_transaction
            if not in_transaction:
                self.commit()
            elif verb == "foreign_keys":
                return self.db.cursor()  # SQLite ignores it in a transaction.
            else:
                self.block(f"it runs {verb.upper()}")
            if verb == "vacuum":
                self._prepare_to_block("it runs VACUUM")
            return self._run_on_database(sql, parameters, many)

        # On an ordinary connection, `sqlite3` would begin a transaction before this statement.
        if verb in _ROW_WRITES and self.db.isolation_level is not None:
            self.has_begun = True
        # The copy would exhaust an iterator that the database may need again, so make a list.
        if many and self._is_deferring:
            parameters = list(parameters)

        result = None
        if not self.db.in_transaction:
            result = self._try_pending(verb, sql, parameters, many)
        if verb not in ("select", *_SCHEMA_PRAGMAS):
            self._has_written = True
        if result is not None:
            return result
        return self._run_on_database(sql, parameters, many)

    def block(self, reason: str) -> None:
        """Brings the database up to date with the script, for code that is about to use it."""
        self._check_not_failed()
        if self.db.in_transaction:
            return
        if self.is_atomic:
            self._begin(reason)
        else:
            self.commit()
            self._is_split = True
            self._prepare_to_block(reason)

    def commit(self) -> None:
        """Commits a part of the migration, because its code asks for that."""
        if self._has_written:
            self._is_split = True
        self.finish()

    def finish(self, check: Callable[[str | None], None] = lambda _: None) -> None:
        """Commits. `check` can reject the result, which is on the branch it gets, or else in `db`."""
        self._check_not_failed()
        with self._failing_for_good():
            ran_online = False
            if self._pending and self._pending.statements:
                ran_online = self._try_online(self._pending, check)
            if not ran_online:
                check(None)
                if self.db.in_transaction:
                    query(self.db, "COMMIT")
        self.close()

    def rollback(self) -> None:
        """Rolls back for the migration's code. An atomic migration that has written then fails."""
        if self.is_atomic and self._has_written and not self._failure:
            self._failure = sqlite3.OperationalError("its code has rolled back its transaction")
        if self.is_atomic or self.db.in_transaction:
            self.close()

    def close(self) -> None:
        """Discards whatever has not been committed."""
        self._discard_pending()
        self.has_begun = False
        self._is_blocking = False
        self._has_written = False
        if self.db.in_transaction:
            query(self.db, "ROLLBACK")

    def _run_on_database(self, sql: str, parameters: Any, many: bool) -> sqlite3.Cursor:
        cursor = self.db.cursor()
        if many:
            return cursor.executemany(sql, parameters)
        return cursor.execute(sql, parameters)

    def _run_transaction_control(self, words: list[str]) -> bool:
        """Applies BEGIN, COMMIT or ROLLBACK to the step. Returns false if it was not handled."""
        if words[0] == "begin" and self.is_atomic:
            self.has_begun = True
        elif words[0] in ("commit", "end"):
            self.commit()
        elif words[0] == "rollback" and "to" not in words:
            self.rollback()
        else:
            return False
        return True

    def _keeps_setting(self, words: list[str]) -> bool:
        """Returns true for a pragma that reads one of `SETTINGS`, or repeats its value."""
        if words[0] not in SETTINGS:
            return False
        is_on = query(self.db, f"PRAGMA {words[0]}")[0][0]
        unchanged = ("1", "on", "yes", "true") if is_on else ("0", "off", "no", "false")
        return len(words) < 3 or words[2] in unchanged

    def _try_pending(self, verb: str, sql: str, parameters: Any, many: bool) -> _Result | None:
        """Returns a statement's result on the copy, or None if it must run on the database.

        In that case, the database is up to date with the script when this returns.
        """
        is_deferred_write = self._is_deferring and verb in _ROW_WRITES + _SCHEMA_WRITES
        is_deferred_savepoint = self.is_atomic and verb in _SAVEPOINTS
        is_deferred = is_deferred_write or is_deferred_savepoint
        is_query = verb in ("select", "with", *_SCHEMA_PRAGMAS) and not many
        if is_query and self._has_warned and not self.is_atomic and not self._pending:
            return None

        try:
            if not is_deferred and not is_query:
                if verb in _ROW_WRITES:
                    raise NeedsDatabase(NEEDS_ROWS)
                raise NeedsDatabase(f"its code runs {verb.upper()} on the connection")
            if self._pending is None:
                self._pending = PendingScript(self.db, self._bookkeeping)
            if is_query:
                return _Result(self._pending.read(sql, parameters))
            rows = parameters if many else [parameters]
            return _Result(self._pending.add(sql, rows))
        except NeedsDatabase as error:
            reason = str(error)
        except sqlite3.Error as error:
            reason = f"a statement fails on an empty copy of the schema: {error}"
        self.block(reason)
        return None

    def _try_online(self, pending: PendingScript, check: Callable[[str], None]) -> bool:
        """Applies the script online. If that is refused, replays it and returns false."""
        try:
            self._engine.run(pending, check)
        except NeedsDatabase as refusal:
            self._begin(str(refusal))
            return False
        if self._is_split:
            # Rolling back one part would leave the migration half applied, so drop the means to.
            self._engine.drop()
            self._report(logging.INFO, "one part ran online")
        else:
            self._report(logging.INFO, f"ran online as {self._engine.name}")
        self._has_warned = False
        return True

    def _begin(self, reason: str) -> None:
        """Begins an ordinary transaction, and replays the script in it."""
        with self._failing_for_good():
            self._prepare_to_block(reason)
            query(self.db, "BEGIN IMMEDIATE")
            self._is_blocking = True
            if self._pending:
                self._pending.check_origin()
                for statement in self._pending.statements:
                    query(self.db, statement)
            self._discard_pending()

    def _prepare_to_block(self, reason: str) -> None:
        """Warns once that writers will be blocked, and drops the tool's online migrations."""
        if not self._has_warned:
            self._has_warned = True
            self._report(logging.WARNING, f"blocks writers: {reason}")
            self._engine.drop()
            self._engine.drop_others()

    def _discard_pending(self) -> None:
        if self._pending:
            self._pending.close()
        self._pending = None

    @contextlib.contextmanager
    def _failing_for_good(self) -> Iterator[None]:
        """Keeps the error of a deferred statement, which the migration's code could catch by accident."""
        try:
            yield
        except BaseException as error:
            self._failure = error
            self.close()
            raise

    def _check_not_failed(self) -> None:
        if self._is_blocking and not self.db.in_transaction:
            self._failure = sqlite3.OperationalError("its transaction has ended early")
        if self._failure:
            raise sqlite3.OperationalError(
                f"{self._engine.name} cannot continue: {self._failure}"
            ) from self._failure


class _Result:
    """The result of a statement on the copy, which may be read after the copy is closed."""

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._rows = iter(cursor.fetchall())
        self.description = cursor.description
        self.rowcount = cursor.rowcount
        self.lastrowid = cursor.lastrowid

    def __next__(self) -> Any:
        return next(self._rows)

    def close(self) -> None:
        self._rows = iter(())
