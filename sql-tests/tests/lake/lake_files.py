"""A lake's files have the size and the layout that the user has asked for."""

import os
import tarfile
import tempfile

from cases import case, run_case
from lake_catalog import TOOLS, DuckDB, open_store
from repairs import assert_repaired

SERIES = "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {})"
ATTACH = "CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0, on_mismatch := 'widen'{})"
WAIT = "CALL maniac_wait('shop')"
MAINTAIN = "CALL maniac_maintain('shop')"
METADATA = "__ducklake_metadata_lake"
MEGABYTE = 1_000_000
HOME = os.getcwd()


def create_shop(rows):
    """Returns a store in a new directory. A row of its table takes about 64 bytes in a file."""
    os.chdir(tempfile.mkdtemp(dir=HOME))
    app = open_store()
    app.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, region INTEGER, body BLOB)")
    app.execute(f"{SERIES.format(rows)} INSERT INTO t SELECT i, i % 2, randomblob(60) FROM s")
    return app


def files(duck, table="t", schema="shop"):
    """Returns the size of each data file in megabytes, by its path."""
    listed = f"ducklake_list_files('lake', '{table}', schema => '{schema}')"
    rows = duck(f"SELECT data_file, data_file_size_bytes::BIGINT FROM {listed}")
    return {path: size / MEGABYTE for path, size in rows}


def sort_keys(duck, table="t", schema="shop"):
    """Returns the columns by which the lake sorts the new files of a table."""
    keys = duck(f"""SELECT expression FROM {METADATA}.ducklake_sort_expression
        JOIN (FROM {METADATA}.ducklake_sort_info WHERE end_snapshot IS NULL) USING (sort_id, table_id)
        JOIN {METADATA}.ducklake_table AS t USING (table_id) JOIN {METADATA}.ducklake_schema USING (schema_id)
        WHERE t.end_snapshot IS NULL AND table_name = '{table}' AND schema_name = '{schema}'""")
    return [key for (key,) in keys]


@case
def default_size():
    """An initial load ends each file with the first row group beyond 48 MB."""
    create_shop(1_800_000)
    duck = DuckDB("lake.ducklake")
    duck(ATTACH.format(""))
    [*_, second, largest] = sorted(files(duck).values())
    assert 48 <= second <= largest <= 66, files(duck)


@case(torture="it measures a cost, and is slow")
def sizes_of_the_user():
    """Each way to set a size overrides the default, before the attach and afterwards."""
    of_lake = "CALL lake.set_option('target_file_size', '1MB')"
    of_schema = "CALL lake.set_option('target_file_size', '1MB', schema => 'shop')"
    of_table = (
        "CALL lake.set_option('target_file_size', '1MB', schema => 'shop', table_name => 't')"
    )
    setting = "SET GLOBAL ducklake_target_file_size = '1MB'"
    nothing = "SELECT 1"

    for before, afterwards in [
        (of_lake, nothing),
        (nothing, of_lake),
        (nothing, of_schema),
        (nothing, of_table),
        (nothing, setting),
    ]:
        create_shop(400_000)
        duck = DuckDB("lake.ducklake")
        # With one thread, each row group of about 8 MB ends a file.
        duck(f"SET threads = 1; {before}; {ATTACH.format('')}; {afterwards}")
        duck(f"CALL maniac_resync('shop'); CALL maniac_detach('shop'); {ATTACH.format('')}")
        assert len(files(duck)) == 4, (before, afterwards, files(duck))
        duck("CALL maniac_resync('shop')")
        assert len(files(duck)) == 4, (before, afterwards, files(duck))
        duck.kill()


@case
def small_size_ends_the_merges():
    """Files that have the user's size are not merged, because that would only reproduce them."""
    create_shop(1000)
    duck = DuckDB("lake.ducklake")
    duck(f"CALL lake.set_option('target_file_size', '50KB'); {ATTACH.format('')}")
    app = open_store()
    for _ in range(8):
        app.execute("INSERT INTO t(region, body) SELECT 0, randomblob(60) FROM t LIMIT 1000")
        duck(WAIT)
    assert duck(MAINTAIN) == []


@case(duckdb="1.5.5")
def large_file_of_a_partition():
    """A large file stays until it has many deleted rows, and its rewrite then has the right size."""
    app = create_shop(100_000)
    app.execute("ALTER TABLE t ADD rowid INTEGER DEFAULT 7")
    duck = DuckDB("lake.ducklake")
    duck(f"CALL lake.set_option('target_file_size', '1MB'); {ATTACH.format('')}")
    duck("CALL maniac_map('shop', 't', partition_by := ['region'])")
    assert duck(MAINTAIN) == []

    for remainder in range(10):
        app.execute(f"DELETE FROM t WHERE id % 30 = {remainder}")
        duck(WAIT)
    assert duck(MAINTAIN) == [("rewrite", "t", 1, "files")] * 2
    assert all(0.6 < size < 1.05 for size in files(duck).values()), files(duck)
    assert duck(MAINTAIN) == []
    assert duck("SELECT DISTINCT result FROM maniac_verify('shop')") == [("equal",)]


@case
def smoke_a_later_mapping_has_its_layout():
    """A layout survives a load that starts again for a wider type, and a replaced column."""
    app = create_shop(20)
    duck = DuckDB("lake.ducklake")
    duck(f"CALL lake.set_option('sort_on_insert', false); {ATTACH.format('')}")

    def assert_layout(is_expected):
        app.execute("INSERT INTO t(region) VALUES (7), (7), (8)")
        duck(WAIT)
        newest = duck("""SELECT contains(filename, 'region=7'), id FROM lake.shop.t
            WHERE region::VARCHAR = '7' QUALIFY rank() OVER (ORDER BY snapshot_id DESC) = 1
            ORDER BY file_row_number""")
        assert [row[0] for row in newest[:2]] == [is_expected] * 2, newest
        assert (newest[0][1] > newest[1][1]) == is_expected, newest

    mapping = (
        "CALL maniac_map('shop', 't', partition_by := ['region'], sort_by := ['id DESC', 'region'])"
    )
    duck("CALL maniac_pause('shop')")
    app.execute("UPDATE t SET region = 'north' WHERE id = 1")
    duck(f"CALL maniac_resume('shop'); {WAIT}; {mapping}")
    assert_layout(True)
    for statement in (
        "UPDATE t SET region = 1 WHERE id = 1",
        "UPDATE t SET region = 'x' WHERE id = 1",
    ):
        app.execute(statement)
        assert_layout(True)
        duck("CALL maniac_resync('shop')")
        assert_layout(True)

    duck("CALL maniac_map('shop', 't')")
    assert sort_keys(duck) == []
    assert_layout(False)


@case
def a_lake_that_an_earlier_release_has_maintained_continues():
    """Both kinds of mirror continue a lake that `fixtures/write_maintained_lake.sh` has written."""
    with tarfile.open(TOOLS.parent.parent / "sql-tests/fixtures/maintained_lake.tar.gz") as archive:
        archive.extractall()
    app = open_store()
    duck = DuckDB("lake.ducklake")
    tables = [
        (table, schema) for schema in ("shop", "tiered") for table in ("configured", "mapped")
    ]
    [(old_snapshot,)] = duck("SELECT id::BIGINT FROM lake.current_snapshot()")
    names = [f"lake.{schema}.{table}" for table, schema in tables]
    old_rows = {name: duck(f"FROM {name} ORDER BY id") for name in names}
    old_files = [files(duck, "mapped", schema) for schema in ("shop", "tiered")]

    def assert_equal():
        rows = app.execute("SELECT * FROM mapped ORDER BY id").fetchall()
        for name in names:
            assert duck(f"FROM {name} ORDER BY id") == rows, name

    # That release has deleted wrong rows of `configured`, and has lost the order of `mapped`. The
    # attach repairs both, rewrites no other file, and replaces the former size.
    duck("ATTACH 'hot.duckdb'")
    duck(ATTACH.format(""))
    duck(ATTACH.format(", schema := 'tiered', tiered := true, database := 'hot'"))
    assert_repaired(*names)
    assert_equal()
    assert [files(duck, "mapped", schema) for schema in ("shop", "tiered")] == old_files
    assert [sort_keys(duck, *table) for table in tables] == [["amount"]] * 4
    sizes = duck("SELECT value FROM lake.options() WHERE option_name = 'target_file_size'")
    assert sizes == [("48000000",)] * 2

    for turn in range(10):
        for table in "configured", "mapped":
            app.execute(f"DELETE FROM {table} WHERE rowid % 37 = {turn}")
            app.execute(f"UPDATE {table} SET amount = -amount WHERE rowid % 23 = {turn}")
        duck(f"{WAIT}; CALL maniac_flush('tiered')")
        for schema in "shop", "tiered":
            for step in "rewrite", "merge":
                duck(f"CALL maniac_maintain('{schema}', step := '{step}')")

    assert_equal()
    for name, rows in old_rows.items():
        assert duck(f"FROM {name} AT (VERSION => {old_snapshot}) ORDER BY id") == rows, name

    # The mirrors have compacted, but not with DuckLake's functions.
    compactions = duck(f"""SELECT DISTINCT regexp_matches(changes_made, 'merge_adjacent|rewrite_delete')
        FROM {METADATA}.ducklake_snapshot_changes
        WHERE snapshot_id > {old_snapshot} AND contains(commit_message, 'compacted')""")
    assert compactions == [(False,)]


run_case(globals())
