"""Fixtures that give each test its own branch of a store."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import pathlib
import sqlite3
import uuid
from collections.abc import Iterator
from typing import Any

import pytest

import sqlite_maniac


@dataclasses.dataclass(frozen=True)
class Branch:
    """A branch that exists for one test."""

    store: sqlite_maniac.StrPath
    name: str

    @property
    def uri(self) -> str:
        """The URI for a driver that accepts SQLite's URIs."""
        return sqlite_maniac.uri(self.store, branch=self.name)

    def connect(self, **options: Any) -> sqlite3.Connection:
        """Opens a connection, which the caller closes."""
        return sqlite_maniac.connect(self.store, branch=self.name, **options)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(
        "maniac_store",
        "the store whose main branch each test starts from, relative to the root directory",
    )


@pytest.fixture(scope="session")
def maniac_store(pytestconfig: pytest.Config) -> pathlib.Path:
    """The store of the option `maniac_store`. Override this fixture to build a store."""
    path = pytestconfig.getini("maniac_store")
    if not path:
        pytest.fail(
            "Set maniac_store in pytest's configuration, or define a fixture maniac_store.",
            pytrace=False,
        )
    return pytestconfig.rootpath / path


@pytest.fixture
def maniac_branch(maniac_store: sqlite_maniac.StrPath) -> Iterator[Branch]:
    """A new branch of `main`. It is dropped after the test, with its own branches and tags."""
    branch = Branch(sqlite_maniac._store_of(maniac_store), f"test-{uuid.uuid4().hex}")
    with contextlib.closing(sqlite_maniac.connect(os.fspath(maniac_store), mode="rw")) as main:
        main.execute("SELECT maniac_branch_create(?)", [branch.name]).fetchall()
        yield branch
        _drop(main, branch.name)


@pytest.fixture
def maniac_db(maniac_branch: Branch) -> Iterator[sqlite3.Connection]:
    """A connection to the test's branch. Its commits do not wait for the disk."""
    with contextlib.closing(maniac_branch.connect()) as connection:
        connection.execute("PRAGMA synchronous = NORMAL")
        yield connection


def _drop(main: sqlite3.Connection, name: str) -> None:
    """Drops a branch, after its descendants and its tags."""
    children = main.execute("SELECT name FROM maniac_branches WHERE parent = ?", [name]).fetchall()
    for (child,) in children:
        _drop(main, child)
    for (tag,) in main.execute("SELECT name FROM maniac_tags WHERE branch = ?", [name]).fetchall():
        main.execute("SELECT maniac_untag(?)", [tag]).fetchall()
    main.execute("SELECT maniac_branch_drop(?)", [name]).fetchall()
