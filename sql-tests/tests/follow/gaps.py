"""A time at which nothing followed a file selects no state."""

import pathlib
import time

from cases import case, run_case
from harness import connect, duckdb, maniac, maniac_json, value

NOT_FOUND = 4
COUNT = "SELECT count(*) AS n FROM orders"


def now():
    """Returns a time that is strictly between the commits before and after this call."""
    time.sleep(0.01)
    moment = value(connect(":memory:"), "SELECT strftime('%Y-%m-%dT%H:%M:%fZ')")
    time.sleep(0.01)
    return moment


def create_shop():
    app = connect()
    app.executescript("""PRAGMA journal_mode = WAL; CREATE TABLE orders(id INTEGER PRIMARY KEY);
        INSERT INTO orders VALUES (1)""")
    maniac("follow", "app.db", "--once")
    return app


@case
def smoke_a_time_in_a_gap_is_refused():
    app = create_shop()
    app.execute("INSERT INTO orders VALUES (2)")
    moment = now()
    app.execute("DELETE FROM orders")
    maniac("follow", "app.db", "--once")
    bucket = pathlib.Path("bucket").absolute().as_uri()
    maniac("sql", "app.db.maniac", f"SELECT maniac_remote('{bucket}'), maniac_wait_remote()")

    for command in ["sql", "app.db", COUNT], ["restore", bucket, "restored.db"]:
        refusal = maniac(*command, "--at", moment, code=NOT_FOUND)
        assert "in a gap between the versions 1 and 2" in refusal, refusal
        maniac(*command, "--at", f"{moment} or before")
    assert value(connect("restored.db"), COUNT) == 1

    # The time of a version selects it, and so does a later time that no gap follows.
    first, _ = maniac_json("sql", "app.db", "SELECT time FROM maniac_log WHERE rows > 0")
    assert maniac_json("sql", "app.db", COUNT, "--at", first["time"]) == [{"n": 1}]
    assert maniac_json("sql", "app.db", COUNT, "--at", now()) == [{"n": 0}]
    assert "resync" in maniac("log", "app.db", "--since", moment)


@case
def smoke_the_history_of_a_short_job_lists_its_gaps():
    app = create_shop()
    run = duckdb(
        "CALL maniac_attach('app.db'); CALL maniac_map('app', 'orders', history_table := 'past');"
    )
    for order in 2, 3:
        run("CALL maniac_detach('app')")
        app.execute("INSERT INTO orders VALUES (?)", [order])
        run("CALL maniac_attach('app.db')")

    (warnings,) = run("SELECT warnings FROM maniac_status()")
    assert warnings.endswith("came and went between the versions 1 and 3"), warnings


run_case(globals())
