"""Announces the repairs that a test provokes (docs/design/testing.md#repairs).

A name has the form `database.schema.table`.
"""

import os
import pathlib


def assert_repaired(*names):
    """Requires that exactly these tables and views were repaired since the previous call."""
    repaired = _take()
    assert repaired == set(names), f"the repaired tables are {sorted(repaired)}"


def allow_repairs(*names):
    """Like `assert_repaired`, for a fault that damages some of these tables or none."""
    unexpected = _take() - set(names)
    assert not unexpected, f"these tables were repaired too: {sorted(unexpected)}"


def _take():
    log = pathlib.Path(os.environ["MANIAC_REPAIR_LOG"])
    lines = log.read_text().splitlines()
    log.write_text("")
    return {line.rpartition(": ")[0] for line in lines}
