"""Measures queries beside SQLite and plain DuckDB, and initial loads beside sqlite_scanner.

It prints Markdown.

Usage: analytics.py EXTENSION DIRECTORY
"""

import contextlib
import math
import os
import pathlib
import sqlite3
import statistics
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "sql-tests/support"))
from hosts import PACKAGE

sys.path.insert(0, str(PACKAGE))
import duckdb

from lake_catalog import DIST, TOOLS, open_store

CUSTOMERS = 1_000_000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1))
FACTS = 10 * CUSTOMERS
SQLITE_RUNS, DUCKDB_RUNS, LOADS = 3, 9, 3
SCHEMA = f"""
    CREATE TABLE customers(id INTEGER PRIMARY KEY, region TEXT, score REAL);
    CREATE TABLE facts(id INTEGER PRIMARY KEY, customer INTEGER, amount REAL);
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {CUSTOMERS})
    INSERT INTO customers SELECT i, 'region ' || (i * 7919 % 100), (i * 104729 % 1000003) / 8.0 FROM n;
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {FACTS})
    INSERT INTO facts SELECT i, i * 15485863 % {CUSTOMERS} + 1, (i % 1000) / 4.0 FROM n"""
#: Each query returns one row, so that fetching the result takes no time.
QUERIES = {
    "aggregation": """SELECT count(*), sum(n), sum(s) FROM (
        SELECT region, count(*) AS n, avg(score) AS s FROM customers GROUP BY region)""",
    "join": """SELECT count(*), sum(amount) FROM (
        SELECT region, sum(amount) AS amount FROM facts JOIN customers AS c ON c.id = customer GROUP BY region)""",
    "window function": """SELECT max(n), sum(n) FROM (
        SELECT row_number() OVER (PARTITION BY region ORDER BY score DESC, id) AS n FROM customers)""",
}
#: The design goals also name these two queries, which read few rows.
LOOKUPS = {
    "point lookup": f"SELECT amount FROM facts WHERE id = {FACTS // 2 + 1}",
    "range scan": f"""SELECT count(*), sum(amount) FROM facts
        WHERE id BETWEEN {FACTS // 2} AND {FACTS // 2 + 999}""",
}
#: The database of each control, which DuckDB fills and queries without Maniac.
CONTROLS = {"plain DuckDB": "control", "plain DuckLake": "lake"}
#: The database that has a mirror's tables, and the options of the mirror.
MIRRORS = {
    "native tables": ("mirror", "database := 'mirror'"),
    "tiers": ("mirror", "lake := 'lake', tiered := true"),
    "a lake": ("lake", "lake := 'lake'"),
}
TARGETS = {
    "memory": ("ram", "database := 'ram'"),
    "a file": MIRRORS["native tables"],
    "a lake": MIRRORS["a lake"],
}


def timed(db, sql, runs=1):
    """Returns the median milliseconds, and the rows."""
    times = []
    for _ in range(runs):
        start = time.perf_counter()
        rows = db.execute(sql).fetchall()
        times.append((time.perf_counter() - start) * 1e3)
    return statistics.median(times), rows


def attach(duck, schema, options):
    """Returns the milliseconds of the initial load."""
    return timed(
        duck,
        f"CALL maniac_attach('shop.maniac', schema := '{schema}', {options}); CALL maniac_wait('{schema}')",
    )[0]


def report_tables(duck, tables, in_sqlite):
    """Prints a row for each query of the current schema, which the row calls `tables`."""
    for name, sql in (LOOKUPS | QUERIES).items():
        sqlite_ms, expected = in_sqlite[name]
        ms, rows = timed(duck, sql, DUCKDB_RUNS)
        assert all(map(math.isclose, rows[0], expected[0])), (tables, name, rows, expected)
        speed = sqlite_ms / ms
        # A lookup can be ten thousand times as slow as in SQLite, and must not appear as 0x.
        digits = 1 if speed >= 10 else 6
        print(
            f"| {tables} | {name} | {sqlite_ms:,.3f} | {ms:.2f} | {speed:.{digits}f}x |", flush=True
        )


def report_controls(in_sqlite):
    """Measures copies of the same rows, in a DuckDB that has not loaded Maniac."""
    with duckdb.connect("control.duckdb", config={"allow_unsigned_extensions": "true"}) as duck:
        duck.execute(f"""SET enable_progress_bar = false;
            LOAD '{TOOLS}/sqlite_scanner.duckdb_extension'; LOAD '{TOOLS}/ducklake.duckdb_extension';
            ATTACH 'shop.db' AS plain (TYPE sqlite, READ_ONLY);
            ATTACH 'ducklake:control.ducklake' AS lake (DATA_PATH 'control_files')""")
        for database in CONTROLS.values():
            duck.execute(f"""CREATE TABLE {database}.customers AS FROM plain.customers;
                CREATE TABLE {database}.facts AS FROM plain.facts""")
        duck.execute("DETACH plain; CHECKPOINT control")

        for control, database in CONTROLS.items():
            duck.execute(f"USE {database}")
            report_tables(duck, control, in_sqlite)

        # A mirror may delete these statistics. DuckLake caches them, so the lake is attached again.
        duck.execute("""DELETE FROM __ducklake_metadata_lake.main.ducklake_table_column_stats;
            USE control; DETACH lake; ATTACH 'ducklake:control.ducklake' AS lake; USE lake""")
        report_tables(duck, "plain DuckLake without statistics", in_sqlite)


def report_queries(duck):
    with contextlib.closing(sqlite3.connect("shop.db")) as plain:
        in_sqlite = {
            name: timed(plain, sql, SQLITE_RUNS) for name, sql in (LOOKUPS | QUERIES).items()
        }
    print(f"""## Analytical queries

The tables have {FACTS:,} facts and {CUSTOMERS:,} customers, and nothing writes to them. SQLite reads a
cached plain file. Plain DuckDB and plain DuckLake have copies of it from `CREATE TABLE AS`, without Maniac.
The plain lake is measured again without its table-wide column statistics, which a mirror deletes
if DuckDB 1.5 can read its lake.
Times are medians of {SQLITE_RUNS} runs in SQLite and of {DUCKDB_RUNS} in DuckDB, and the results agree.

| tables | query | SQLite, ms | DuckDB, ms | speed |\n|---|---|--:|--:|--:|""")
    report_controls(in_sqlite)
    for number, (mirror, (database, options)) in enumerate(MIRRORS.items()):
        attach(duck, f"shop{number}", options)
        duck.execute(f"USE {database}.shop{number}")
        report_tables(duck, mirror, in_sqlite)
        duck.execute(f"USE mirror.main; CALL maniac_detach('shop{number}')")


def load_times(duck, database, options):
    """Returns the milliseconds of a copy through sqlite_scanner, and those of an initial load."""
    schema = f"{database}.loaded"
    copies = "; ".join(
        f"CREATE TABLE {schema}.{table} AS FROM plain.{table}" for table in ("customers", "facts")
    )
    copied, _ = timed(duck, f"CREATE SCHEMA {schema}; {copies}")
    duck.execute(f"DROP SCHEMA {schema} CASCADE; CHECKPOINT")
    loaded = attach(duck, "loaded", options)
    duck.execute(f"CALL maniac_detach('loaded'); DROP SCHEMA {schema} CASCADE; CHECKPOINT")
    return copied, loaded


def report_loads(duck):
    duck.execute(f"""LOAD '{TOOLS}/sqlite_scanner.duckdb_extension'; ATTACH 'shop.db' AS plain (TYPE sqlite, READ_ONLY);
        ATTACH ':memory:' AS ram; SET preserve_insertion_order = false""")
    print(f"""
An initial load of {FACTS + CUSTOMERS:,} rows alternates with `CREATE TABLE AS` through `sqlite_scanner`.
Times are medians of {LOADS}.

| initial load into | `sqlite_scanner`, ms | mirror, ms | speed |\n|---|--:|--:|--:|""")
    for name, target in TARGETS.items():
        copied, loaded = map(
            statistics.median, zip(*(load_times(duck, *target) for _ in range(LOADS)))
        )
        print(f"| {name} | {copied:,.0f} | {loaded:,.0f} | {copied / loaded:.2f}x |", flush=True)


def main():
    os.chdir(sys.argv[2])
    for db, checkpoint in (
        (sqlite3.connect("shop.db"), "PRAGMA wal_checkpoint"),
        (open_store(), "SELECT maniac_checkpoint()"),
    ):
        db.executescript(f"PRAGMA journal_mode = WAL; {SCHEMA}; {checkpoint}")
        db.close()
    with duckdb.connect("mirror.duckdb", config={"allow_unsigned_extensions": "true"}) as duck:
        duck.execute(f"""SET enable_progress_bar = false; LOAD '{DIST}/maniac.duckdb_extension';
            LOAD '{TOOLS}/ducklake.duckdb_extension'; ATTACH 'ducklake:catalog.ducklake' AS lake (DATA_PATH 'files')""")
        report_queries(duck)
        report_loads(duck)


if __name__ == "__main__":
    main()
