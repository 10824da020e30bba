"""Checks that DuckLake's `table_changes` has all changes of a table.

Applications follow a table in another way, which `lake_consumer.py` tests.
"""

import collections

INSERTIONS = "insert", "update_postimage"


class FeedCheck:
    """Replays the feed on the key and one text of each row. `value` is the SQL for that text.

    Every deletion must name the rowid and the key of a row, and no row may be inserted twice.
    """

    def __init__(self, run, table, key, value):
        self.table = table
        self.columns = f"rowid, {key}, ({value})::VARCHAR"
        self.cursor = newest_snapshot(run)
        self.rows = self._read_table(run)

    def catch_up(self, run):
        """Applies the changes up to the newest snapshot, and compares the copy with the table."""
        newest = newest_snapshot(run)
        if newest == self.cursor:
            return
        changes = run(
            f"SELECT change_type, {self.columns} FROM ducklake_table_changes("
            f"'lake', 'shop', '{self.table}', {self.cursor + 1}, {newest}) ORDER BY snapshot_id"
        )
        copies = collections.Counter(self.rows.keys())
        for change_type, rowid, key, value in changes:
            if change_type in INSERTIONS:
                copies[rowid, key] += 1
                self.rows[rowid, key] = value
            else:
                copies[rowid, key] -= 1
        place = f"{self.table}, snapshots {self.cursor + 1} to {newest}"
        miscounted = [(row, count) for row, count in copies.items() if count not in (0, 1)]
        assert not miscounted, f"{place}: {miscounted[:5]}"

        self.rows = {row: value for row, value in self.rows.items() if copies[row]}
        self.cursor = newest
        expected = self._read_table(run)
        assert self.rows == expected, f"{place}: {len(self.rows)} rows instead of {len(expected)}"

    def _read_table(self, run):
        rows = run(
            f"SELECT {self.columns} FROM lake.shop.{self.table} AT (VERSION => {self.cursor})"
        )
        return {(rowid, key): value for rowid, key, value in rows}


def newest_snapshot(run):
    return run("SELECT id::BIGINT FROM lake.current_snapshot()")[0][0]
