"""Compares the random views that materialized_views.rs has drawn with their queries.

VIEW_INPUTS is a literal with the setup, the queries and the batches of changes.
"""

import ast
import os

from cases import run_case
from view_oracle import Oracle


def compare():
    """With MANIAC_RECOMPUTE_EVERY, the mirror is in memory and must also recompute steps."""
    setup, queries, batches = ast.literal_eval(os.environ["VIEW_INPUTS"])
    is_mixed = "MANIAC_RECOMPUTE_EVERY" in os.environ
    oracle = Oracle(lambda db: db.execute(setup), in_memory=is_mixed)
    for index, query in enumerate(queries):
        reason = oracle.create(f"v{index}", query)
        assert reason is None, (query, reason)

    for batch in batches:
        oracle.change(batch)
        differences = oracle.differences()
        assert not differences, (batch, differences)

    ((incremental, recomputed),) = oracle.run(
        "SELECT sum(incremental_updates), sum(recomputations) FROM maniac_views()"
    )
    assert incremental > 0, (incremental, recomputed)
    assert not is_mixed or recomputed * 4 > incremental, (incremental, recomputed)


run_case(globals())
