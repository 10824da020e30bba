"""Measures what a mirror in a lake costs as the lake ages, and prints Markdown.

Usage: lake_cost.py EXTENSION DIRECTORY

MANIAC_BASELINE may name the `dist` directory of another build, which is measured in the same run.
"""

import contextlib
import os
import pathlib
import random
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / "sql-tests/hosts"))
from lake_catalog import DIST, DuckDB, Postgres, Proxy, open_store  # noqa: E402

IS_FULL = os.environ.get("MANIAC_BENCH_SCALE", "1") == "1"
BUILDS = {"baseline": os.environ.get("MANIAC_BASELINE"), "this build": DIST}
BUILDS = {name: os.path.abspath(dist) for name, dist in BUILDS.items() if dist}
TABLES, ROWS, RATE = [f"t{n}" for n in range(7)], 5000, 20
WEEK, MINUTES = 604_800, 10_080
MAINTAIN = "CALL maniac_maintain('shop')"
SERVER = Postgres()
PROXY = Proxy(SERVER)


class Mirror(contextlib.AbstractContextManager):
    """A new store, and its mirror in a new lake."""

    def __init__(self, dist, catalog, options=", maintenance_interval := 0", tables=TABLES, rows=ROWS):
        os.chdir(tempfile.mkdtemp(dir=sys.argv[2]))
        SERVER.sql("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        self.app, self.rng, self.duck = open_store(), random.Random(1), DuckDB(catalog, maniac=False)
        for table in tables:
            self.app.executescript(
                f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, n INTEGER, note TEXT); "
                f"WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {rows}) "
                f"INSERT INTO {table} SELECT i, 0, hex(randomblob(50)) FROM s"
            )
        self.attach = f"CALL maniac_attach('shop.maniac', lake := 'lake'{options})"
        self.duck(f"LOAD '{dist}/maniac.duckdb_extension'; {self.attach}")

    def __exit__(self, *_):
        self.duck.kill()
        self.app.close()

    def update(self, table, count, rows=ROWS):
        """Returns an update of the hot row and of `count` others."""
        return f"UPDATE {table} SET n = n + 1 WHERE id IN {(1, *self.rng.sample(range(2, rows), count))};"

    def second(self):
        """Returns the changes of one second as a transaction."""
        return f"BEGIN; {''.join(self.update(table, 3) for table in TABLES)} COMMIT"

    def batch(self, sql=None):
        self.app.executescript(sql or self.second())
        self.duck("CALL maniac_wait('shop', timeout := '10 minutes')")

    def processor_time(self):
        fields = pathlib.Path(f"/proc/{self.duck.process.pid}/stat").read_text().split()
        return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")

    def megabytes(self):
        status = pathlib.Path(f"/proc/{self.duck.process.pid}/status").read_text()
        return int(status.split("RssAnon:")[1].split()[0]) / 1e3

    def cost(self, work, times=1):
        seconds, read = self.processor_time(), PROXY.bytes_read
        for _ in range(times):
            work()
        return f"{(self.processor_time() - seconds) / times:.2f} s, {(PROXY.bytes_read - read) / times / 1e6:.2f} MB"


def pad():
    """Adds a week with a snapshot a second, and a superseded file a minute for each table."""
    last, file = SERVER.sql("SELECT max(snapshot_id), max(next_file_id) FROM ducklake_snapshot").split("|")
    seconds = f"generate_series(1, {WEEK}) AS i WHERE snapshot_id = {last}"
    SERVER.sql(f"""
        UPDATE ducklake_snapshot SET snapshot_time = snapshot_time - interval '7 days';
        INSERT INTO ducklake_snapshot SELECT snapshot_id + i, snapshot_time + i * interval '1 second', schema_version,
            next_catalog_id, next_file_id + {WEEK} FROM ducklake_snapshot, {seconds};
        INSERT INTO ducklake_snapshot_changes SELECT snapshot_id + i, changes_made, author, commit_message,
            commit_extra_info FROM ducklake_snapshot_changes, {seconds};
        INSERT INTO ducklake_data_file(data_file_id, table_id, begin_snapshot, end_snapshot, path, path_is_relative,
            file_format, record_count, file_size_bytes, footer_size, row_id_start)
        SELECT {file} + row_number() OVER (), table_id, {last} + i * 60, {last} + i * 60 + 240,
            'ducklake-' || gen_random_uuid() || '.parquet', true, 'parquet', 200, 20000, 500, 0
        FROM ducklake_table, generate_series(1, {MINUTES - 5}) AS i WHERE table_name LIKE 't_' AND end_snapshot IS NULL;
        INSERT INTO ducklake_file_column_stats(data_file_id, table_id, column_id, value_count, null_count, min_value, max_value)
        SELECT data_file_id, table_id, i, 200, 0, '1', '{ROWS}' FROM ducklake_data_file, generate_series(1, 3) AS i
        WHERE data_file_id > {file}""")


def catalogs(dist):
    with Mirror(dist, PROXY.catalog) as mirror:
        maintain = lambda: mirror.duck(MAINTAIN)
        mirror.batch(), maintain()
        yield "a batch, new catalog", mirror.cost(mirror.batch, 5)
        yield "a maintenance, new catalog", mirror.cost(maintain)
        mirror.duck("CALL maniac_detach('shop')")
        pad()
        mirror.duck(mirror.attach)
        yield "the first expiry in the padded catalog", mirror.cost(lambda: mirror.duck("CALL maniac_maintain('shop', step := 'expire')"))
        SERVER.sql("TRUNCATE ducklake_files_scheduled_for_deletion")
        SERVER.sql("VACUUM FULL ANALYZE")
        yield "snapshots that stay of a week", f"{int(SERVER.sql('SELECT count(*) FROM ducklake_snapshot')):,}"
        yield "a batch, a week's catalog", mirror.cost(mirror.batch, 5)
        yield "a maintenance, a week's catalog", mirror.cost(maintain)


def plain(dist):
    with Mirror(dist, PROXY.catalog) as mirror:
        mirror.batch()
        mirror.duck(f"{MAINTAIN}; CALL maniac_detach('shop'); USE lake.shop")
        yield "a batch as UPDATEs in plain DuckLake, new catalog", mirror.cost(lambda: mirror.duck(mirror.second()), 5)


def stream(dist):
    seconds = 600 if IS_FULL else 65
    with Mirror(dist, SERVER.catalog, options="") as mirror:
        start, before = time.monotonic(), mirror.processor_time()
        memory = []
        for n in range(seconds * RATE):
            time.sleep(max(0, start + n / RATE - time.monotonic()))
            mirror.app.execute(mirror.update(TABLES[n % len(TABLES)], 1))
            if (n + 1) % (seconds * RATE // 4) == 0:
                memory.append(f"{mirror.megabytes():.0f}")
        yield f"share of a core in {seconds} s at default settings", f"{(mirror.processor_time() - before) / (time.monotonic() - start):.2f}"
        yield "MB of memory after each quarter of that time", ", ".join(memory)
        yield "snapshots made in that time", SERVER.sql("SELECT count(*) FROM ducklake_snapshot")


def hot_table(dist):
    size = lambda: sum(path.stat().st_size for path in pathlib.Path("files").rglob("*.parquet")) / 1e6
    rounds, rows = 280 if IS_FULL else 28, 200_000
    with Mirror(dist, "lake.ducklake", tables=["t"], rows=rows) as mirror:

        def growth(updates):
            before = size()
            for _ in range(rounds):
                mirror.batch(mirror.update("t", updates - 1, rows)), mirror.duck(MAINTAIN)
            mirror.duck("CALL maniac_maintain('shop', step := 'clean', older_than := 0)")
            return size() - before

        name = f"MB added to a table of {size():.0f} MB by 20 updates a minute"
        yield f"{name}, {rounds} minutes scaled to a week", f"{growth(20) * MINUTES / rounds:,.0f}"
        yield f"the same, with the week's updates in {rounds} batches", f"{growth(20 * MINUTES // rounds):,.0f}"


def main():
    print(f"""## The cost of an ageing lake

The load is {RATE} commits a second over {len(TABLES)} tables with hot rows, and a batch is one second of it.
The catalog is in PostgreSQL. Seconds are processor time of DuckDB's process, and the MB beside them
were read from the catalog. A week's catalog is padded with a snapshot a second and a file a minute
for each table. Each build then expires what it would have expired during that week.

| measure | {" | ".join(BUILDS)} |
|---|{"---|" * len(BUILDS)}""")
    for measure in catalogs, plain, stream, hot_table:
        for row in zip(*[list(measure(dist)) for dist in BUILDS.values()]):
            print(f"| {row[0][0]} | {' | '.join(value for _, value in row)} |", flush=True)


if __name__ == "__main__":
    main()
