"""`make demo-trino`: Trino answers TPC-H from a mirror's lake while SQLite keeps changing the data.

A coordinator and two workers read through the REST catalog. Each answer is compared with SQLite's
at the published version. MANIAC_SEED seeds the changes, and MANIAC_ROUNDS repeats the 22 queries.
"""

import contextlib
import decimal
import json
import math
import os
import pathlib
import random
import re
import sys
import tempfile
import threading
import time
import urllib.request

import apsw

from cli import Shell
from trino_cluster import TrinoCluster

ROOT = pathlib.Path(__file__).resolve().parent.parent
# Only this version of DuckDB has TPC-H.
TOOLS = ROOT / ".venv/tools-1.5.5"
SCALE_FACTOR = 0.01
KEYS = {
    "region": "r_regionkey",
    "nation": "n_nationkey",
    "supplier": "s_suppkey",
    "customer": "c_custkey",
    "part": "p_partkey",
    "partsupp": "ps_partkey, ps_suppkey",
    "orders": "o_orderkey",
    "lineitem": "l_orderkey, l_linenumber",
}
#: Each transaction changes an order, and moves it to a new key together with its lines.
CHANGES = [
    "UPDATE lineitem SET l_quantity = 1 + :random % 50, l_discount = :random % 11 / 100.0 WHERE l_orderkey = :order",
    "DELETE FROM lineitem WHERE l_orderkey = :order AND l_linenumber = 2 + :random % 9",
    "UPDATE lineitem SET l_orderkey = :new WHERE l_orderkey = :order",
    "UPDATE orders SET o_orderkey = :new WHERE o_orderkey = :order",
    "UPDATE customer SET c_acctbal = round(c_acctbal + 1.25, 2) WHERE c_custkey = 1 + :random % 1500",
    "UPDATE partsupp SET ps_availqty = 1 + :random % 9999 WHERE ps_partkey = 1 + :random % 2000",
]


def connect(parameters=""):
    flags = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI
    return apsw.Connection(f"file:tpch.maniac?vfs=maniac{parameters}", flags)


def select(duckdb, sql):
    return [tuple(row.values()) for row in json.loads(duckdb.run(sql + ";"))]


def load(duckdb):
    """Generates the tables with DuckDB, and stores them in SQLite. Returns the queries."""
    duckdb.run(f"LOAD '{TOOLS}/tpch.duckdb_extension'; CALL dbgen(sf = {SCALE_FACTOR});")
    with contextlib.closing(connect()) as db:
        db.execute("BEGIN")
        for table, key in KEYS.items():
            columns = [
                f"{name} {kind.replace('BIGINT', 'INTEGER')}"
                for name, kind, *_ in select(duckdb, f"FROM (DESCRIBE {table})")
            ]
            db.execute(f"CREATE TABLE {table}({', '.join(columns)}, PRIMARY KEY ({key}))")
            db.executemany(
                f"INSERT INTO {table} VALUES ({', '.join('?' * len(columns))})",
                select(duckdb, f"FROM {table}"),
            )
        db.execute(
            "CREATE INDEX parts ON lineitem(l_partkey); CREATE INDEX customers ON orders(o_custkey); ANALYZE; COMMIT"
        )
    return select(duckdb, "SELECT query_nr, query FROM tpch_queries()")


def write(stop):
    dice, db = random.Random(os.environ.get("MANIAC_SEED", 1)), connect()
    orders = [key for (key,) in db.execute("SELECT o_orderkey FROM orders")]
    new = max(orders)
    while not stop.wait(0.05):
        index, new = dice.randrange(len(orders)), new + 1
        db.execute("BEGIN IMMEDIATE")
        values = {"order": orders[index], "new": new, "random": dice.randrange(1 << 30)}
        for change in CHANGES:
            db.execute(change, values)
        db.execute("COMMIT")
        orders[index] = new


def for_trino(query, published_ms):
    """Reads all tables as of one publication. Averages are not rounded to their column's scale."""
    moment = f"FOR TIMESTAMP AS OF from_unixtime_nanos({published_ms} * 1000000)"
    tables = ", ".join(f"{table} AS (SELECT * FROM ice.tpch.{table} {moment})" for table in KEYS)
    query = re.sub(r"avg\((\w+)\)", r"avg(CAST(\1 AS DOUBLE))", query.strip().rstrip(";"))
    query = query.replace("GROUP BY\n        supplier_no", "GROUP BY l_suppkey")
    return f"WITH {tables}, {query[4:]}" if query.startswith("WITH") else f"WITH {tables} {query}"


def for_sqlite(query):
    query = re.sub(r"CAST\(('[\d-]+') AS date\)", r"\1", query).replace("date '", "'")
    query = re.sub(r"extract\(year FROM (\w+)\)", r"CAST(strftime('%Y', \1) AS INTEGER)", query)
    query = re.sub(r"substring\((\w+) FROM 1 FOR 2\)", r"substr(\1, 1, 2)", query)
    return re.sub(
        r"AS c_orders \(.*?\)",
        "",
        query.replace("count(o_orderkey)", "count(o_orderkey) AS c_count"),
        flags=re.DOTALL,
    )


def is_equal(trino, sqlite):
    """SQLite computes with floating-point numbers, and Trino rounds a quotient of decimals."""
    if isinstance(trino, (decimal.Decimal, float)) and sqlite is not None:
        half_digit = (
            0.5 * 10 ** trino.as_tuple().exponent if isinstance(trino, decimal.Decimal) else 0
        )
        return abs(float(trino) - sqlite) <= half_digit + 1e-12 * math.fabs(sqlite)
    return trino == sqlite


def compare(trino, catalog, number, query):
    """Runs a query in both systems, and returns the version at which they agree."""
    with urllib.request.urlopen(f"{catalog}/v1/namespaces/tpch") as response:
        published = json.load(response)["properties"]
    version, start = int(published["maniac.version"]), time.perf_counter()
    found = trino.query(for_trino(query, published["maniac.published-ms"]))
    seconds = time.perf_counter() - start
    with contextlib.closing(connect(f"&at={version}")) as past:
        past.execute("PRAGMA case_sensitive_like = ON")
        expected = past.execute(for_sqlite(query)).fetchall()
    # Rows whose sums are equal may be ordered differently, so they are matched by their other columns.
    exact = [
        index
        for index, value in enumerate(found[0] if found else ())
        if isinstance(value, (int, str))
    ]
    found, expected = (
        sorted(rows, key=lambda row: [row[index] for index in exact]) for rows in (found, expected)
    )
    if len(found) != len(expected) or not all(
        all(map(is_equal, *rows)) for rows in zip(found, expected)
    ):
        sys.exit(
            f"Query {number} differs at version {version}.\nTrino:  {found}\nSQLite: {expected}"
        )
    print(
        f"  query {number:2}: {len(found):4} rows in {seconds:5.1f} s, equal to SQLite at version {version}",
        flush=True,
    )
    return version


def main(stack):
    loader = apsw.Connection(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(str(ROOT / "dist/maniac"))
    duckdb = Shell(TOOLS / "duckdb", "-batch", "-unsigned", "-init", "/dev/null", "-json", cwd=".")
    stack.callback(duckdb.close)
    print(f"Loading TPC-H at scale factor {SCALE_FACTOR} into SQLite.", flush=True)
    queries = load(duckdb)
    duckdb.run(
        f"LOAD '{ROOT}/dist/maniac.duckdb_extension'; LOAD '{TOOLS}/ducklake.duckdb_extension';"
    )
    for statement in (
        "ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'lake_files');",
        "CALL maniac_attach('tpch.maniac', lake := 'lake', iceberg := true, maintenance_interval := '5 seconds');",
        "CALL maniac_iceberg_serve(port := 0);",
    ):
        print(f"duckdb> {statement}", flush=True)
        printed = duckdb.run(statement)
    catalog = json.loads(printed)[0]["url"]
    print(
        f"Starting Trino with a coordinator and two workers, on the catalog at {catalog}.",
        flush=True,
    )
    trino = stack.enter_context(TrinoCluster(pathlib.Path("trino"), catalog, workers=2))
    stop = threading.Event()
    writer = threading.Thread(target=write, args=[stop])
    writer.start()
    stack.callback(writer.join)
    stack.callback(stop.set)
    print(
        "Querying while SQLite commits, and while the mirror publishes and compacts every 5 seconds.",
        flush=True,
    )
    versions = [
        compare(trino, catalog, *query)
        for query in queries * int(os.environ.get("MANIAC_ROUNDS", 1))
    ]
    tasks = dict(
        trino.query(
            "SELECT node_id, count(*) FROM system.runtime.tasks WHERE physical_input_bytes > 0 GROUP BY 1"
        )
    )
    [(errors, last_error)] = select(duckdb, "SELECT errors, last_error FROM maniac_status()")
    assert not errors, last_error
    assert writer.is_alive() and len(set(versions)) > 1, "the data did not change"
    assert {"worker1", "worker2"} <= tasks.keys(), tasks
    print(
        f"All {len(versions)} answers equal SQLite's, at {len(set(versions))} versions. Tasks that read files: {tasks}."
    )


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as directory,
        contextlib.chdir(directory),
        contextlib.ExitStack() as resources,
    ):
        main(resources)
