"""Makes a view of each query of TPC-H or TPC-DS, and changes all tables."""

import os
import random

from cases import case, run_case
from tpc import generate
from view_oracle import Oracle

SCALE = 0.01
MIN_ACCEPTED = {"tpch": 22, "tpcds": 99}


def is_determined(oracle, query):
    """Returns false if rows tie at the query's LIMIT, where any choice is right."""
    head, limit, count = query.rstrip("; \n").rpartition("LIMIT")
    if not limit or not count.strip().isdigit():
        return True

    # Break the ties in both directions, and see whether the same rows remain.
    width = len(oracle.answer(query)[0])
    order = ", " if "ORDER BY" in head else " ORDER BY "
    answers = [
        oracle.answer(
            f"{head}{order}{', '.join(f'{n + 1} {way}' for n in range(width))} LIMIT {count}"
        )
        for way in ("ASC", "DESC")
    ]
    return sorted(answers[0][1]) == sorted(answers[1][1])


def compare_benchmark(benchmark, lake, rounds):
    """Makes views of the benchmark's queries, and compares them after each round of changes."""
    queries = {}
    oracle = Oracle(lambda db: queries.update(generate(db, benchmark, SCALE)), lake)
    refused = {}
    for number, query in queries.items():
        reason = oracle.create(f"q{number}", query)
        if reason:
            refused[number] = reason
    assert len(oracle.views) >= MIN_ACCEPTED[benchmark], refused

    dice = random.Random(os.environ.get("MANIAC_SEED", 1))
    tables = [
        name
        for (name,) in oracle.source.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")
    ]
    for _ in range(rounds):
        statements = []
        for table in tables:
            columns = [
                name
                for (name,) in oracle.source.execute(
                    f"SELECT name FROM pragma_table_info('{table}') WHERE NOT pk"
                )
            ]
            ((last,),) = oracle.source.execute(f"SELECT coalesce(max(rowid), 1) FROM {table}")
            # Rows get the values of other rows, so they move between groups and pass other filters.
            if last < 20_000 or dice.random() < 0.5:
                some = f"rowid % 97 = {dice.randrange(97)}"
            else:
                some = f"rowid % 9973 = {dice.randrange(9973)}"
            changed = ", ".join(dice.sample(columns[1:] or columns, max(1, len(columns) // 3)))
            statements.append(
                f"UPDATE {table} SET ({changed}) = (SELECT {changed} FROM {table} AS other WHERE other.rowid >= {table}.rowid * 31 % {last} LIMIT 1) WHERE {some}"
            )
            statements.append(f"DELETE FROM {table} WHERE rowid % 499 = {dice.randrange(30, 499)}")

        oracle.change(";".join(statements))

        for difference in oracle.differences():
            query = oracle.views.get(difference.split(":")[0], "")
            assert not is_determined(oracle, query), difference


@case(python="venv", duckdb="host", stderr="empty")
def tpch_queries_are_views():
    compare_benchmark("tpch", lake=False, rounds=1)


@case(python="venv", duckdb="host", stderr="empty", torture="slow")
def tpch_queries_are_views_natively():
    compare_benchmark("tpch", lake=False, rounds=2)


@case(python="venv", duckdb="host", stderr="empty", torture="slow")
def tpcds_queries_are_views_natively():
    compare_benchmark("tpcds", lake=False, rounds=1)


@case(python="venv", duckdb="2.0.1", stderr="empty", torture="slow")
def tpch_queries_are_views_in_the_newest_duckdb():
    compare_benchmark("tpch", lake=False, rounds=2)


@case(python="venv", duckdb="2.0.1", stderr="empty", torture="slow")
def tpcds_queries_are_views_in_the_newest_duckdb():
    compare_benchmark("tpcds", lake=False, rounds=1)


@case(python="venv", duckdb="host", stderr="empty", torture="slow")
def tpch_queries_are_views_in_a_lake():
    compare_benchmark("tpch", lake=True, rounds=2)


@case(python="venv", duckdb="host", stderr="empty", torture="slow")
def tpcds_queries_are_views_in_a_lake():
    compare_benchmark("tpcds", lake=True, rounds=1)


run_case(globals())
