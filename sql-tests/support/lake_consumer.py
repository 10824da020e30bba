"""The consumer of docs/guides/lakes.md, which keeps its own copy of a table in a lake.

It runs the guide's own text, with other names for the table and its key.
"""

import itertools
import os
import re

from lake_catalog import TOOLS, SqlError

GUIDE = (TOOLS.parent.parent / "docs/guides/lakes.md").read_text()
BLOCKS = re.findall(r"```sql duckdb\n(.*?)```", GUIDE, re.DOTALL)
[FULL_COPY] = [block for block in BLOCKS if "TABLE orders_copy" in block]
[POLL] = [block for block in BLOCKS if "INSERT INTO orders_copy" in block]
DIFFERENCES = """(SELECT 'surplus', * FROM (FROM orders_copy EXCEPT ALL FROM lake.shop.orders) LIMIT 3)
    UNION ALL (SELECT 'missing', * FROM (FROM lake.shop.orders EXCEPT ALL FROM orders_copy) LIMIT 3)"""
NUMBERS = itertools.count()


class Consumer:
    """Keeps its copy in a database file, so that each poll can run in another DuckDB process.

    `run` is a `DuckDB` that has the lake attached.
    """

    def __init__(self, run, table, key=("id",), schema="shop"):
        self.table = table
        self.key = key
        self.schema = schema
        self.name = f"consumer_{next(NUMBERS)}"
        self.path = os.path.abspath(f"{self.name}.duckdb")
        #: The number of polls that the guide's check has refused.
        self.refusals = 0
        self._run(run, FULL_COPY)

    def catch_up(self, run):
        """Polls as the guide says, and compares the copy with the table. The mirror must be idle."""
        try:
            self._run(run, POLL)
        except SqlError as error:
            if "make a full copy again" not in str(error).partition("(in:")[0]:
                raise
            self.refusals += 1
            self._run(run, FULL_COPY)
        differences = self._run(run, DIFFERENCES)
        assert not differences, f"the copy of {self.table} differs: {differences}"

    def _run(self, run, block):
        block = block.replace("lake.shop.orders", f"lake.{self.schema}.{self.table}")
        block = block.replace("'shop'", f"'{self.schema}'")
        block = block.replace("'orders'", f"'{self.table}'")
        for alias in "new", "old":
            columns = ", ".join(f"{alias}.{column}" for column in self.key)
            block = block.replace(f"({alias}.id)", f"({columns})")

        [(database,)] = run("SELECT current_database()")
        # The file stays attached, as a real consumer's does. A mirror's transaction may still refer
        # to a detached one, which DuckDB then refuses to attach again.
        run(f"ATTACH IF NOT EXISTS '{self.path}' AS {self.name}; USE {self.name}")
        try:
            return run(block)
        finally:
            run(f"USE {database}")
