"""Fixtures that give each test its own temporary branch of a store."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import sqlite3
from collections.abc import Iterator
from typing import Any

import pytest

import sqlite_maniac


@dataclasses.dataclass(frozen=True)
class Branch:
    """A temporary branch that exists for one test, and only in the test's process."""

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
def maniac_store(pytestconfig: pytest.Config) -> sqlite_maniac.StrPath:
    """The store of the option `maniac_store`. Override this fixture to build a store."""
    path = pytestconfig.getini("maniac_store")
    if not path:
        pytest.fail(
            "Set maniac_store in pytest's configuration, or define a fixture maniac_store.",
            pytrace=False,
        )
    return path if "://" in path else pytestconfig.rootpath / path


@pytest.fixture
def maniac_branch(maniac_store: sqlite_maniac.StrPath) -> Iterator[Branch]:
    """A temporary branch of `main`, which leaves nothing in the store."""
    # A bucket or a cluster can only be opened for reading, which is enough.
    mode = "ro" if "://" in os.fspath(maniac_store) else "rw"
    with contextlib.closing(sqlite_maniac.connect(maniac_store, mode=mode)) as owner:
        ((name,),) = owner.execute("SELECT maniac_temporary_branch()").fetchall()
        yield Branch(sqlite_maniac._store_of(maniac_store), name)


@pytest.fixture
def maniac_db(maniac_branch: Branch) -> Iterator[sqlite3.Connection]:
    """A connection to the test's branch."""
    with contextlib.closing(maniac_branch.connect()) as connection:
        yield connection
