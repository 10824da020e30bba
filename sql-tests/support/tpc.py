"""Loads TPC-H and TPC-DS into SQLite, from DuckDB's generators."""

import csv
import json
import subprocess
import tempfile

from hosts import OLD_HOST, tools_of

TPCH_KEYS = {
    "region": "r_regionkey",
    "nation": "n_nationkey",
    "supplier": "s_suppkey",
    "customer": "c_custkey",
    "part": "p_partkey",
    "partsupp": "ps_partkey, ps_suppkey",
    "orders": "o_orderkey",
    "lineitem": "l_orderkey, l_linenumber",
}


def generate(db, benchmark, scale):
    """Fills `db` with the tables of "tpch" or "tpcds", and returns the queries by their numbers."""
    tools = tools_of(OLD_HOST)
    with tempfile.TemporaryDirectory(dir=".") as directory:
        script = f"""LOAD '{tools}/{benchmark}.duckdb_extension';
            CALL {"dbgen" if benchmark == "tpch" else "dsdgen"}(sf = {scale});
            EXPORT DATABASE '{directory}' (HEADER false);
            COPY (FROM {benchmark}_queries()) TO '{directory}/queries.json' (ARRAY);
            COPY (SELECT table_name, list(column_name || ' ' || data_type ORDER BY column_index) AS columns
                  FROM duckdb_columns() WHERE NOT internal GROUP BY 1) TO '{directory}/tables.json' (ARRAY)"""
        subprocess.run(
            [f"{tools}/duckdb", "-unsigned", "-c", script], check=True, stdout=subprocess.DEVNULL
        )

        for table in json.load(open(f"{directory}/tables.json")):
            name = table["table_name"]
            columns = [column.replace("BIGINT", "INTEGER") for column in table["columns"]]
            key = [f"PRIMARY KEY ({TPCH_KEYS[name]})"] if benchmark == "tpch" else []
            db.execute(f"CREATE TABLE {name}({', '.join(columns + key)})")
            rows = (
                [value or None for value in row]
                for row in csv.reader(open(f"{directory}/{name}.csv"))
            )
            db.executemany(f"INSERT INTO {name} VALUES ({', '.join('?' * len(columns))})", rows)

        return {
            query["query_nr"]: query["query"]
            for query in json.load(open(f"{directory}/queries.json"))
        }
