"""The state of a view stays within twice its first size while the data keeps its size. Follows
view_oracle.py. The test defines TARGET, COMMITS and NAMES."""

VIEWS = {
    "joined": "SELECT e.id, memo, name FROM entry e JOIN account a ON a.id = account",
    "totals": "SELECT id // 2 AS pair, count(*) AS n, sum(cents) AS total FROM entry GROUP BY 1",
    "extremes": "SELECT account, min(memo) AS oldest, max(memo) AS newest FROM entry GROUP BY 1",
    "medians": "SELECT account, median(id) AS middle FROM entry GROUP BY 1",
    "balances": "SELECT *, sum(cents) OVER (PARTITION BY account ORDER BY id) AS balance FROM entry",
    "latest": "SELECT account, memo FROM (SELECT *, row_number() OVER (PARTITION BY account ORDER BY id DESC) AS n FROM entry) WHERE n = 1",
    "newest": "SELECT id, memo FROM entry ORDER BY id DESC LIMIT 200",
    "ranks": "SELECT account, rank() OVER (ORDER BY sum(id), account) AS place FROM entry GROUP BY 1",
}
ROWS, ACCOUNTS = 3000, 300
# Even a short run replaces all rows three times.
ROWS_PER_COMMIT = -(-3 * ROWS // COMMITS)


def insert(first, count):
    return f"""WITH g(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM g LIMIT {count})
        INSERT INTO entry SELECT i, i % {ACCOUNTS}, i % 1009, printf('%040d', i) FROM g;"""


def measure(name, commits):
    """Returns the view's bytes in memory, or else its stored rows, of which some may be dead."""
    os.mkdir(directory := f"{name}_{commits}")
    os.chdir(directory)
    tables = f"""CREATE TABLE entry(id INTEGER PRIMARY KEY, account INT, cents INT, memo TEXT); {insert(0, ROWS)}
        CREATE TABLE account(id INTEGER PRIMARY KEY, name TEXT); INSERT INTO account SELECT DISTINCT account, 'a' || account FROM entry"""
    oracle = Oracle(lambda db: db.execute(tables), TARGET == "lake", in_memory=TARGET == "memory")
    value = lambda sql: oracle.run(sql)[0][0]
    names = lambda: {name for name, in oracle.run("SELECT table_name FROM duckdb_tables() WHERE schema_name = 'db'")}
    others = names() | {"_maniac_views"}
    assert (reason := oracle.create(name, VIEWS[name])) is None, reason
    own = names() - others
    for first in range(0, commits * ROWS_PER_COMMIT, ROWS_PER_COMMIT):
        oracle.change(f"{insert(ROWS + first, ROWS_PER_COMMIT)} DELETE FROM entry WHERE id < {first + ROWS_PER_COMMIT}")
    assert not (differences := oracle.differences()), differences
    assert value("SELECT incremental_updates FROM maniac_views()") >= commits, f"{name} was rebuilt, which would hide growth"
    if TARGET == "lake":
        oracle.run("CALL maniac_maintain('db')")
    # Without the mirror's transactions, DuckDB frees a dropped table at once.
    oracle.run("CALL maniac_detach('db')")
    size = 0
    for table in own:
        if TARGET == "memory":
            memory = "SELECT sum(memory_usage_bytes) FROM duckdb_memory() WHERE tag NOT IN ('BASE_TABLE', 'TRANSACTION')"
            size += value(memory)
            oracle.run(f"DROP TABLE {table}")
            size -= value(memory)
        elif TARGET == "file":
            size += value(f"SELECT max(rowid) + 1 FROM {table}")
        else:
            files = [file for file, in oracle.run(f"SELECT data_file FROM ducklake_list_files('lake', '{table}', schema := 'db')")]
            size += value(f"SELECT count(*) FROM read_parquet({files})")
    oracle.mirror.close()
    os.chdir("..")
    return size


for name in NAMES:
    start, end = measure(name, 0), measure(name, COMMITS)
    assert 0 < end <= 2 * start, f"{name} grew from {start} to {end} in {COMMITS} commits"
print("compared")
