"""Measures the lag and the queries of a lake that ageing.py has run for hours, and prints Markdown.

Usage: aged_lake.py EXTENSION DIRECTORY

The store becomes the first node of a cluster, so a directory can be measured only once.
"""

import contextlib
import math
import os
import sqlite3
import sys

import pipeline
from ageing import AGE_FILE, RATE
from analytics import CUSTOMERS, DUCKDB_RUNS, FACTS, QUERIES, SQLITE_RUNS, timed

MEASURED_RATE = 200
SECONDS = max(3, 75 // pipeline.SCALE)
#: The schema of each mirror. The tiers continue with the tables of the aged lake.
SCHEMAS = {"a lake": "shop", "tiers": "shop", "native tables": "native"}


def time_in_duckdb(sql):
    return timed(pipeline.duck, sql, DUCKDB_RUNS)


def count_snapshots():
    return pipeline.duck.execute("SELECT count(*) FROM lake.snapshots()").fetchone()[0]


def detach(schema):
    pipeline.duck.execute(f"CALL maniac_detach('{schema}')")
    pipeline.duck.close()


def measure_lag(leader, analyst, schema):
    """Returns the cells of the rate, the lags, the time of the query and the cores."""
    # The mirror first catches up, so that only the lag of a running mirror is measured.
    analyst.submit(pipeline.digest, schema).result()
    sold = leader.submit(pipeline.sell, MEASURED_RATE, SECONDS, CUSTOMERS)
    lags, duration, cores = analyst.submit(pipeline.observe, SECONDS).result()
    rate = sold.result()

    expected = leader.submit(pipeline.query, pipeline.DIGEST).result()
    assert analyst.submit(pipeline.digest, schema).result() == expected, "the mirror differs"
    return f"{rate:.0f} | {lags[49] * 1e3:,.0f} | {lags[98] * 1e3:,.0f} | {duration * 1e3:.0f} | {cores:.2f}"


def measure_queries(leader, analyst):
    """Yields the cells of each query: its name, its times in SQLite and DuckDB, and their ratio."""
    leader.submit(pipeline.query, "SELECT maniac_export('plain.db')").result()
    with contextlib.closing(sqlite3.connect("plain.db")) as plain:
        for name, sql in QUERIES.items():
            sqlite_ms, expected = timed(plain, sql, SQLITE_RUNS)
            ms, rows = analyst.submit(time_in_duckdb, sql).result()
            assert all(map(math.isclose, rows[0], expected[0])), (name, rows, expected)
            yield f"{name} | {sqlite_ms:,.0f} | {ms:.1f} | {sqlite_ms / ms:.1f}x"
    os.remove("plain.db")


def main():
    os.chdir(sys.argv[2])
    lag_rows = []
    query_rows = []
    with (
        pipeline.new_process() as leader,
        pipeline.new_process() as second,
        pipeline.new_process() as third,
    ):
        url = pipeline.start_cluster([leader, second, third], script="SELECT 1")
        for mirror, schema in SCHEMAS.items():
            with pipeline.new_process() as analyst:
                analyst.submit(pipeline.attach, mirror, url, schema).result()
                if mirror == "a lake":
                    snapshots = analyst.submit(count_snapshots).result()
                lag_rows.append(f"| {mirror} | {measure_lag(leader, analyst, schema)} |")
                for cells in measure_queries(leader, analyst):
                    query_rows.append(f"| {mirror} | {cells} |")
                analyst.submit(detach, schema).result()

    print(f"""## A lake that is hours old

A shop with {FACTS:,} facts and {CUSTOMERS:,} customers has committed {RATE} transactions a second for
{AGE_FILE.read_text()} minutes, into a lake that has {snapshots:,} snapshots. Each transaction inserts four rows and updates two.
The shop now runs on the leader of three Raft nodes, for {SECONDS} s with each mirror. The tiers continue with
the same lake, and the native tables are new. The lag is defined as in the pipeline's results.

| mirror | rate | lag p50, ms | lag p99, ms | query, ms | cores |
|---|--:|--:|--:|--:|--:|""")
    print(*lag_rows, sep="\n")
    print(f"""
The shop then pauses. SQLite reads a cached export of the store. Times are medians of {SQLITE_RUNS} runs in SQLite
and of {DUCKDB_RUNS} in DuckDB, and the results agree.

| mirror | query | SQLite, ms | DuckDB, ms | speed |
|---|---|--:|--:|--:|""")
    print(*query_rows, sep="\n")


if __name__ == "__main__":
    main()
