"""Compares the cost of one insert under each view of a dashboard with its query. Prints Markdown.

Usage: dashboard_views.py EXTENSION DIRECTORY [VIEW_NAME...]
"""

import os
import pathlib
import statistics
import sys
import time

EXTENSION, DIRECTORY = pathlib.Path(sys.argv[1]).resolve(), pathlib.Path(sys.argv[2]).resolve()
ROWS = 400_000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1))
USERS, INSERTS, QUERIES = ROWS // 20, 11, 3
GOAL_RATIO, GOAL_MS = 1.5, 15

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / ".venv/hosts/1.5.5"))
import apsw
import duckdb

LATEST = "SELECT {0}, ms FROM (SELECT *, row_number() OVER (PARTITION BY {0} ORDER BY id DESC) AS n FROM event) WHERE n = 1"
DAILY = "(SELECT day, sum(cents) AS total FROM event GROUP BY 1)"
VIEWS = {
    "totals": "SELECT count(*) AS n, sum(cents) AS total, avg(ms) AS mean FROM event",
    "visitors": "SELECT count(DISTINCT who) AS n FROM event",
    "daily revenue": "SELECT day, sum(cents / 100) AS total FROM event GROUP BY 1",
    "extremes": "SELECT kind, min(ms) AS low, max(ms) AS high FROM event GROUP BY 1",
    "daily users": "SELECT day, count(DISTINCT who) AS n FROM event GROUP BY 1",
    "users per site": "SELECT site, count(DISTINCT who) AS n FROM event GROUP BY 1",
    "percentiles": "SELECT site, median(ms) AS p50, quantile_cont(ms, 0.95) AS p95 FROM event GROUP BY 1",
    "rollup": "SELECT site, kind, sum(cents) AS total FROM event GROUP BY ROLLUP (site, kind)",
    "by country": "SELECT country, sum(cents) AS total FROM event JOIN person p ON p.id = who GROUP BY 1",
    "site status": "SELECT name, count(e.id) AS n, max(day) AS seen FROM site s LEFT JOIN event e ON e.site = s.id GROUP BY 1",
    "wide rows": "SELECT e.id, cents, name, country FROM event e JOIN site s ON s.id = e.site JOIN person p ON p.id = who",
    "newest": "SELECT * FROM event ORDER BY id DESC LIMIT 20",
    "top users": "SELECT who, sum(cents) AS total FROM event GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10",
    "leaderboard": "SELECT who, rank() OVER (ORDER BY sum(cents) DESC) AS place FROM event GROUP BY 1",
    "latest per site": LATEST.format("site"),
    "latest per user": LATEST.format("who"),
    "latest by join": "SELECT site, ms FROM event WHERE id IN (SELECT max(id) FROM event GROUP BY site)",
    "slowest per kind": "SELECT kind, id, ms FROM event QUALIFY row_number() OVER (PARTITION BY kind ORDER BY ms DESC, id) <= 3",
    "running balance": "SELECT id, sum(cents) OVER (PARTITION BY site ORDER BY id) AS balance FROM event",
    "share of site": "SELECT id, cents / sum(cents) OVER (PARTITION BY site) AS share FROM event",
    "moving average": f"SELECT day, avg(total) OVER (ORDER BY day ROWS 6 PRECEDING) AS mean FROM {DAILY}",
    "jumps": "SELECT site, max(jump) AS jump FROM (SELECT site, ms - lag(ms) OVER (PARTITION BY site ORDER BY id) AS jump FROM event) GROUP BY 1",
    "above average": "SELECT id, cents FROM event WHERE cents > (SELECT avg(cents) FROM event)",
    "slow for its kind": "SELECT kind, count(*) AS n FROM event e WHERE ms > (SELECT avg(ms) FROM event WHERE kind = e.kind) GROUP BY 1",
    "last week": "SELECT kind, count(*) AS n FROM event WHERE day > (SELECT max(day) - 7 FROM event) GROUP BY 1",
    "never bought": "SELECT id FROM person p WHERE NOT EXISTS (SELECT 1 FROM event WHERE who = p.id AND kind = 'buy')",
    "cohorts": """SELECT date_trunc('month', began) AS cohort, date_diff('month', began, day) AS age, count(DISTINCT who) AS n
        FROM event JOIN (SELECT who, min(day) AS began FROM event GROUP BY 1) USING (who) GROUP BY ALL""",
}


def add_events(count):
    db.execute(f"""WITH g(i) AS (SELECT coalesce(max(id), 0) + 1 FROM event UNION ALL SELECT i + 1 FROM g LIMIT {count})
        INSERT INTO event SELECT i, i * i % 1000003 % {USERS}, i % 4, CASE i % 7 WHEN 0 THEN 'buy' WHEN 1 THEN 'cart' ELSE 'view' END,
            date('2026-01-01', (i * 360 / {ROWS}) || ' days'), i * 7919 % 10007, i * 31 % 1009 FROM g""")


def milliseconds(sql, before=lambda: None):
    """Returns the elapsed time and the CPU time of all threads."""
    start = time.perf_counter(), time.process_time()
    before()
    run(sql)
    return (time.perf_counter() - start[0]) * 1e3, (time.process_time() - start[1]) * 1e3


def inserts():
    """Returns the mean times of an insert, which include occasional compactions."""
    times = [milliseconds("CALL maniac_wait('app')", lambda: add_events(1)) for _ in range(INSERTS + 1)]
    return [statistics.mean(column) for column in zip(*times[1:])]


os.chdir(DIRECTORY)
loader = apsw.Connection(":memory:")
loader.enable_load_extension(True)
loader.load_extension(str(EXTENSION))
db = apsw.Connection("file:app.maniac?vfs=maniac", apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI)
db.execute("""PRAGMA synchronous = OFF;
    CREATE TABLE event(id INTEGER PRIMARY KEY, who INT, site INT, kind TEXT, day DATE, cents INT, ms INT);
    CREATE TABLE person(id INTEGER PRIMARY KEY, country TEXT); CREATE TABLE site(id INTEGER PRIMARY KEY, name TEXT)""")
add_events(ROWS)
db.execute("INSERT INTO person SELECT DISTINCT who, 'c' || (who % 30) FROM event; INSERT INTO site SELECT DISTINCT site, 's' || site FROM event")
mirror = duckdb.connect(config={"allow_unsigned_extensions": "true"})
run = lambda sql, *parameters: mirror.execute(sql, parameters).fetchall()
run(f"SET enable_progress_bar = false; LOAD '{EXTENSION}.duckdb_extension'")
run("CALL maniac_attach('app.maniac', mode := 'streaming'); CALL maniac_wait('app'); USE app")

print(f"""## Views of a dashboard

A table of {ROWS:,} events in an in-memory streaming mirror, with one view at a time. "Insert" is what the view
adds to the mean time of {INSERTS} single-row inserts, each until `maniac_wait` returns. "Query" is the median time to
store the view's query in a temporary table. The goal is at most {GOAL_RATIO}x the query or {GOAL_MS} ms, whichever is larger.

| view | recomputes a step | insert | query | ratio | CPU of the insert | CPU of the query | goal |
|---|---|--:|--:|--:|--:|--:|---|""")
names, met = sys.argv[3:] or VIEWS, 0
for name in names:
    alone = inserts()
    times = [milliseconds(f"CREATE OR REPLACE TEMP TABLE recomputed AS {VIEWS[name]}") for _ in range(QUERIES)]
    query, query_cpu = map(statistics.median, zip(*times))
    run("CALL maniac_view('app', 'v', ?)", VIEWS[name])
    insert, insert_cpu = (max(viewed - plain, 0) for viewed, plain in zip(inserts(), alone))
    (recomputes,), = run("SELECT if(recomputations > 0, 'yes', 'no') FROM maniac_views()")
    assert run("SELECT missing + extra FROM maniac_view_check('app')") == [(0,)], f"{name} differs from its query"
    run("CALL maniac_view_drop('app', 'v')")
    met += (is_met := insert <= max(GOAL_RATIO * query, GOAL_MS))
    figures = f"{insert:.1f} ms | {query:.1f} ms | {insert / query:.2f}x | {insert_cpu:.1f} ms | {query_cpu:.1f} ms"
    print(f"| {name} | {recomputes} | {figures} | {'met' if is_met else 'missed'} |", flush=True)
assert run("SELECT repaired_tables FROM maniac_status()") == [(0,)]
print(f"\n{met} of {len(names)} views meet the goal.")
