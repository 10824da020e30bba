"""Measures `maniac query` beside DuckDB's shell with sqlite_scanner, and prints Markdown.

Usage: query.py EXTENSION DIRECTORY
"""

import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

MANIAC = pathlib.Path(sys.argv[1]).resolve().parent / "bin/maniac"
TOOLS = pathlib.Path(__file__).resolve().parent.parent / ".venv/tools"
ROWS, RUNS = 1_000_000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1)), 5
REPORT, EXPORT = "SELECT state, sum(amount) FROM orders GROUP BY ALL", f"FROM orders WHERE id <= {ROWS * 3 // 10}"
COPY = f"LOAD '{TOOLS}/sqlite_scanner.duckdb_extension'; CREATE TABLE orders AS FROM sqlite_scan('app.db', 'orders');"


def seconds(*command):
    with open("result", "wb") as result:
        start = time.perf_counter()
        subprocess.run(command, stdout=result, check=True)
        return time.perf_counter() - start


def remove_copies():
    pathlib.Path("copy.duckdb").unlink(missing_ok=True)
    for directory in pathlib.Path().glob("app.db.maniac*"):
        shutil.rmtree(directory)


def compare(label, ours, theirs, prepare=lambda: None):
    runs = []
    for _ in range(RUNS):
        prepare()
        runs.append((seconds(MANIAC, "query", "app.db", *ours), seconds(TOOLS / "duckdb", "-no-init", "copy.duckdb", *theirs)))
    (own, peer), ratios = map(statistics.median, zip(*runs)), [own / peer for own, peer in runs]
    print(f"| {label} | {own * 1000:,.0f} | {peer * 1000:,.0f} | {own / peer:.2f}x | {min(ratios):.2f}x to {max(ratios):.2f}x |")


def main():
    seconds("sqlite3", "app.db", f"""CREATE TABLE orders(id INTEGER PRIMARY KEY, customer INT, amount REAL, state TEXT, note TEXT, placed DATETIME);
        INSERT INTO orders SELECT value, value * 7919 % 50000, value * 31 % 99999 / 100.0, 'state' || (value % 5),
            'note ' || hex(randomblob(8)), datetime(1700000000 + value * 9, 'unixepoch') FROM generate_series(1, {ROWS})""")
    print(f"## The command `maniac query`\n\nA plain file has {ROWS:,} rows. The shell copies them to a database of its own, and queries that.\n")
    print(f"| work | Maniac, ms | DuckDB's shell, ms | ratio of the medians | in {RUNS} runs |\n|---|--:|--:|--:|--:|")
    compare("the first query", [REPORT], [COPY + REPORT], remove_copies)
    compare("a later query", [REPORT], [REPORT])
    compare("30 % of the rows as CSV", [EXPORT, "--csv"], ["-csv", EXPORT])
    compare("the same against COPY", [EXPORT, "--csv"], [f"COPY ({EXPORT}) TO 'out.csv'"])
    compare("as JSON", [EXPORT, "--json"], ["-json", EXPORT])
    compare("as Parquet, against COPY", [EXPORT, "--parquet"], [f"COPY ({EXPORT}) TO 'out.parquet'"])
    table = "CREATE TABLE t{0}(id INTEGER PRIMARY KEY, n INT, note TEXT); INSERT INTO t{0} SELECT value, random() % 999, hex(randomblob(40)) FROM generate_series(1, 100);"
    seconds("sqlite3", "small.db", "BEGIN;" + "".join(map(table.format, range(100))) + "COMMIT")
    seconds(MANIAC, "query", "small.db", "FROM t1")
    cache = sum(path.stat().st_size for path in pathlib.Path("small.db.maniac-mirrors").iterdir())
    print(f"\nThe cache of 100 tables with 100 rows each takes {cache / os.path.getsize('small.db'):.1f}x the size of their file.")


with tempfile.TemporaryDirectory(dir=sys.argv[2]) as directory:
    os.chdir(directory)
    main()
