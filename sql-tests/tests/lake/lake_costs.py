"""A transaction costs a lake what it changes. The tests count bytes, files and rows."""

import contextlib
import pathlib
import random

from cases import case, run_case
from feed_check import FeedCheck
from lake_catalog import DuckDB, SqlError, open_store

SERIES = "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {})"
TIERS = ", tiered := true, flush_interval := '1 hour'"
WAIT = "CALL maniac_wait('shop', timeout := '5 minutes')"
FLUSH = "CALL maniac_flush('shop')"
MAINTAIN = "CALL maniac_maintain('shop')"
METADATA = "__ducklake_metadata_lake"
REINSERT_AND_UPDATE = """
    BEGIN;
    CREATE OR REPLACE TEMP TABLE kept AS FROM {0} WHERE id = 'KEY';
    DELETE FROM {0} WHERE id = 'KEY';
    INSERT INTO {0} FROM kept;
    UPDATE {0} SET n = n WHERE id = 'KEY';
    COMMIT"""


class Shop:
    """A store with the table `t(id, n, body)`, and its mirror."""

    def __init__(self, rows, has_text_keys=False, options="", maintenance_interval=0):
        self.app = open_store()
        key_type, key = ("TEXT", "hex(randomblob(16))") if has_text_keys else ("INTEGER", "i")
        self.app.execute(f"CREATE TABLE t(id {key_type} PRIMARY KEY, n INTEGER, body TEXT)")
        self.app.execute(f"{SERIES.format(rows)} INSERT INTO t SELECT {key}, i, 'a' FROM s")
        self.duck = DuckDB("lake.ducklake")
        self.duck("SET enable_external_file_cache = false")
        self.duck(
            "CALL maniac_attach('shop.maniac', lake := 'lake', "
            f"maintenance_interval := {maintenance_interval}{options})"
        )

    def commit(self, sql):
        """Runs `sql` in the store, and waits for the mirror."""
        self.app.executescript(sql)
        self.duck(WAIT)

    def bytes_read_for(self, sql):
        """Returns how many bytes DuckDB's process reads while it applies `sql`."""
        counters = pathlib.Path(f"/proc/{self.duck.process.pid}/io")
        before = int(counters.read_text().split()[1])
        self.commit(sql)
        return int(counters.read_text().split()[1]) - before

    def files(self):
        """Returns the paths of the table's current data files."""
        rows = self.duck("SELECT data_file FROM ducklake_list_files('lake', 't', schema => 'shop')")
        return {path for (path,) in rows}

    def native_rows(self):
        """Returns how many rows of the table are in the hot tier or its delta."""
        tiers = "FROM maniac_tiers('shop') WHERE table_name = 't' AND tier IN ('hot', 'delta')"
        return self.duck(f"SELECT sum(rows)::BIGINT {tiers}")[0][0]

    def repaired_tables(self):
        return self.duck("SELECT repaired_tables FROM maniac_status()")[0][0]

    def assert_equal(self, table="lake.shop.t"):
        """Requires that the mirror equals SQLite, by `maniac_verify` and by a checksum."""
        results = self.duck("SELECT DISTINCT result FROM maniac_verify('shop')")
        assert results == [("equal",)], results
        digest = "SELECT count(*), max(id), CAST(sum(length(body)) AS BIGINT) FROM {}"
        assert self.duck(digest.format(table)) == self.app.execute(digest.format("t")).fetchall()


@case
def text_keys_are_not_read():
    """Only the first update reads the column of keys. Later ones read less than a twentieth."""
    shop = Shop(300_000, has_text_keys=True)
    update = "UPDATE t SET n = -n WHERE rowid % 1500 = {}"
    key_bytes = shop.bytes_read_for(update.format(0))

    for remainder in 1, 1, 2:
        assert shop.bytes_read_for(update.format(remainder)) < key_bytes / 20

    # A compaction moves rows. Only the moved ones are read again.
    for remainder in range(3, 15):
        shop.commit(update.format(remainder) + " OR rowid = 7")
    assert shop.duck(MAINTAIN)
    assert shop.bytes_read_for(update.format(3)) < key_bytes / 20
    assert shop.repaired_tables() == 0
    shop.assert_equal()


@case
def foreign_writes_are_seen_by_the_index():
    """Another client gives a row another key, or the table's name to another table."""
    shop = Shop(1000, has_text_keys=True)
    shop.commit("UPDATE t SET body = 'b' WHERE n = 1")
    [(second,), (third,)] = shop.app.execute("SELECT id FROM t WHERE n IN (2, 3) ORDER BY n")

    # The rows stay the same, but each is now at the rowid that the index has for the other.
    shop.duck(
        f"UPDATE lake.shop.t SET id = if(n = 2, '{third}', '{second}'), n = 5 - n WHERE n IN (2, 3)"
    )
    shop.commit("DELETE FROM t WHERE n = 2")
    assert shop.duck("SELECT id FROM lake.shop.t WHERE n IN (2, 3)") == [(third,)]

    shop.duck("CREATE TABLE lake.shop.reversed AS FROM lake.shop.t ORDER BY n DESC")
    shop.app.execute("CREATE TABLE unrelated(n)")
    shop.duck(f"{WAIT}; DROP TABLE lake.shop.t; ALTER TABLE lake.shop.reversed RENAME TO t")
    shop.commit("DELETE FROM t WHERE n = 3")
    assert shop.duck("SELECT count(*) FROM lake.shop.t WHERE n = 3") == [(0,)]
    assert shop.repaired_tables() == 0
    shop.assert_equal()


@case
def the_index_is_kept_only_with_a_proof():
    """The keys are read again exactly if another client may have touched the table."""
    shop = Shop(300_000, has_text_keys=True)
    shop.duck("CREATE TABLE lake.theirs(n INTEGER)")
    update = "UPDATE t SET body = body || 'b' WHERE rowid = 7"
    key_bytes = shop.bytes_read_for(update)

    def reads_keys_after(sql):
        shop.commit("INSERT INTO t VALUES (hex(randomblob(16)), 0, 'a')")
        shop.duck(sql)
        return shop.bytes_read_for(update) > key_bytes / 2

    theirs = "INSERT INTO lake.theirs VALUES (1)"
    assert not reads_keys_after(theirs)
    assert not reads_keys_after(
        f"{theirs}; CALL maniac_maintain('shop', step := 'expire', older_than := 0)"
    )
    assert reads_keys_after("CALL ducklake_merge_adjacent_files('lake', 't', schema => 'shop')")
    assert reads_keys_after("COMMENT ON TABLE lake.shop.t IS 'no row has changed'")
    # DuckLake 1.5 also deletes the changes of the snapshots that expire, and 2.0 keeps them.
    assert reads_keys_after(f"""{theirs}; CALL ducklake_expire_snapshots('lake', older_than => now());
        DELETE FROM {METADATA}.ducklake_snapshot_changes
        WHERE snapshot_id NOT IN (SELECT snapshot_id FROM {METADATA}.ducklake_snapshot)""")
    shop.assert_equal()


@case(torture="it measures a cost, and is slow")
def a_backlog_builds_no_index():
    """The first batch after an attach compares the keys, and the next one builds the index."""
    shop = Shop(300_000, has_text_keys=True)
    update = "UPDATE t SET n = -n WHERE rowid % 1500 = {}"
    shop.duck("CALL maniac_detach('shop')")
    shop.app.execute(update.format(0))
    shop.duck("CALL maniac_attach('shop.maniac', lake := 'lake')")

    key_bytes = shop.bytes_read_for(update.format(1))

    assert shop.bytes_read_for(update.format(2)) < key_bytes / 20
    assert shop.repaired_tables() == 0
    shop.assert_equal()


@case(torture="it measures a cost, and is slow")
def a_history_is_not_read():
    """Once it is indexed, closing versions reads less than a twentieth of a history."""
    shop = Shop(300_000, has_text_keys=True)
    shop.duck("CALL maniac_map('shop', 't', history_table := 'h')")
    update = "UPDATE t SET n = n + 1 WHERE rowid % 1500 = {};"
    all_bytes = shop.bytes_read_for(update.format(0))

    for sql in (
        update.format(1),
        update.format(1) + update.format(2),
        "DELETE FROM t WHERE rowid % 1500 = 3",
        f"{SERIES.format(200)} INSERT INTO t SELECT hex(randomblob(16)), i, 'b' FROM s",
    ):
        assert shop.bytes_read_for(sql) < all_bytes / 20, sql
    counts = shop.duck("SELECT count(*), count(to_version) FROM lake.shop.h")
    assert counts == [(300_000 + 5 * 200, 5 * 200)], counts


@case
def a_history_equals_a_native_one():
    """The old values come from the source only if the history really has them."""
    rng = random.Random(1)
    shop = Shop(1)
    shop.duck("CALL maniac_attach('shop.maniac', schema := 'native')")
    mappings = {
        "versions": "history_table := 'versions_h', computed := {loud: 'upper(body)'}",
        "filtered": "history_table := 'filtered_h', filter := 'n % 4 <> 0'",
        "deleted": "soft_delete_table := 'deleted_h'",
    }

    def run_everywhere(statements):
        for table in mappings:
            for sql in statements:
                shop.app.execute(sql.format(table))
        shop.duck(f"{WAIT}; CALL maniac_wait('native')")

    def edit_histories(sql):
        for table in mappings:
            for schema in "lake.shop", "native":
                shop.duck(sql.format(f"{schema}.{table}_h"))

    def random_change():
        key, n = f"k{rng.randrange(30)}", rng.randrange(8)
        return rng.choice(
            [
                f"INSERT OR IGNORE INTO {{}}(id, n, body) VALUES ('{key}', {n}, 'b{n}')",
                f"UPDATE {{}} SET n = {n} WHERE id >= '{key}' AND id < '{key}5'",
                f"DELETE FROM {{}} WHERE id = '{key}'",
            ]
        )

    run_everywhere(
        [
            "CREATE TABLE {}(id TEXT PRIMARY KEY, n INTEGER, body TEXT, extra TEXT)",
            f"{SERIES.format(20)} INSERT INTO {{}} SELECT 'k' || i, i, 'a', 'e' || i FROM s",
        ]
    )
    for table, mapping in mappings.items():
        for mirror in "shop", "native":
            shop.duck(f"CALL maniac_map('{mirror}', '{table}', {mapping})")

    for number in range(12):
        run_everywhere([random_change() for _ in range(rng.choice([1, 6]))])
        if number == 2:
            # Another client erases a value, which the source still has.
            edit_histories("UPDATE {} SET body = 'erased' WHERE id LIKE 'k1%'")
        elif number == 3:
            # Two rows get the same rowid, and only the first of them is updated afterwards.
            run_everywhere(["REPLACE INTO {}(id, n) VALUES ('y', 1), ('z', 1)"])
            for key in "yz":
                edit_histories(REINSERT_AND_UPDATE.replace("KEY", key))
            run_everywhere(["INSERT INTO {}(id, n) VALUES ('x', 1)"])
            run_everywhere(["UPDATE {} SET n = 2 WHERE id = 'y'"])
        elif number == 4:
            shop.duck(MAINTAIN)
        elif number == 6:
            # The history keeps these values, which the source no longer has.
            run_everywhere(["ALTER TABLE {} DROP COLUMN extra"])
    run_everywhere(["UPDATE {} SET n = n + 1", "INSERT OR IGNORE INTO {}(id, n) VALUES ('k7', 1)"])
    # The mirror has this key as 'k7' too.
    run_everywhere(["INSERT INTO {}(id, n) VALUES (CAST('k7' AS BLOB), 2)"])

    for table in mappings:
        rows = "SELECT COLUMNS(lambda c: c NOT IN ('valid_from', 'valid_to', 'deleted_at')) FROM {} ORDER BY ALL"
        in_lake = shop.duck(rows.format(f"lake.shop.{table}_h"))
        assert in_lake == shop.duck(rows.format(f"native.{table}_h")), table
        assert len(in_lake) > 20


@case
def an_update_opens_only_its_partition():
    """That holds for columns and transforms. Rows that statistics cannot locate are found too."""
    mappings = {
        "by_day": "partition_by := ['day']",
        "by_month": "partition_by := ['month(day)']",
        "by_text": "partition_by := ['label'], computed := {label: 'day::VARCHAR'}",
        "filtered": "partition_by := ['day'], filter := 'n <> 5'",
    }
    shop = Shop(1)
    for table in mappings:
        shop.app.execute(f"CREATE TABLE {table}(id TEXT PRIMARY KEY, day DATE, n INTEGER)")
        shop.app.execute(
            f"{SERIES.format(120)} INSERT INTO {table} "
            "SELECT hex(randomblob(16)), date('2025-01-01', (i % 12) || ' months'), i FROM s"
        )
    shop.duck(WAIT)
    for table, mapping in mappings.items():
        shop.duck(f"CALL maniac_map('shop', '{table}', {mapping})")
    # The shell warns that its own messages now go to that log too.
    with contextlib.suppress(SqlError):
        shop.duck("CALL enable_logging('FileSystem', storage := 'memory')")

    def opened_partitions(table, sql):
        shop.duck("CALL truncate_duckdb_logs()")
        shop.commit(sql)
        [(count,)] = shop.duck(
            "SELECT count(DISTINCT parse_dirpath(path)) FROM duckdb_logs_parsed('FileSystem') "
            f"WHERE op = 'OPEN' AND path LIKE '%/{table}/%=%.parquet'"
        )
        return count

    for table in mappings:
        update = f"UPDATE {table} SET n = n + 1200 WHERE n % 1200 = {{}}"
        assert opened_partitions(table, update.format(1)) == 12, table
        # The lookup also reads the row that the previous batch has written.
        assert opened_partitions(table, update.format(2)) == 2, table
        assert opened_partitions(table, update.format(2)) == 1, table

        shop.commit(f"UPDATE {table} SET day = NULL WHERE n IN (3, 5)")
        shop.commit(f"DELETE FROM {table} WHERE n IN (3, 5)")

        # Another client's update keeps the rowid, and puts the row into a file for other rowids.
        shop.duck(f"UPDATE lake.shop.{table} SET n = 7 WHERE n = 7")
        shop.commit(update.format(8))
        shop.commit(f"DELETE FROM {table} WHERE n = 7")
    assert shop.repaired_tables() == 0
    shop.assert_equal()


def large_transactions(has_text_keys, options=""):
    """Each transaction has about nine pieces, and is one snapshot."""
    shop = Shop(50_000, has_text_keys, options)
    sync = FLUSH if options else WAIT
    shop.duck(
        "CALL maniac_view('shop', 'sizes', 'SELECT length(body), count(*) FROM t GROUP BY 1')"
    )
    shop.duck(sync)
    first_files = shop.files()
    feed = FeedCheck(shop.duck, "t", "id", "body[:2]")
    key = "hex(randomblob(16))" if has_text_keys else "NULL"

    for sql in (
        f"{SERIES.format(3600)} INSERT INTO t SELECT {key}, -i, printf('%.10000c', 'b') FROM s",
        "UPDATE t SET body = printf('%.10001c', 'c') WHERE n < 100",
        "DELETE FROM t WHERE n < 200",
    ):
        shop.commit(sql)
        shop.assert_equal("shop.t" if options else "lake.shop.t")
        sizes = shop.app.execute("SELECT length(body), count(*) FROM t GROUP BY 1").fetchall()
        assert shop.duck(f"FROM {'' if options else 'lake.'}shop.sizes ORDER BY 1") == sizes
        shop.duck(sync)
        feed.catch_up(shop.duck)
        assert first_files <= shop.files()
    assert shop.repaired_tables() == 0


@case
def smoke_a_large_transaction_is_applied_in_pieces():
    large_transactions(has_text_keys=False)


@case
def large_transactions_with_text_keys():
    large_transactions(has_text_keys=True)


@case(torture="it repeats another case")
def large_transactions_with_tiers():
    large_transactions(has_text_keys=True, options=TIERS)


@case
def pieces_of_a_backlog():
    """A batch with several large transactions writes only their net changes."""
    shop = Shop(100_000, has_text_keys=True)
    first_files = shop.files()
    feed = FeedCheck(shop.duck, "t", "id", "n")
    insert = f"{SERIES.format(3600)} INSERT INTO t SELECT '{{}}' || i, -i, printf('%.10000c', 'b') FROM s"
    between = [
        "UPDATE t SET n = 0 WHERE n = 7; DELETE FROM t WHERE n < -10",
        "CREATE TABLE other(a); DELETE FROM t WHERE n < -10",
        "UPDATE t SET body = 'everything'",
    ]

    for step, sql in enumerate(between):
        assert first_files <= shop.files()
        shop.duck("CALL maniac_pause('shop')")
        shop.app.executescript(f"{insert.format(f'x{step}-')}; {sql}; DELETE FROM t WHERE n = -1")
        shop.duck(f"CALL maniac_resume('shop'); {WAIT}")
        shop.assert_equal()
        feed.catch_up(shop.duck)
        if step == 0:
            assert shop.duck("SELECT max(rowid) FROM lake.shop.t") == [(100_009,)]
    assert shop.repaired_tables() == 0


@case
def a_late_piece_needs_a_reload():
    """A transaction's last piece has a value that does not fit, and the table still ends right."""
    shop = Shop(100, has_text_keys=True)
    feed = FeedCheck(shop.duck, "t", "id", "n")
    rows = f"{SERIES.format(3600)} INSERT INTO t SELECT {{}}, printf('%.10000c', 'b') FROM s"

    for key_and_n in "'a' || i, iif(i = 3600, 0.5, i)", "iif(i = 3600, NULL, 'b' || i), i":
        shop.commit(f"BEGIN; DELETE FROM t WHERE rowid % 9 = 0; {rows.format(key_and_n)}; COMMIT")
        shop.assert_equal()
        feed.catch_up(shop.duck)
    assert shop.repaired_tables() == 0


def tiers_reload_from_the_lake(has_text_keys):
    """Requires that a large change or a reload leaves almost no rows in the hot tier."""
    shop = Shop(30_000, has_text_keys, TIERS + ", flush_rows := 20000")
    for sql in (
        "UPDATE t SET body = 'b'",
        "UPDATE t SET n = '' WHERE rowid = 2",
        "UPDATE t SET n = 0.5 WHERE rowid = 1",
    ):
        shop.commit(sql)
        # A changed row with a text key is in the hot table, and has a mark in the delta.
        assert shop.native_rows() <= 2, sql
        shop.assert_equal("shop.t")
    assert shop.duck("SELECT count(*) FROM shop._maniac_rejects") == [(1,)]

    # A change of another table's columns ends the hot tier's batch, while the lake goes on.
    shop.commit("CREATE TABLE other(a)")
    shop.duck("CALL maniac_pause('shop')")
    shop.app.executescript(
        """BEGIN; INSERT INTO other VALUES (1); UPDATE t SET body = 'cc'; COMMIT;
        BEGIN; ALTER TABLE other ADD b; DELETE FROM t WHERE rowid = 5; COMMIT;
        UPDATE t SET body = 'ddd' WHERE rowid = 6"""
    )
    shop.duck(f"CALL maniac_resume('shop'); {WAIT}")
    assert shop.native_rows() <= 6
    shop.assert_equal("shop.t")
    assert shop.duck("SELECT errors, repaired_tables FROM maniac_status()") == [(0, 0)]


@case
def tiers_reload_integer_keys_from_the_lake():
    tiers_reload_from_the_lake(has_text_keys=False)


@case(torture="it repeats another case")
def tiers_reload_text_keys_from_the_lake():
    tiers_reload_from_the_lake(has_text_keys=True)


@case
def statistics_do_not_age():
    """Repeated updates inflate neither the estimated size nor the catalog's statistics."""
    shop = Shop(1000, options=TIERS)
    estimate = "SELECT estimated_size FROM duckdb_tables() WHERE database_name = 'lake' AND table_name = 't'"
    count_stats = f"SELECT count(*) FROM {METADATA}.ducklake_file_column_stats"
    stats = []

    for turn in range(6):
        shop.commit(f"UPDATE t SET n = n + 1 WHERE id % 2 = {turn % 2}")
        shop.duck(f"{FLUSH}; {estimate}; {MAINTAIN}")
        [(rows,)] = shop.duck(estimate)
        assert 1000 <= rows <= 1600, rows
        stats += shop.duck(count_stats)
    assert max(stats[2:]) <= max(stats[:2]), stats


@case
def small_files_are_compacted_between_batches():
    """The number of files stays bounded, although scheduled maintenance is not due."""
    shop = Shop(2000, maintenance_interval="'1 hour'")
    for turn in range(30):
        shop.commit(f"UPDATE t SET n = n + 1 WHERE (id * {turn + 3} + {turn}) % 23 = 0")
        assert len(shop.files()) <= 16, turn
    shop.assert_equal()


run_case(globals())
