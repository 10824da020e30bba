"""Compares materialized views with their queries.

The programs that import it take two arguments: the SQLite extension, and the name of a case.
"""

import collections
import decimal
import math
import os
import sys

# The cases fail if anything is written to standard error, where the extensions log. Turn their log
# off before they are loaded.
os.environ["MANIAC_LOG"] = "off"

import duckdb

from apsw_host import open_uri

# This is shorter than the test's own timeout, so that a stalled mirror reports its state.
TIMEOUT = "25 minutes" if os.environ.get("NEXTEST_PROFILE") == "torture" else "4 minutes"


def open_store(name):
    """Creates or opens a store, and returns its connection."""
    return open_uri(f"file:{name}.maniac?vfs=maniac")


def connect(database):
    """Returns a connection to a database of DuckDB, with the extension loaded."""
    connection = duckdb.connect(database, config={"allow_unsigned_extensions": "true"})
    connection.execute("SET enable_progress_bar = false")
    connection.execute(f"LOAD '{sys.argv[1]}.duckdb_extension'")
    return connection


def canonical(value):
    """Returns a value in which floating-point numbers have ten significant digits."""
    if isinstance(value, float):
        if math.isnan(value):
            return "nan"
        if abs(value) < 1e-40:
            value = 0.0
        # The factor moves the rounding boundaries away from round decimal numbers.
        return f"{value * math.pi:.9e}"
    return repr(value.normalize() + 0 if isinstance(value, decimal.Decimal) else value)


class Oracle:
    """A store, and its mirror in a native database or a lake."""

    def __init__(self, setup, lake=False, in_memory=False):
        self.source = open_store("db")
        self.source.execute("PRAGMA synchronous = OFF")
        with self.source:
            setup(self.source)

        self.views = {}
        self.in_memory = in_memory
        self.attach(lake)

    def attach(self, lake):
        """Opens DuckDB, attaches the store and makes the mirror's schema the default."""
        self.mirror = connect(":memory:" if self.in_memory else "olap.db")
        self.run("SET threads = 1")
        if lake:
            self.run(
                f"LOAD '{os.environ['DUCKLAKE']}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')"
            )
        self.run(
            "CALL maniac_attach('db.maniac', mode := 'streaming'"
            + (", lake := 'lake')" if lake else ")")
        )
        if lake:
            catalog = "lake"
        elif self.in_memory:
            catalog = "memory"
        else:
            catalog = "olap"
        self.run(f"USE {catalog}.db")

    def run(self, sql, *parameters):
        """Returns the rows of a statement in DuckDB."""
        return self.mirror.execute(sql, parameters).fetchall()

    def create(self, name, query):
        """Creates a view. Returns the reason if it is refused."""
        try:
            self.run("CALL maniac_view('db', ?, ?)", name, query)
        except duckdb.Error as error:
            return str(error)
        self.views[name] = query

    def change(self, sql):
        """Commits statements in the store, and waits until the mirror has applied them."""
        with self.source:
            self.source.execute(sql)
        self.run(f"CALL maniac_wait('db', timeout := '{TIMEOUT}')")

    def answer(self, query):
        """Returns the column types and the canonical rows of a query in DuckDB."""
        cursor = self.mirror.execute(query)
        types = [str(column[1]) for column in cursor.description]
        rows = [tuple(map(canonical, row)) for row in cursor.fetchall()]
        return types, rows

    def differences(self, ordered=()):
        """Describes the views that differ from their queries, for `ordered` also in order."""
        descriptions = []
        for name, query in self.views.items():
            types, rows = self.answer(query)
            view_types, view_rows = self.answer(f"FROM {name}")
            expected = collections.Counter(rows)
            actual = collections.Counter(view_rows)
            is_misordered = name in ordered and rows != view_rows
            if types != view_types or expected != actual or is_misordered:
                descriptions.append(
                    f"{name}: {query}\n{types} {view_types}\nmissing {[*expected - actual][:3]}, extra {[*actual - expected][:3]}"
                )

        # A statement that fails has its view recomputed, which would hide the failure.
        status = self.run("SELECT repaired_tables, stopped_views FROM maniac_status()")
        repaired_tables = status[0][0]
        if repaired_tables:
            descriptions.append(f"views were recomputed after errors: {status}")
        return descriptions
