"""A lake's views stay right while the global sort order changes."""

import duckdb

from cases import case, run_case
from view_oracle import Oracle


@case(python="venv", duckdb="1.5.5", stderr="empty")
def a_lake_waits_while_the_default_order_is_descending():
    oracle = Oracle(
        lambda db: db.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, k INT)"), lake=True
    )
    assert oracle.create("v", "SELECT k, list(id ORDER BY id) AS ids FROM t GROUP BY k") is None
    oracle.change("INSERT INTO t VALUES (0, 1), (1, 1), (2, 1), (3, 1), (4, 1)")

    # The mirror refuses to write to the lake, and names the remedy.
    oracle.run("SET GLOBAL default_order = 'DESC'")
    try:
        oracle.change("DELETE FROM t WHERE id IN (1, 2)")
    except duckdb.Error as error:
        assert "RESET GLOBAL default_order" in str(error), error
    else:
        raise AssertionError(f"the change was accepted: {oracle.run('FROM v')}")

    # After the remedy, it catches up.
    oracle.run("RESET GLOBAL default_order; CALL maniac_resume('db'); CALL maniac_wait('db')")
    differences = oracle.differences()
    assert not differences, differences


run_case(globals())
