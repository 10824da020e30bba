"""The state of a view stays within twice its first size while the data keeps its size.

MANIAC_COMMITS sets the number of commits of the cases in memory.
"""

import collections
import os

from cases import case, run_case
from view_oracle import Oracle

VIEWS = {
    "joined": "SELECT e.id, memo, name FROM entry e JOIN account a ON a.id = account",
    "totals": "SELECT id // 3 AS triple, count(*) AS n, sum(cents) AS total FROM entry GROUP BY 1",
    "extremes": "SELECT account, min(memo) AS oldest, max(memo) AS newest FROM entry GROUP BY 1",
    "medians": "SELECT account, median(id) AS middle FROM entry GROUP BY 1",
    "balances": "SELECT *, sum(cents) OVER (PARTITION BY account ORDER BY id) AS balance FROM entry",
    "latest": "SELECT account, memo FROM (SELECT *, row_number() OVER (PARTITION BY account ORDER BY id DESC) AS n FROM entry) WHERE n = 1",
    "newest": "SELECT id, memo FROM entry ORDER BY id DESC LIMIT 300",
    "ranks": "SELECT account, rank() OVER (ORDER BY sum(id), account) AS place FROM entry GROUP BY 1",
}
# After 2,048 rows, a column of DuckDB grows by 256 KiB at once. No view is so close below that size
# that its tolerated dead rows exceed it.
ROWS = 3000
ACCOUNTS = 300
COMMITS_IN_MEMORY = int(os.environ.get("MANIAC_COMMITS", 45))


def insert(first, count):
    """Returns a statement that inserts `count` entries, from the id `first` on."""
    return f"""WITH g(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM g LIMIT {count})
        INSERT INTO entry SELECT i, i % {ACCOUNTS}, i % 1009, printf('%040d', i) FROM g;"""


def measure(name, target, commits, rows_per_commit):
    """Returns the view's stored rows, of which some may be dead, and in memory its bytes, also by tag."""
    directory = f"{name}_{commits}"
    os.mkdir(directory)
    os.chdir(directory)
    tables = f"""CREATE TABLE entry(id INTEGER PRIMARY KEY, account INT, cents INT, memo TEXT); {insert(0, ROWS)}
        CREATE TABLE account(id INTEGER PRIMARY KEY, name TEXT); INSERT INTO account SELECT DISTINCT account, 'a' || account FROM entry"""
    oracle = Oracle(lambda db: db.execute(tables), target == "lake", in_memory=target == "memory")
    if target == "memory":
        # A checkpoint adds a row group of a constant size (findings/duckdb-in-memory-checkpoint.sh).
        oracle.run("SET wal_autocheckpoint = '1 TB'")

    def value(sql):
        return oracle.run(sql)[0][0]

    def table_names():
        rows = oracle.run("SELECT table_name FROM duckdb_tables() WHERE schema_name = 'db'")
        return {table for (table,) in rows}

    # Create the view, and note which tables hold its state.
    other_tables = table_names() | {"_maniac_views"}
    reason = oracle.create(name, VIEWS[name])
    assert reason is None, reason
    state_tables = table_names() - other_tables

    # Each commit replaces the oldest rows by new ones.
    for first in range(0, commits * rows_per_commit, rows_per_commit):
        oracle.change(
            f"{insert(ROWS + first, rows_per_commit)} DELETE FROM entry WHERE id < {first + rows_per_commit}"
        )
    differences = oracle.differences()
    assert not differences, differences
    assert value("SELECT incremental_updates FROM maniac_views()") >= commits, (
        f"{name} was rebuilt, which would hide growth"
    )

    # Measure the state.
    if target == "lake":
        oracle.run("CALL maniac_maintain('db')")
    # Without the mirror's transactions, DuckDB frees a dropped table at once.
    oracle.run("CALL maniac_detach('db')")
    size = collections.Counter()
    for table in state_tables:
        if target == "lake":
            files = [
                file
                for (file,) in oracle.run(
                    f"SELECT data_file FROM ducklake_list_files('lake', '{table}', schema := 'db')"
                )
            ]
            size["rows"] += value(f"SELECT count(*) FROM read_parquet({files})")
        else:
            size["rows"] += value(f"SELECT max(rowid) + 1 FROM {table}")
        if target == "memory":
            memory = "SELECT tag, memory_usage_bytes FROM duckdb_memory() WHERE tag NOT IN ('BASE_TABLE', 'TRANSACTION')"
            # A commit may free the memory of earlier transactions, which is not the view's.
            oracle.run("CREATE TABLE cleanup(i INT); DROP TABLE cleanup")
            before = dict(oracle.run(memory))
            oracle.run(f"DROP TABLE {table}")
            freed = {
                tag: before[tag] - used for tag, used in oracle.run(memory) if used != before[tag]
            }
            size.update(freed, bytes=sum(freed.values()))

    oracle.mirror.close()
    os.chdir("..")
    return size


def assert_bounded(target, commits, *names):
    """Compares the state of each view in "memory", a "file" or a "lake" with its first size."""
    # Even a short run replaces all rows three times.
    rows_per_commit = -(-3 * ROWS // commits)

    for name in names:
        start = measure(name, target, 0, rows_per_commit)
        end = measure(name, target, commits, rows_per_commit)

        for unit in ["rows", "bytes"] if target == "memory" else ["rows"]:
            assert 0 < end[unit] <= 2 * start[unit], (
                f"the {unit} of {name} grew in {commits} commits: {start} to {end}"
            )


@case(python="venv", duckdb="host", stderr="empty")
def state_in_memory_is_bounded_for_joined():
    assert_bounded("memory", COMMITS_IN_MEMORY, "joined")


@case(python="venv", duckdb="host", stderr="empty")
def state_in_memory_is_bounded_for_totals():
    assert_bounded("memory", COMMITS_IN_MEMORY, "totals")


@case(python="venv", duckdb="host", stderr="empty")
def state_in_memory_is_bounded_for_balances():
    assert_bounded("memory", COMMITS_IN_MEMORY, "balances")


@case(python="venv", duckdb="host", stderr="empty", torture="it repeats another case")
def state_in_memory_is_bounded_for_extremes():
    assert_bounded("memory", COMMITS_IN_MEMORY, "extremes")


@case(python="venv", duckdb="host", stderr="empty", torture="it repeats another case")
def state_in_memory_is_bounded_for_medians():
    assert_bounded("memory", COMMITS_IN_MEMORY, "medians")


@case(python="venv", duckdb="host", stderr="empty", torture="it repeats another case")
def state_in_memory_is_bounded_for_latest():
    assert_bounded("memory", COMMITS_IN_MEMORY, "latest")


@case(python="venv", duckdb="host", stderr="empty", torture="it repeats another case")
def state_in_memory_is_bounded_for_newest():
    assert_bounded("memory", COMMITS_IN_MEMORY, "newest")


@case(python="venv", duckdb="host", stderr="empty", torture="it repeats another case")
def state_in_memory_is_bounded_for_ranks():
    assert_bounded("memory", COMMITS_IN_MEMORY, "ranks")


@case(python="venv", duckdb="2.0.1", stderr="empty")
def state_in_a_file_is_bounded():
    assert_bounded("file", 15, "totals", "balances")


@case(python="venv", duckdb="host", stderr="empty")
def state_in_a_lake_is_bounded():
    assert_bounded("lake", 8, "totals", "balances")


run_case(globals())
