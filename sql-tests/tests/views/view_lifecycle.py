"""Takes composed, refreshed and deferred views through schema changes, restarts, evolutions and
repairs."""

from cases import case, run_case
from view_oracle import Oracle, duckdb

TABLES = """CREATE TABLE t(id INTEGER PRIMARY KEY, k INT, x INT); CREATE TABLE u(id INTEGER PRIMARY KEY, k INT);
    INSERT INTO t VALUES (1, 1, 5), (2, 1, 7), (3, 2, 1); INSERT INTO u VALUES (1, 1), (2, 2), (3, 0)"""
TOP = "SELECT k, sum(x) AS s FROM t WHERE k IN (SELECT k FROM u) GROUP BY k ORDER BY s DESC, k LIMIT {}"
LATE = {"periodic": "refresh := '1 hour'", "later": "deferred := true, refresh := '1 hour'"}
HIDDEN = "SELECT table_name FROM information_schema.tables WHERE table_schema = 'db' AND table_name LIKE '_maniac_step%'"


def fails_for_a_view(call, argument):
    try:
        call(argument)
    except duckdb.Error as error:
        return "a view has stopped" in str(error)
    return False


def live_through_events(lake):
    """Compares the views with their queries after each event in the life of a mirror."""
    oracle = Oracle(lambda db: db.execute(TABLES), lake)
    run = oracle.run

    def check(event):
        """Commits a change, and requires that all views equal their queries after `event`."""
        oracle.change(
            "INSERT INTO t(k, x) SELECT max(id) % 3, max(id) FROM t; UPDATE t SET x = x + 1 WHERE id = 1"
        )
        for name in LATE.keys() & oracle.views.keys():
            run("CALL maniac_view_refresh('db', ?)", name)
        differences = oracle.differences()
        assert not differences, (event, differences)

    def restart(while_detached="SELECT 1"):
        """Detaches the mirror, reopens its database and attaches it again."""
        run(f"CALL maniac_detach('db'); {while_detached}")
        oracle.mirror.close()
        oracle.attach(lake)

    def create(name, query, options="deferred := false"):
        """Creates or replaces a view, and records its query for the comparisons."""
        run(f"CALL maniac_view('db', ?, ?, {options})", name, query)
        oracle.views[name] = query

    create("totals", "SELECT k, count(*) AS n FROM t GROUP BY k")
    restart()
    check("a restart with one view")

    create("top", TOP.format(2))
    create(
        "latest", "SELECT * FROM t QUALIFY row_number() OVER (PARTITION BY k ORDER BY id DESC) = 1"
    )
    create("reader", "SELECT id FROM latest WHERE k NOT IN (SELECT k FROM top)")
    for name, options in LATE.items():
        create(
            name, "SELECT t.*, s, rank() OVER (ORDER BY id) AS r FROM t JOIN top USING (k)", options
        )
    check("creation")

    # After a change of the schema, an earlier version of each view keeps its columns and rows.
    ((version,),) = run("SELECT applied_version FROM maniac_status()")
    earlier = {name: oracle.answer(f"FROM {name} ORDER BY ALL") for name in oracle.views}
    oracle.change("ALTER TABLE t ADD note TEXT DEFAULT 'a'")
    check("a new column")
    for name, answer in earlier.items():
        past = oracle.answer(
            f"FROM maniac_query_at('db', 'FROM {name} ORDER BY ALL', at := {version})"
        )
        assert past == answer, name

    oracle.change("UPDATE t SET x = 0.5 WHERE id = 2")
    check("a widened column")

    # The views that name a missing column are unavailable until it returns.
    oracle.source.execute("ALTER TABLE t RENAME x TO y")
    assert fails_for_a_view(run, "CALL maniac_wait('db')")
    assert run("SELECT view FROM maniac_views() WHERE available ORDER BY 1") == [
        ("latest",),
        ("totals",),
    ]
    run("CALL maniac_detach('db')")
    oracle.mirror.close()
    assert fails_for_a_view(oracle.attach, lake)
    run(f"USE {'lake' if lake else 'olap'}.db")
    oracle.change("ALTER TABLE t RENAME y TO x")
    check("a column that has returned")

    run("CALL maniac_evolve('db', 'top', query := ?)", TOP.format(1))
    run("CALL maniac_evolve_status('db', wait := true)")
    oracle.views["top"] = TOP.format(1)
    check("an evolution")
    restart()
    run("CALL maniac_evolve_rollback('db', 'top'); CALL maniac_evolve_status('db', wait := true)")
    oracle.views["top"] = TOP.format(2)
    check("its rollback")

    create("reader", oracle.views["reader"], "deferred := true")
    create("reader", oracle.views["reader"])
    oracle.change("ALTER TABLE u RENAME TO v")
    oracle.views["top"] = TOP.format(2).replace("FROM u", "FROM v")
    check("a renamed table")
    run("CALL maniac_resync('db')")
    restart()
    check("a reload")

    # Dropping the views leaves no table of their steps.
    for name in reversed(oracle.views):
        run("CALL maniac_view_drop('db', ?)", name)
    assert not run(HIDDEN), run(HIDDEN)


@case(python="venv", duckdb="2.0.1", stderr="empty")
def steps_survive_the_life_of_a_mirror_in_the_newest_duckdb():
    live_through_events(lake=False)


@case(python="venv", duckdb="host", stderr="empty", torture="slow")
def steps_survive_the_life_of_a_mirror_in_a_lake():
    live_through_events(lake=True)


run_case(globals())
