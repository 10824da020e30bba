"""Views of the current time, while libfaketime moves the clock."""

import os
import pathlib
import random
import sys
import time

from cases import case, run_case
from view_oracle import Oracle

# libfaketime must be loaded when a process starts, so the program restarts itself with it.
if "FAKETIME_TIMESTAMP_FILE" not in os.environ:
    pathlib.Path("clock").write_text("+0\n")
    os.environ.update(
        LD_PRELOAD="/usr/$LIB/faketime/libfaketimeMT.so.1", FAKETIME_TIMESTAMP_FILE="clock"
    )
    os.environ.update(
        FAKETIME_NO_CACHE="1",
        DONT_FAKE_MONOTONIC="1",
        NO_FAKE_STAT="1",
        FAKETIME_FORCE_MONOTONIC_FIX="0",
    )
    os.execv(sys.executable, sys.orig_argv)

STORED = """
SELECT count(*) AS n, sum(x) AS s, avg(x) AS a, min(ts) AS lo FROM t WHERE day >= current_date - 3
SELECT k, count(x) AS n, sum(x / 4) AS s, max(x) AS hi FROM t WHERE ts > now() - INTERVAL 2 DAY AND x > 0 GROUP BY k
SELECT ts::DATE AS d, count_if(x > 2) AS n FROM t WHERE ts BETWEEN today() - 4 AND current_timestamp GROUP BY ALL
SELECT count(*) FILTER (ts >= ago(INTERVAL 1 DAY)) / count(*) AS share, sum(x) FILTER (current_date < ts) AS s FROM t
SELECT name, sum(x) AS s FROM t JOIN u ON u.id = k WHERE ts <= localtimestamp GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 2
SELECT current_date - day AS age, ts < now() AS is_past, count(*) AS n FROM t GROUP BY ROLLUP (1, 2)
SELECT k, x, max(ts) AS seen FROM t GROUP BY k, x HAVING max(ts) < now() + INTERVAL 3 DAY
SELECT name, (SELECT count(*) FROM t WHERE k = u.id AND day = current_date) AS n FROM u
SELECT k, n, total FROM composed1 JOIN (SELECT k, count(*) AS total FROM t GROUP BY k) USING (k)
SELECT current_date - max(day) AS idle FROM t
SELECT d, n FROM range(current_date - 3, current_date, INTERVAL 1 DAY) r(d) LEFT JOIN (SELECT day AS d, count(*) AS n FROM t GROUP BY 1) USING (d)
""".strip().splitlines()
UNSTORED = """
SELECT id FROM t WHERE ts >= now() - INTERVAL 1 DAY
SELECT median(id) AS m, count(DISTINCT k) AS n FROM t WHERE day > current_date
SELECT current_date AS d, count(*) AS n FROM t WHERE x > 100 GROUP BY 1 UNION ALL SELECT today(), 1
SELECT id FROM u WHERE NOT EXISTS (FROM t WHERE k = u.id AND ts BETWEEN now() - INTERVAL 5 HOUR AND now())
SELECT sum(n) AS n FROM composed1
SELECT count(*) AS n FROM query0
SELECT id FROM t ORDER BY id LIMIT day(today())
""".strip().splitlines()
CONDITIONS = """day > date('now', '-3 days'); ts >= date('NOW', 'start of month', '+1 month', '-25 days'); day = CURRENT_DATE
    datetime(ts) > datetime('now', '-36 hours'); day BETWEEN date('now', 'weekday 1', '-7 days') AND date()
    seconds > unixepoch() - 86400; datetime(ts) < CURRENT_TIMESTAMP""".replace("\n", ";").split(";")
# Havana moves its clocks at midnight on 2027-03-14, four days after the start.
START = 1_804_636_800
HOURS = 240
ZONES = ["UTC", "America/Havana", "Asia/Tokyo"]
dice = random.Random(os.environ.get("MANIAC_SEED", 1))


def set_clock(hour):
    """Sets a time just after the hour. Rows have whole hours, so no result changes by itself."""
    offset = int(pathlib.Path("clock").read_text()) + round(START + hour * 3600 + 60 - time.time())
    pathlib.Path("clock.new").write_text(f"{offset:+}\n")
    os.rename("clock.new", "clock")


def change():
    """Returns a statement that writes or deletes a random row."""
    at = START + dice.randrange(HOURS) * 3600 if dice.random() < 0.95 else "NULL"
    row = f"{dice.randrange(200)}, {dice.randrange(4)}, nullif({dice.randrange(6)}, 5), date({at}, 'unixepoch'), datetime({at}, 'unixepoch'), {at}"
    if dice.random() < 0.8:
        return f"INSERT OR REPLACE INTO t VALUES ({row});"
    return f"DELETE FROM t WHERE id = {dice.randrange(200)};"


def compare(oracle, hour):
    """Compares all views with their queries at this hour, and returns the first view's rows."""
    set_clock(hour)
    oracle.run(f"SET TimeZone = '{dice.choice(ZONES)}'")

    for name, query in oracle.views.items():
        types, rows = oracle.answer(query)
        view_types, view_rows = oracle.answer(f"FROM {name}")
        assert (types, sorted(rows)) == (view_types, sorted(view_rows)), (
            hour,
            query,
            rows,
            view_rows,
        )
    for index, condition in enumerate(CONDITIONS):
        query = f"SELECT id FROM s{index} ORDER BY id"
        assert oracle.run(query) == oracle.source.execute(query).fetchall(), (hour, condition)
    return oracle.run("FROM composed0")


SETUP = """CREATE TABLE t(id INTEGER PRIMARY KEY, k INT, x INT, day DATE, ts DATETIME, seconds INT);
    CREATE TABLE u(id INTEGER PRIMARY KEY, name TEXT); INSERT INTO u VALUES (0, 'a'), (1, 'b'), (2, 'c'), (7, 'a');"""
SETUP += "".join(
    f"CREATE VIEW s{index} AS SELECT id FROM t WHERE {condition};"
    for index, condition in enumerate(CONDITIONS)
)


def follow_the_clock(lake):
    """Compares the views at many times, through commits, restarts and an evolution."""
    set_clock(0)
    oracle = Oracle(lambda db: db.execute(SETUP + "".join(change() for _ in range(300))), lake)

    # Each view's name begins with the class that it must get.
    for kind, queries in ("composed", STORED), ("query", UNSTORED):
        for index, query in enumerate(queries):
            reason = oracle.create(f"{kind}{index}", query)
            assert reason is None, (query, reason)
    misclassified = oracle.run(
        "SELECT sql, class FROM maniac_views() WHERE kind = 'maintained' AND NOT view ^@ class"
    )
    assert not misclassified, misclassified

    # The views follow the clock, with and without commits.
    assert compare(oracle, 96) != compare(oracle, 150), "the window must move without a commit"
    for _ in range(int(os.environ.get("MANIAC_STEPS", 3))):
        oracle.change("".join(change() for _ in range(dice.choice([1, 20]))))
        compare(oracle, dice.randrange(HOURS))
    differences = oracle.differences()
    assert not differences, differences

    # An earlier snapshot of a lake still shows the earlier rows.
    if lake:
        ((snapshot,),) = oracle.run("SELECT max(snapshot_id) FROM lake.snapshots()")
        before = oracle.run("FROM composed4")
        oracle.change("UPDATE t SET x = x + 1")
        assert oracle.run(f"FROM composed4 AT (VERSION => {snapshot})") == before

    # They follow it while the mirror is detached, and after a restart.
    oracle.run("CALL maniac_detach('db')")
    compare(oracle, 101)
    oracle.mirror.close()
    set_clock(170)
    oracle.attach(lake)
    compare(oracle, 170)

    # They follow it after an evolution and a change of the schema.
    oracle.run(
        "CALL maniac_evolve('db', 'composed1', query := ?)", STORED[1].replace("2 DAY", "1 DAY")
    )
    assert oracle.run("SELECT state FROM maniac_evolve_status('db', wait := true)") == [("Done",)]
    oracle.views["composed1"] = STORED[1].replace("2 DAY", "1 DAY")
    oracle.change("ALTER TABLE t ADD note TEXT; UPDATE t SET x = x + 1")
    compare(oracle, 180)
    differences = oracle.differences()
    assert not differences, differences
    assert oracle.run("SELECT sum(missing + extra) FROM maniac_view_check('db')") == [(0,)]

    # A view with an interval stores the rows of its last refresh, also if an input reads the clock.
    oracle.run(
        "SET TimeZone = 'UTC'; CALL maniac_view('db', 'hourly', 'FROM composed0', refresh := '1 hour')"
    )
    set_clock(230)
    assert oracle.run("FROM hourly") != oracle.run("FROM composed0")
    oracle.run("CALL maniac_view_refresh('db', 'hourly')")
    assert oracle.run("FROM hourly") == oracle.run("FROM composed0")


@case(python="venv", duckdb="host", stderr="empty")
def time_windows_follow_the_clock():
    follow_the_clock(lake=False)


@case(python="venv", duckdb="host", stderr="empty", torture="it repeats another case")
def time_windows_follow_the_clock_in_a_lake():
    follow_the_clock(lake=True)


@case(python="venv", duckdb="2.0.1", stderr="empty", torture="it repeats another case")
def time_windows_follow_the_clock_in_the_newest_duckdb():
    follow_the_clock(lake=False)


run_case(globals())
