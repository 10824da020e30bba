"""Runs each revision of Alembic as a step, on engines with the option `online_migrations`."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

from alembic.runtime.migration import MigrationContext, log

from .connection import StepConnection, replacing
from .engine import Engine
from .pending import query
from .step import Step


@functools.cache
def install() -> None:
    """Wraps the context, because no hook of a dialect sees where a revision begins and ends."""
    run_migrations = MigrationContext.run_migrations

    @functools.wraps(run_migrations)
    def run(context: Any, **arguments: Any) -> None:
        is_online = getattr(context.dialect, "online_migrations", False) and not context.as_sql
        if is_online:
            with _in_steps(context):
                run_migrations(context, **arguments)
        else:
            run_migrations(context, **arguments)

    MigrationContext.run_migrations = run


def _in_steps(context: Any) -> Any:
    """Returns a context manager during which each revision runs in a step.

    Alembic takes a revision from `_migrations_fn`, and then runs it in `begin_transaction`. So the
    first is wrapped to learn the revision's name, and the second to put a step around it.
    """
    list_revisions = context._migrations_fn
    begin_transaction = context.begin_transaction
    name = ""
    expected_heads: set[str] = set()

    def revisions(heads: Any, *arguments: Any) -> Iterator[Any]:
        nonlocal name
        expected_heads.update(heads)
        for revision in list_revisions(heads, *arguments):
            info = revision.info
            if info.is_stamp:
                name = "stamp"
            elif info.is_upgrade:
                name = info.up_revision_id
            else:
                name = info.up_revision_id + ".backwards"
            yield revision

    @contextlib.contextmanager
    def begin(_per_migration: bool = False) -> Iterator[None]:
        with begin_transaction(_per_migration):
            if _per_migration:
                with _step(context, name, expected_heads):
                    yield
            else:
                yield

    return replacing(context, _migrations_fn=revisions, begin_transaction=begin)


@contextlib.contextmanager
def _step(context: Any, name: str, expected_heads: set[str]) -> Iterator[None]:
    """Runs a with block as the step of one revision.

    `expected_heads` has the heads from which the revision starts, and receives those after it.
    """

    def heads() -> set[str]:
        return {head for (head,) in query(db, f"SELECT version_num FROM {table}")}

    def advance() -> None:
        expected_heads.clear()
        expected_heads.update(heads())

    def report(level: int, text: str) -> None:
        log.log(level, "Revision %s: %s", name, text)

    pooled = context.connection.connection
    table = context.dialect.identifier_preparer.quote(context.version_table)
    db = pooled.dbapi_connection
    has_begun = db.in_transaction

    # A transaction of Alembic's caller is not ours to commit, so the revision runs inside it.
    if has_begun and context._in_external_transaction:
        log.warning(
            "Revision %s: blocks writers: the caller of Alembic has a transaction open", name
        )
        yield
        advance()
        return

    # A step needs a connection without a transaction. Commit Alembic's own, and begin it again
    # after the step.
    if has_begun:
        query(db, "COMMIT")
    engine = Engine(db, "alembic", name)
    step = Step(db, engine, table, report)
    step.has_begun = has_begun
    autocommit_block = context.autocommit_block

    @contextlib.contextmanager
    def without_transaction() -> Iterator[None]:
        step.commit()
        with autocommit_block(), replacing(step, is_atomic=False):
            yield
            step.commit()

    with contextlib.ExitStack() as stack:
        if has_begun:
            stack.callback(query, db, "BEGIN")
        stack.enter_context(engine.exclusively(lambda: heads() == expected_heads))
        stack.callback(step.close)

        # Send all statements to the step, and let it defer those of Alembic's operations.
        for holder in pooled, pooled._connection_record:
            stack.enter_context(replacing(holder, dbapi_connection=StepConnection(step)))
        stack.enter_context(replacing(context.impl, _exec=step.deferring()(context.impl._exec)))
        stack.enter_context(replacing(context, autocommit_block=without_transaction))

        yield
        step.finish()
        advance()
