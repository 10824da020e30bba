"""Measures a grouping by day on instants, beside the same on plain timestamps.

It prints Markdown.

Usage: instants.py EXTENSION DIRECTORY
"""

import os
import sys

from analytics import DUCKDB_RUNS, FACTS, timed

# isort: split
# analytics has put these on the path.
import duckdb

from hosts import TOOLS
from lake_catalog import DIST, open_store

SECONDS_APART = 6
SCHEMA = f"""
    CREATE TABLE orders(id INTEGER PRIMARY KEY, created DATETIME, amount REAL);
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {FACTS})
    INSERT INTO orders
    SELECT i, datetime('2025-01-01', (i * {SECONDS_APART}) || ' seconds'), i % 1000 / 4.0 FROM n"""
TARGETS = {
    "native tables": ("mirror", "database := 'mirror'"),
    "a lake": ("lake", "lake := 'lake'"),
}
PLAIN_DAY = "created::DATE"
#: The session's zone and the expression of each way to get the day of an instant.
DAYS_OF_INSTANTS = {
    "a cast in UTC": ("UTC", "created::DATE"),
    "a cast in Berlin": ("Europe/Berlin", "created::DATE"),
    "`date_trunc` in Berlin": ("Europe/Berlin", "date_trunc('day', created)"),
    "`make_timestamp(epoch_us(created))::DATE`, the day of UTC": (
        "Europe/Berlin",
        "make_timestamp(epoch_us(created))::DATE",
    ),
}


def group_by_day(duck: duckdb.DuckDBPyConnection, schema: str, day: str) -> float:
    """Returns the median milliseconds of a query that sums the orders of each day."""
    days = f"SELECT {day}, count(*) AS n, sum(amount) AS total FROM {schema}.orders GROUP BY 1"
    ms, rows = timed(duck, f"SELECT sum(n), max(total) FROM ({days})", DUCKDB_RUNS)
    assert rows[0][0] == FACTS, rows
    return float(ms)


def report(duck: duckdb.DuckDBPyConnection, tables: str, database: str, options: str) -> None:
    for schema, zone in ("plain", "none"), ("instants", "UTC"):
        arguments = f"schema := '{database}_{schema}', time_zone := '{zone}', {options}"
        duck.execute(f"CALL maniac_attach('shop.maniac', {arguments}, timeout := '1 hour')")
        duck.execute(f"CALL maniac_detach('{database}_{schema}')")

    plain_ms = group_by_day(duck, f"{database}.{database}_plain", PLAIN_DAY)
    for name, (zone, day) in DAYS_OF_INSTANTS.items():
        duck.execute(f"SET TimeZone = '{zone}'")
        ms = group_by_day(duck, f"{database}.{database}_instants", day)
        print(f"| {tables} | {name} | {plain_ms:,.0f} | {ms:,.0f} | {ms / plain_ms:.2f}x |")


def main() -> None:
    os.chdir(sys.argv[2])
    store = open_store()
    store.executescript(f"{SCHEMA}; SELECT maniac_checkpoint()")
    store.close()

    print(f"""## Instants

One query sums {FACTS:,} orders by day. The plain timestamps are cast to `DATE`.
Times are medians of {DUCKDB_RUNS} runs, with the mirrors detached.

| tables | the day of an instant | timestamps, ms | instants, ms | time |
|---|---|--:|--:|--:|""")
    with duckdb.connect("mirror.duckdb", config={"allow_unsigned_extensions": "true"}) as duck:
        duck.execute(f"""SET enable_progress_bar = false; LOAD '{DIST}/maniac.duckdb_extension';
            LOAD '{TOOLS}/ducklake.duckdb_extension';
            ATTACH 'ducklake:catalog.ducklake' AS lake (DATA_PATH 'files')""")
        for tables, (database, options) in TARGETS.items():
            report(duck, tables, database, options)


if __name__ == "__main__":
    main()
