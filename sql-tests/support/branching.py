"""Helpers for the tests of merges, migrations and clones."""

import collections
import json
import os

from harness import connect, value

SEED = int(os.environ.get("MANIAC_SEED", 1))
SCALE = int(os.environ.get("MANIAC_SCALE", 1))


def open_store(name="s", branch="main", parameters=""):
    db = connect(f"{name}.maniac?vfs=maniac&branch={branch}{parameters}")
    db.execute("PRAGMA synchronous = NORMAL")
    return db


def call(db, function, *arguments):
    """Calls maniac_FUNCTION, and parses a JSON result."""
    result = value(db, f"SELECT maniac_{function}({', '.join('?' * len(arguments))})", *arguments)
    return json.loads(result) if isinstance(result, str) and result.startswith("{") else result


def rows(db, sql, *parameters):
    return db.execute(sql, parameters).fetchall()


def numbers(count):
    """Returns a subquery whose column i counts from 1 to `count`."""
    return f"(WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {count}) SELECT i FROM s)"


def dump(db):
    """Returns the schema, the settings and the rows with their types, but without hidden rowids."""
    schema = sorted(
        rows(
            db,
            "SELECT type, name, ifnull(sql, '') FROM sqlite_schema WHERE name NOT LIKE 'sqlite_stat%'",
        )
    )
    tables = [name for kind, name, sql in schema if kind == "table" and "VIRTUAL TABLE" not in sql]
    content = {
        name: collections.Counter(map(repr, rows(db, f'SELECT * FROM "{name}"'))) for name in tables
    }
    return {"schema": schema, "user_version": value(db, "PRAGMA user_version"), **content}


def assert_same(db, expected, context=""):
    """Asserts that a database is sound, and equals another connection or a result of dump()."""
    actual_dump = dump(db)
    expected_dump = expected if isinstance(expected, dict) else dump(expected)
    for name in actual_dump.keys() | expected_dump.keys():
        one = actual_dump.get(name)
        other = expected_dump.get(name)
        if isinstance(one, collections.Counter) and isinstance(other, collections.Counter):
            # Leave out the common rows, so that a failure shows only those that differ.
            common = one & other
            one = one - common
            other = other - common
        assert one == other, f"{context}: {name}: {str(one)[:600]} instead of {str(other)[:600]}"
    assert value(db, "PRAGMA integrity_check") == "ok"


def assert_sound(db):
    assert rows(db, "SELECT * FROM maniac_fsck") == []


def assert_mirrored(run, db, table, column):
    """Asserts that a table has the same count and sum in the mirror m as in the store."""
    run("CALL maniac_wait('m')")
    query = f"SELECT count(*) || ' ' || sum({column}) FROM "
    assert run(query + f"m.{table}") == [value(db, query + table)]
