"""What a lake keeps follows the changes, and not the time. libfaketime moves the clock of DuckDB.

MANIAC_SEED selects the changes and their times, and MANIAC_SCALE multiplies the age of the lake.
"""

import datetime
import os
import pathlib
import random
import sys
import time

from cases import case, run_case
from lake_catalog import DuckDB, open_store
from polling import eventually

SEED = int(os.environ.get("MANIAC_SEED", 1))
SCALE = int(os.environ.get("MANIAC_SCALE", 1))
MINUTE = 60
HOUR = 60 * MINUTE
DAY = 24 * HOUR
WEEK = 7 * DAY
rng = random.Random(SEED)


def parquet_sizes():
    """Returns the size of each Parquet file in the lake's directory."""
    return [path.stat().st_size for path in pathlib.Path("files").rglob("*.parquet")]


class Lake:
    """A mirror of tables with the given numbers of rows. It is maintained only on request."""

    def __init__(self, **tables):
        self.app = open_store()
        self.tables = tables
        self.age = 0
        self.past = {}
        for table, rows in tables.items():
            self.app.executescript(
                f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, n INTEGER, note TEXT); "
                f"WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {rows}) "
                f"INSERT INTO {table} SELECT i, 0, hex(randomblob(50)) FROM s"
            )

        self.wait(0)
        os.environ.update(
            LD_PRELOAD="/usr/$LIB/faketime/libfaketimeMT.so.1", FAKETIME_TIMESTAMP_FILE="clock"
        )
        os.environ.update(FAKETIME_NO_CACHE="1", DONT_FAKE_MONOTONIC="1", NO_FAKE_STAT="1")
        self.duck = DuckDB("lake.ducklake")
        self.duck(
            "SET threads = 1; CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0)"
        )
        self.change("")

    def wait(self, seconds):
        """Moves DuckDB's clock ahead, without sleeping."""
        self.age += round(seconds)
        pathlib.Path("clock.new").write_text(f"+{self.age}\n")
        os.rename("clock.new", "clock")

    def digest(self, name):
        """Returns a query for a checksum of each table. `name` is a format for the table's name."""
        sums = "SELECT count(*), CAST(sum(id * (n + unicode(note))) AS BIGINT) FROM "
        return " UNION ALL ".join(sums + name.format(table) for table in self.tables)

    def change(self, sql):
        """Commits `sql`, records the checksums of that version, and waits for the mirror."""
        self.app.executescript(f"BEGIN; {sql}; COMMIT")
        [(version,)] = self.app.execute("SELECT maniac_head()")
        self.past[version] = self.app.execute(self.digest("{}")).fetchall()
        self.duck("CALL maniac_wait('shop')")

    def maintain(self, arguments=""):
        return self.duck(f"CALL maniac_maintain('shop'{arguments})")

    def snapshots(self, condition="true"):
        """Returns the time of each snapshot that meets the condition, by its id."""
        return dict(
            self.duck(
                f"SELECT snapshot_id, epoch(snapshot_time) FROM lake.snapshots() WHERE {condition}"
            )
        )

    def files(self, table):
        """Returns the paths of the table's current data files."""
        return {
            path
            for (path,) in self.duck(
                f"SELECT data_file FROM ducklake_list_files('lake', '{table}', schema => 'shop')"
            )
        }

    def check(self):
        """The tables and their snapshots equal SQLite, and every snapshot of the mirror can expire."""
        labelled = self.duck(
            "SELECT snapshot_id, (commit_extra_info->>'version')::INT AS v FROM lake.snapshots() WHERE v > 0"
        )
        for snapshot, version in rng.sample(labelled, min(len(labelled), 40)):
            assert (
                self.duck(self.digest(f"lake.shop.{{}} AT (VERSION => {snapshot})"))
                == self.past[version]
            ), snapshot
        for table in self.tables:
            for query in "SELECT count(*) FROM {}", "SELECT * FROM {} WHERE n > 0 ORDER BY id":
                assert (
                    self.duck(query.format(f"lake.shop.{table}"))
                    == self.app.execute(query.format(table)).fetchall()
                )
        assert list(self.snapshots("commit_extra_info IS NULL")) == [0]
        assert self.duck("SELECT errors, repaired_tables FROM maniac_status()") == [(0, 0)]


@case(torture="random, and slow")
def random_snapshots_are_thinned_as_documented():
    """Exactly the documented snapshots stay, whenever maintenance runs."""
    lake = Lake(t=10)
    made = {}

    def now():
        return lake.duck("SELECT epoch(now())")[0][0]

    def expected(time):
        """Returns the snapshots that stay: all new ones, then one a minute, then one an hour."""
        kept = {id for id, at in made.items() if time - at < WEEK}
        for age, period in (2 * HOUR, MINUTE), (6 * HOUR, HOUR):
            old = sorted(id for id, at in made.items() if time - at >= age)
            kept -= set(old) - set({made[id] // period: id for id in old}.values())
        return kept

    for pause in ([40 * MINUTE] * 6 + [2 * HOUR] * 6 + [2 * DAY] * 6) * SCALE:
        for _ in range(5):
            lake.wait(rng.uniform(0, 40))
            lake.change("INSERT INTO t(n, note) VALUES (1, 'new')")
        lake.wait(pause * rng.uniform(0.7, 1.3))
        made |= lake.snapshots("author = 'maniac'")

        before = now()
        lake.maintain(", step := 'expire', dry_run := true")
        lake.maintain(", step := 'expire'")

        kept = lake.snapshots("author = 'maniac'")
        made |= kept
        assert expected(now()) <= set(kept) <= expected(before), (kept, expected(before))

    # With a later `thin_after`, all snapshots of the last day stay.
    lake.duck(
        "CALL maniac_detach('shop'); CALL maniac_attach('shop.maniac', lake := 'lake', thin_after := '7 days')"
    )
    for _ in range(3):
        lake.change("INSERT INTO t(n, note) VALUES (1, 'new')")
    new = lake.snapshots(f"snapshot_id > {max(made)}")
    lake.wait(DAY)
    lake.maintain()
    assert set(new) <= set(lake.snapshots())
    lake.check()


@case(torture="it takes several minutes; `make torture` runs it")
def random_lakes_level_off():
    """Snapshots, files and bytes stop growing once the lake is older than its retention."""
    lake = Lake(hot=2000, queue=300)
    weeks = [[] for _ in range(4 * SCALE)]
    for week, sizes in enumerate(weeks):
        if week == 1:
            lake.change("ALTER TABLE hot ADD COLUMN added TEXT")
        for visit in range(6):
            lake.wait((week + (visit + rng.uniform(0.1, 0.9)) / 6) * WEEK - lake.age)
            for change in (
                "DELETE FROM queue WHERE id < (SELECT min(id) + 60 FROM queue)",
                "INSERT INTO queue(n, note) SELECT n, note FROM hot LIMIT 60",
            ):
                for sql in (
                    change,
                    f"UPDATE hot SET n = n + 1 WHERE id = 1 OR id % 13 = {rng.randrange(13)}",
                ):
                    lake.wait(rng.uniform(0, 50))
                    lake.change(sql)
                lake.maintain()
            sizes.append((len(lake.snapshots()), len(parquet_sizes()), sum(parquet_sizes())))

    means = [[sum(values) // len(values) for values in zip(*sizes)] for sizes in weeks]
    print("snapshots, files and bytes by week:", means, file=sys.stderr)
    # Steady growth would make the fourth week 2.3 times the second.
    assert all(late < 1.5 * early for week in means[2:] for early, late in zip(means[1], week))
    lake.check()

    # Once the changes have stopped, only the current files remain.
    for step in "expire", "clean":
        lake.wait(WEEK + HOUR)
        lake.maintain(f", step := '{step}'")
    [(needed,)] = lake.duck(
        "SELECT sum(file_count + delete_file_count)::INT FROM lake.table_info()"
    )
    assert len(lake.snapshots()) == 2
    assert len(parquet_sizes()) == needed
    lake.check()


def check_large_file_stays(change, first=""):
    """Requires that a large file outlasts small changes, but not the deletion of a third."""
    lake = Lake(t=40_000)
    large = lake.files("t")
    before = sum(parquet_sizes())
    lake.change(first)

    for minute in range(18):
        lake.change(change.format(minute + 2))
        lake.maintain()
        assert large <= lake.files("t"), minute
        assert len(lake.files("t")) <= 11, minute
    assert sum(parquet_sizes()) < 1.2 * before

    lake.change("DELETE FROM t WHERE id % 3 = 0")
    lake.maintain()
    assert not large & lake.files("t")
    lake.check()


@case(torture="it takes several minutes; `make torture` runs it")
def compaction_of_a_hot_row():
    check_large_file_stays("UPDATE t SET n = n + 1 WHERE id = 1 OR id % 2000 = {}")


@case(torture="it takes several minutes; `make torture` runs it")
def compaction_of_small_files_that_are_cleaner_than_the_large_one():
    check_large_file_stays(
        "UPDATE t SET n = n + 1 WHERE id = 1 OR id % 2000 = {}", "DELETE FROM t WHERE id > 33000"
    )


@case(torture="it takes several minutes; `make torture` runs it")
def compaction_of_appended_rows():
    check_large_file_stays("INSERT INTO t(n, note) VALUES ({}, 'new')")


@case
def rows_become_hot_for_their_season():
    """Only the clock moves: scheduled maintenance promotes and demotes the rows of an idle mirror."""
    lake = Lake(early=3000, dated=3000, punctual=3000)
    year = time.gmtime().tm_year + 2

    def go_to(*date):
        lake.wait(
            datetime.datetime(*date, tzinfo=datetime.UTC).timestamp() - time.time() - lake.age
        )

    def hot():
        return lake.duck(
            "SELECT table_name, min_key, max_key FROM maniac_tiers('tiered') WHERE tier = 'hot' AND rows > 0 ORDER BY 1"
        )

    lake.change(";".join(f"UPDATE {table} SET n = {year - 2} + id / 1000" for table in lake.tables))
    go_to(year - 1, 12, 28, 23)
    lake.duck("""CALL maniac_attach('shop.maniac', schema := 'tiered', lake := 'lake', tiered := true, flush_interval := '1 hour', hot_for := '1 day',
        maintenance_interval := '1 second', keep_hot := {
            early: 'every January, 3 days ahead: n = year(now()) - 1',
            dated: 'every January, 3 days ahead: n = year(CURRENT_DATE) - 1 AND length(''now()'') = 5',
            punctual: 'every January: n = year(now()) - 1'}); CALL maniac_flush('tiered')""")
    assert hot() == []

    for date, tables in (
        ((year - 1, 12, 29, 1), ["dated", "early"]),
        ((year, 1, 1, 1), sorted(lake.tables)),
        ((year, 2, 1, 1), []),
    ):
        go_to(*date)
        eventually(
            lambda tables=tables: hot() == [(table, 1000, 1999) for table in tables], interval=0.2
        )
        assert (
            lake.duck(lake.digest("memory.tiered.{}"))
            == lake.app.execute(lake.digest("{}")).fetchall()
        )


print(f"MANIAC_SEED={SEED}", file=sys.stderr)
run_case(globals())
