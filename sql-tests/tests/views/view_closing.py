"""A database closes while its mirror plans views again."""

from cases import case, run_case
from view_oracle import Oracle


@case(python="venv", duckdb="host", stderr="empty")
def a_database_closes_while_views_are_planned():
    """A table function takes a second connection for its plan."""
    oracle = Oracle(
        lambda db: db.execute(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, n INT, tags JSON); INSERT INTO t VALUES (1, 7, '[1]')"
        )
    )
    for number in range(20):
        reason = oracle.create(
            f"v{number}", f"SELECT t.id + {number} AS id, n, j.key FROM t, json_each(tags) j"
        )
        assert reason is None, reason

    # Each value changes the column's type.
    for value in "x", 7:
        oracle.source.execute("UPDATE t SET n = ?", [value])
        oracle.mirror.close()
        oracle.attach(lake=False)
        oracle.run("CALL maniac_wait('db')")
    oracle.change("INSERT INTO t VALUES (2, 7, '[2, 3]')")

    differences = oracle.differences()
    assert not differences, differences


run_case(globals())
