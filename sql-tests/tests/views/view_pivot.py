"""Compares the wide table of docs/guides/wide-tables.md with SQLite's own pivot."""

import os
import random

from cases import case, run_case
from view_oracle import Oracle

dice = random.Random(os.environ.get("MANIAC_SEED", 1))
VALUES = [
    "NULL",
    "0",
    "-7",
    "4503599627370497",
    "2.5",
    "-0.125",
    "'red'",
    "'it''s'",
    "'é'",
    "''",
    "'n/a'",
]
# Each attribute is read as a text and as a number, in DuckDB's spelling and in SQLite's.
CASTS = {
    "text": ("value::VARCHAR", "CAST(value AS TEXT)"),
    "number": (
        "TRY_CAST(value AS DOUBLE)",
        "iif(typeof(value) IN ('integer', 'real'), value, NULL)",
    ),
}
TABLE = "CREATE TABLE facts(entity INTEGER, attribute TEXT NOT NULL, value, PRIMARY KEY (entity, attribute));"
MAPS = "SELECT entity, map_from_entries(list((attribute, value::VARCHAR) ORDER BY attribute)) AS attributes FROM facts GROUP BY entity"
DUCKDB_SPELLING = 0
SQLITE_SPELLING = 1
listed = [0, 1, 2]


def pivot(aggregate, dialect):
    """Returns the query of the wide table, with two columns for each listed attribute."""
    columns = [
        f"{aggregate}({cast[dialect]}) FILTER (WHERE attribute = 'a{n}') AS {name}{n}"
        for n in listed
        for name, cast in CASTS.items()
    ]
    return f"SELECT entity, {', '.join(columns)} FROM facts GROUP BY entity"


def change():
    """Returns a random statement, which may use an attribute that is not yet listed."""
    entity = dice.randrange(20)
    attribute = f"'a{dice.choice([*listed, listed[-1] + 1])}'"
    return dice.choice(
        [f"INSERT OR REPLACE INTO facts VALUES ({entity}, {attribute}, {dice.choice(VALUES)});"] * 8
        + [
            f"DELETE FROM facts WHERE entity = {entity} AND attribute = {attribute};",
            f"DELETE FROM facts WHERE entity = {entity};",
            f"UPDATE OR REPLACE facts SET entity = {dice.randrange(20)} WHERE entity = {entity};",
            f"UPDATE OR REPLACE facts SET attribute = {attribute} WHERE entity = {entity} AND attribute = 'a{listed[0]}';",
        ]
    )


def commit(oracle, statements):
    """Commits the statements, and compares both views with SQLite's answers."""
    oracle.change(statements)

    expected = oracle.source.execute(pivot("max", SQLITE_SPELLING) + " ORDER BY entity").fetchall()
    rows = oracle.run("FROM wide ORDER BY entity")
    assert rows == expected, (statements, rows, expected)

    as_map = (
        "SELECT entity, unnest(map_entries(attributes), recursive := true) FROM maps ORDER BY 1, 2"
    )
    assert (
        oracle.run(as_map)
        == oracle.source.execute(
            "SELECT entity, attribute, CAST(value AS TEXT) FROM facts ORDER BY 1, 2"
        ).fetchall()
    )


def compare_wide_tables(lake):
    """Changes the facts and the listed attributes, and compares after each commit."""
    oracle = Oracle(lambda db: db.execute(TABLE + "".join(change() for _ in range(80))), lake)
    for name, query in ("wide", pivot("any_value", DUCKDB_SPELLING)), ("maps", MAPS):
        reason = oracle.create(name, query)
        assert reason is None, reason

    for step in range(int(os.environ.get("MANIAC_STEPS", 12))):
        commit(oracle, "".join(change() for _ in range(dice.choice([1, 5, 30]))))
        if step % 4 == 1:
            # The view is replaced by one with another attribute.
            listed.append(listed[-1] + 1)
            assert oracle.create("wide", pivot("any_value", DUCKDB_SPELLING)) is None
            commit(oracle, f"DELETE FROM facts WHERE attribute = 'a{listed[0]}'")
        elif step % 4 == 3:
            # The view evolves to one without its first attribute.
            del listed[0]
            oracle.run(
                "CALL maniac_evolve('db', 'wide', query := ?)", pivot("any_value", DUCKDB_SPELLING)
            )
            oracle.change(change())
            assert oracle.run(
                "SELECT DISTINCT state FROM maniac_evolve_status('db', wait := true)"
            ) == [("Done",)]
            commit(oracle, change())

    assert oracle.run("SELECT repaired_tables FROM maniac_status()") == [(0,)]


@case(python="venv", duckdb="host", stderr="empty")
def wide_tables_equal_the_pivot_of_sqlite():
    compare_wide_tables(lake=False)


@case(python="venv", duckdb="host", stderr="empty", torture="it repeats another case")
def wide_tables_equal_the_pivot_of_sqlite_in_a_lake():
    compare_wide_tables(lake=True)


run_case(globals())
