"""Each rule is a way in which readers misread the obvious Iceberg metadata for a DuckLake 1.5.5.

A rule's docstring names the reader and version that shows the fault. All readers run all rules.
"""

import pathlib
import sys
import urllib.request

from iceberg_readers import (
    DUCKLAKE,
    PyIceberg,
    Sail,
    Spark,
    SparkOnDirectories,
    Trino,
    assert_rows,
    assert_snapshots,
    copies,
    entries,
    numbers,
    open_store,
    refused,
    rows,
    start_duckdb,
)

# isort: split
# iceberg_readers has put this package on the path.
import pyarrow.parquet

from cases import case, run_case

RULES = []
readers = []


def needs_java():
    """Returns true if the readers are Trino or Spark."""
    return any(isinstance(reader, (Trino, Spark)) for reader in readers)


def rule(function):
    """Registers a case, which the end of this file runs."""
    RULES.append(function)


class Mirror:
    """A store with a mirror of the same name. Each has a lake, because a small lake is faster."""

    def __init__(self, name, setup, options="iceberg := true"):
        self.name = name
        self.db = open_store(name)
        self.db.execute(setup)
        # Sail 0.7.2 does not find a table whose directory has a space.
        files = f"{name} files" if needs_java() else f"{name}_files"
        run(f"ATTACH 'ducklake:{name}.ducklake' AS lake_{name} (DATA_PATH '{files}')")
        self.attach(options)

    def attach(self, options):
        run(
            f"CALL maniac_attach('{self.name}.maniac', lake := 'lake_{self.name}', maintenance_interval := 0, {options})"
        )

    def check(self, table="t", *filters, expected=None):
        """Publishes, compares each reader's rows with SQLite's, and returns PyIceberg's table."""
        run(f"CALL maniac_iceberg('{self.name}')")
        for where in ("true", *filters):
            query = f"SELECT * FROM ({expected or f'SELECT * FROM [{table}]'}) WHERE {where.replace('DATE ', '')}"
            wanted = rows(self.db, query)
            assert wanted or where == "true", f"no row has {where}"
            for reader in readers:
                assert_rows(
                    reader.read(self.name, table, where),
                    wanted,
                    f"{reader.name}, {self.name}.{table}, {where}",
                )
        return pyiceberg.table(self.name, table)


def table_of(count):
    """Returns statements that create the table `t` with `count` rows."""
    return f"CREATE TABLE t(id INTEGER PRIMARY KEY, x REAL); INSERT INTO t SELECT i, i / 7.0 FROM {numbers(count)};"


def sparks():
    """Returns the readers that are Spark, of which this run may have none."""
    return [reader for reader in readers if isinstance(reader, Spark)]


def parquet(file):
    """Opens the Parquet file of a manifest's entry."""
    return pyarrow.parquet.ParquetFile(file.file_path.removeprefix("file://"))


@rule
def delete_files_have_icebergs_field_ids():
    """Trino 434 fails with `position is null` on DuckLake's delete files. DuckLake deletes foreign
    files that are named *.parquet."""
    mirror = Mirror("deletes", table_of(1000))
    mirror.db.execute("DELETE FROM t WHERE id % 3 = 0; UPDATE t SET x = -1 WHERE id < 10")
    run(
        "CALL maniac_iceberg('deletes'); CALL ducklake_delete_orphaned_files('lake_deletes', cleanup_all => true)"
    )

    table = mirror.check("t", "id < 20")
    [deletes] = entries(table)[1]
    assert [field.metadata[b"PARQUET:field_id"] for field in parquet(deletes).schema_arrow] == [
        b"2147483546",
        b"2147483545",
    ]
    assert copies(table) == []


@rule
def paths_match_to_the_letter():
    """Trino 434, Sail 0.7.2 and Daft 0.7.26 return deleted rows if the delete file says /x and the
    manifest file:///x. Sail does not find a bare path that contains %20."""
    mirror = Mirror(
        "paths",
        f"CREATE TABLE t(id INTEGER PRIMARY KEY, k TEXT); INSERT INTO t SELECT i, 'a b#?' || (i % 2) FROM {numbers(900)}",
    )
    run("CALL maniac_map('paths', 't', partition_by := ['k'])")
    mirror.db.execute("DELETE FROM t WHERE id % 3 = 0")

    data, deletes = entries(mirror.check())
    named = {path for file in deletes for path in parquet(file).read()["file_path"].to_pylist()}
    assert named == {file.file_path for file in data}
    assert len(named) == 2
    assert all(path.startswith("file:///") and "%20" in path for path in named), named


@rule
def parquet_has_version_1():
    """Trino 434 refuses BYTE_STREAM_SPLIT, and Sail 0.7.2 cannot skip rows in DELTA_BINARY_PACKED.
    A copy must keep the positions of rows, whatever the settings and the names of columns."""
    mirror = Mirror(
        "old",
        table_of(130_000)
        + "ALTER TABLE t ADD file_row_number INT; UPDATE t SET file_row_number = -id",
        "iceberg := false",
    )
    run("CALL maniac_detach('old'); SET preserve_insertion_order = false")
    mirror.db.execute("DELETE FROM t WHERE id % 100 = 0 AND id > 100000")

    mirror.attach("iceberg := true")
    mirror.db.execute(f"INSERT INTO t(x) SELECT i / 3.0 FROM {numbers(1000)}")
    run("CALL maniac_iceberg('old'); RESET preserve_insertion_order")

    table = pyiceberg.table("old", "t")
    where = "id > 122000"
    for reader in readers:
        assert_rows(
            reader.read("old", "t", where),
            rows(mirror.db, f"SELECT * FROM t WHERE {where}"),
            reader.name,
        )
    data, deletes = entries(table)
    assert deletes, data
    assert 0 < len(copies(table)) < len(data), data
    for file in data:
        encodings = {*parquet(file).metadata.row_group(0).column(0).encodings}
        assert not {"BYTE_STREAM_SPLIT", "DELTA_BINARY_PACKED"} & encodings

    # After a resync, the lake's own files suit all readers.
    run("CALL maniac_resync('old')")
    assert copies(pyiceberg.table("old", "t")) == []


@rule
def old_rows_have_the_default_of_a_new_column():
    """Trino 434 refuses format version 3, and reads NULL despite `initial-default` in version 2."""
    mirror = Mirror("defaults", table_of(500))
    mirror.db.execute("DELETE FROM t WHERE id % 7 = 0")
    mirror.db.execute("ALTER TABLE t ADD plain TEXT")
    assert copies(mirror.check("t", "plain IS NULL")) == []

    defaults = [
        "TEXT DEFAULT 'it''s'",
        "TEXT DEFAULT ''",
        "TEXT DEFAULT 'NULL'",
        "REAL DEFAULT 0.41000000000000003",
        "BLOB DEFAULT x'005c78'",
        "BOOLEAN DEFAULT 1",
        "DATE DEFAULT '2026-01-31'",
        "DECIMAL(5,2) DEFAULT -1.5",
    ]
    mirror.db.execute(
        "".join(f"ALTER TABLE t ADD d{n} {default};" for n, default in enumerate(defaults))
    )
    mirror.db.execute("INSERT INTO t(id, d0) VALUES (501, NULL)")

    table = mirror.check("t", "d0 IS NULL", "d1 = ''")
    assert table.format_version == 2
    assert len(table.snapshots()) == 3
    assert_snapshots(table, "t", "defaults")


@rule
def columns_keep_their_identity():
    """Trino 434 loses rows if a filter's column has the name of another column of the file. A
    column that gets another type is a new column of the same table."""
    mirror = Mirror(
        "columns",
        f"CREATE TABLE t(id INTEGER PRIMARY KEY, a INT, b INT, c INT); INSERT INTO t SELECT i, i, -i, 7 FROM {numbers(300)}",
        "iceberg := true, on_mismatch := 'widen'",
    )

    mirror.db.execute("ALTER TABLE t RENAME a TO z")
    assert copies(mirror.check("t", "z > 290")) == []

    mirror.db.execute("ALTER TABLE t RENAME b TO a; ALTER TABLE t RENAME z TO b")
    mirror.check("t", "a < -290")

    mirror.db.execute("ALTER TABLE t DROP b; ALTER TABLE t DROP c; ALTER TABLE t ADD c TEXT")
    before = mirror.check("t", "c IS NULL")
    assert_snapshots(before, "t", "columns")

    mirror.db.execute("UPDATE t SET a = 'text' WHERE id = 1")
    after = mirror.check(expected="SELECT id, CAST(a AS TEXT), c FROM t")
    assert after.metadata.table_uuid == before.metadata.table_uuid
    assert_snapshots(after, "t", "columns")


@rule
def a_stopped_table_is_not_served():
    mirror = Mirror("stops", "CREATE TABLE t(id INTEGER PRIMARY KEY, n INT)")
    mirror.db.execute("INSERT INTO t VALUES (1, 9), (2, 100); CREATE TABLE other(n INT)")
    mirror.check()

    mirror.db.execute("INSERT INTO t VALUES (3, 'n/a')")
    refused(run, "CALL maniac_wait('stops')", "cannot take the row")
    run("CALL maniac_maintain('stops')")
    assert pyiceberg.catalog.list_tables("stops") == [("stops", "other")]

    mirror.db.execute("UPDATE t SET n = 3 WHERE id = 3")
    mirror.check()


@rule
def partitions_are_pruned_by_bounds():
    """DuckLake 1.5.5 counts months from 1 to 12, so Trino 434 and Sail 0.7.2 find no rows if that is
    taken for Iceberg's `month`. Its buckets of DECIMAL and UUID are not Iceberg's either."""
    mirror = Mirror(
        "parts",
        f"""CREATE TABLE t(id INTEGER PRIMARY KEY, day DATE, price DECIMAL(9,2), u UUID);
        INSERT INTO t SELECT i, date('2026-01-01', (i % 90) || ' days'), i % 50, printf('%08x-0000-4000-8000-000000000000', i * 4000000)
        FROM {numbers(900)}""",
    )
    run(
        "CALL maniac_map('parts', 't', partition_by := ['month(day)', 'bucket(2, price)', 'bucket(2, u)'])"
    )

    table = mirror.check("t", "day = DATE '2026-02-03'", "price = 7.00")
    assert table.spec().is_unpartitioned()
    assert len(copies(table)) == 12
    assert len(table.scan(row_filter="true").plan_files()) == 12
    assert len(table.scan(row_filter="day = '2026-02-03'").plan_files()) == 4


@rule
def names_ignore_case_and_escapes():
    """Trino 434 asks for names in lower case, and Sail 0.7.2 sends `_` as %5F."""
    names = ["Mixed", "with_underscore", "two words", "ünï%20+", "_iceberg"]
    mirror = Mirror(
        "My_Shop",
        "".join(
            f"CREATE TABLE [{name}](id INTEGER PRIMARY KEY, [A b] TEXT); INSERT INTO [{name}] VALUES (1, '{name}');"
            for name in names
        ),
    )

    for name in names:
        mirror.check(name)
    assert sorted(name for _, name in pyiceberg.catalog.list_tables("my_shop")) == sorted(names)


@rule
def the_catalog_is_read_only():
    """In Trino 434, DROP TABLE on a table from `register_table` deletes the lake's data files."""
    mirror = Mirror("guarded", table_of(300))

    for method, path in ("DELETE", "/t?purgeRequested=true"), ("POST", "/t"), ("POST", ""):
        request = urllib.request.Request(f"{url}/v1/namespaces/guarded/tables{path}", method=method)
        refused(urllib.request.urlopen, request, "405")
    for reader in readers:
        if isinstance(reader, Trino):
            refused(reader.cluster.query, "DROP TABLE ice.guarded.t")

    assert mirror.check().properties["gc.enabled"] == "false"
    assert not pyiceberg.catalog.table_exists("guarded.missing")
    assert not pyiceberg.catalog.namespace_exists("missing")


@rule
def all_types_and_their_bounds():
    """Bounds that are too narrow lose rows, so each column is searched for its extremes."""
    columns = {
        "i INTEGER": ["-9223372036854775807", "9223372036854775807"],
        "r REAL": ["-0.25", "1234567.5"],
        "s TEXT": ["'" + "a" * 70 + "'", "'" + "日" * 70 + "'"],
        "d4 DECIMAL(4,1)": ["-12.9", "12.8"],
        "d18 DECIMAL(18,2)": ["-1.29", "123456789012.25"],
        "d38 DECIMAL(38,2)": ["-123456789012.25", "1.28"],
        "day DATE": ["DATE '1969-12-31'", "DATE '2026-02-28'"],
        "ok BOOLEAN": ["false", "true"],
    }
    others = {
        "b BLOB": ["x''", "x'ff00'"],
        "ts DATETIME": ["'1969-12-31 23:59:59.000001'", "'2026-01-31 10:15:00'"],
    }
    mirror = Mirror(
        "types", f"CREATE TABLE t(id INTEGER PRIMARY KEY, {', '.join(columns | others)})"
    )
    mirror.check()
    for end in 0, 1:
        mirror.db.execute(
            f"INSERT INTO t VALUES ({end}, {', '.join(ends[end] for ends in (columns | others).values()).replace('DATE ', '')})"
        )
    mirror.db.execute("INSERT INTO t(id) VALUES (2)")

    # Sail 0.7.2 converts some decimal literals to DOUBLE inexactly, so r is not searched by equality.
    filters = [
        f"{column.split()[0]} = {end}"
        for column, ends in columns.items()
        for end in ends
        if column != "r REAL"
    ]
    filters += ["r < -0.24", "r > 1234567.4"]
    table = mirror.check("t", *filters, "i IS NULL")
    assert copies(table) == []
    assert all(
        len(table.scan(row_filter=f"ts = {end.replace(' ', 'T')}").to_arrow()) == 1
        for end in others["ts DATETIME"]
    )
    for reader in sparks():
        for end in 0, 1:
            for where in (
                f"ts = TIMESTAMP {others['ts DATETIME'][end]}",
                f"b = {others['b BLOB'][end]}",
            ):
                assert [row[0] for row in reader.read("types", "t", where)] == [end], where

    # The bounds are also tight, so a search beyond them reads no file.
    beyond = [
        "r > 1234567.5",
        "s < 'a'",
        "d4 < -12.9",
        "d38 > 1.28",
        "day > '2026-02-28'",
        "ts > '2026-01-31T10:15:00'",
    ]
    assert [where for where in beyond if table.scan(row_filter=where).plan_files()] == []


@rule
def uuids_times_and_json_are_strings():
    """Spark 3.5.7 refuses a table with a `time`, and a filter on Parquet's JSON. Iceberg 1.10.2 skips
    a row group that has UUIDs on both sides of 80000000-..."""
    mirror = Mirror(
        "texts",
        f"""CREATE TABLE t(id INTEGER PRIMARY KEY, u UUID, tm TIME, j JSON, s TEXT);
        INSERT INTO t SELECT i, printf('%02x000000-0000-4000-8000-000000000000', i), time(i * 300, 'unixepoch'), json_array(i),
            char(65400 + i) FROM {numbers(255)} WHERE i NOT IN (134, 135)""",
    )
    mirror.db.execute(
        "DELETE FROM t WHERE id % 7 = 0; UPDATE t SET tm = '23:59:59.999999', u = NULL WHERE id = 1"
    )
    mirror.db.execute("ALTER TABLE t ADD opens TIME DEFAULT '08:30:00'")

    filters = [f"u = '{first}000000-0000-4000-8000-000000000000'" for first in ("20", "c0")]
    filters += [
        "u > '7f'",
        "u IS NULL",
        "tm = '00:10:00'",
        "tm > '23:59:59'",
        "j = '[9]'",
        f"s = '{chr(65402)}'",
        f"s = '{chr(65655)}'",
    ]
    mirror.check("t", *filters)

    # If a mapping makes these columns texts, no file needs a copy.
    run(
        "CALL maniac_map('texts', 't', computed := {u: 'u::VARCHAR', tm: 'tm::VARCHAR', j: 'j::VARCHAR', opens: 'opens::VARCHAR'})"
    )
    assert copies(mirror.check()) == []


@rule
def metadata_tables_and_directories():
    """Spark 3.5.7 needs NoSuchTableException before it tries a metadata table. In a directory, it
    reads the highest number that follows the hint."""
    mirror = Mirror("meta", table_of(300))
    mirror.db.execute("DELETE FROM t WHERE id % 3 = 0")
    table = mirror.check()

    counts = {
        "snapshots": 2,
        "history": 2,
        "refs": 1,
        "files": 2,
        "data_files": 1,
        "delete_files": 1,
        "manifests": 2,
        "entries": 2,
        "partitions": 1,
        "all_files": 2,
        "all_manifests": 3,
        "metadata_log_entries": 1,
        "position_deletes": 100,
    }
    for reader in sparks():
        actual = {name: len(reader.load("meta", "t", name).collect()) for name in counts}
        assert actual == counts, actual

    # The directory is no table while publishing is off, and is current once it is on again.
    run("CALL maniac_detach('meta')")
    mirror.attach("iceberg := false")
    for reader in sparks():
        refused(reader.session.read.format("iceberg").load, table.location(), "NOT_FOUND")
    run("CALL maniac_detach('meta')")
    mirror.db.execute("DELETE FROM t WHERE id > 9")
    mirror.attach("iceberg := true")
    mirror.check()


@rule
def other_types_are_converted_or_refused():
    """Trino 434 reads UINTEGER from 2^31 as negative, and refuses UBIGINT."""
    mirror = Mirror("casts", table_of(300) + "CREATE TABLE other(id INTEGER PRIMARY KEY)")

    # Unsigned, narrow and nested types are converted.
    computed = "a: '(id + 4000000000)::UINTEGER', b: '(id * 1000)::UBIGINT', c: '(id % 100)::TINYINT', d: 'id::FLOAT'"
    run(f"CALL maniac_map('casts', 't', computed := {{{computed}}})")
    mirror.db.execute("DELETE FROM t WHERE id % 2")
    mirror.check(
        "t",
        "a > 4000000290",
        "b = 2000",
        "c = 4",
        "d = 6",
        expected="SELECT *, id + 4000000000 AS a, id * 1000 AS b, id % 100 AS c, id AS d FROM t",
    )

    computed = "c: '(id % 100)::TINYINT', z: 'to_timestamp(id)', ms: 'epoch_ms(id)::TIMESTAMP_MS', n: '{j: to_json(id)}'"
    run(f"CALL maniac_map('casts', 't', computed := {{{computed}}}); CALL maniac_iceberg('casts')")
    for reader in sparks():
        for where in (
            "c = 2 AND id < 9",
            "z = timestamp_seconds(2)",
            "ms = TIMESTAMP '1970-01-01 00:00:00.002'",
            "n.j = '2'",
        ):
            assert [row[0] for row in reader.read("casts", "t", where)] == [2], where

    run(
        "CALL maniac_map('casts', 't', columns := ['id'], keep_snapshots := true, computed := {l: '[id::UINTEGER]', s: '{a: id}', m: 'MAP {''k'': id}'})"
    )
    run("CALL maniac_iceberg('casts')")
    assert pyiceberg.read("casts", "t", "id = 2") == [(2, [2], {"a": 2}, [("k", 2)])]
    assert all(reader.read("casts", "t", "id = 2")[0][1] == [2] for reader in readers)

    # A table with nanoseconds is refused, while the other tables are still published.
    run(
        "CALL maniac_map('casts', 't', columns := ['id'], computed := {nanos: 'make_timestamp_ns(id)'})"
    )
    mirror.db.execute("INSERT INTO other VALUES (1)")
    refused(run, "CALL maniac_iceberg('casts')", "table t: column nanos has the type TIMESTAMP_NS")
    [(state, error)] = run("SELECT state, last_error FROM maniac_status(mirror := 'casts')")
    assert state == "Error", error
    assert "TIMESTAMP_NS" in error, error
    assert pyiceberg.read("casts", "other") == [(1,)]

    run("CALL maniac_map('casts', 't', columns := ['*', 'x'])")
    mirror.check()
    assert run("SELECT state FROM maniac_status(mirror := 'casts')") == [("Streaming",)]


def check_rules(*chosen_readers):
    readers.extend(chosen_readers)
    for function in RULES:
        print(function.__name__, file=sys.stderr)
        function()


@case(python="venv")
def pyiceberg_and_sail_read_what_sqlite_has():
    check_rules(pyiceberg, Sail(url))


@case(python="venv", torture="it needs a Trino cluster")
def trino_reads_what_sqlite_has():
    from trino_cluster import TrinoCluster

    with TrinoCluster(pathlib.Path("trino"), url, workers=1) as cluster:
        check_rules(Trino(cluster))


@case(python="venv", torture="it needs Spark")
def spark_reads_what_sqlite_has():
    spark = Spark(url)
    check_rules(spark, SparkOnDirectories(spark, pyiceberg))


run, url = start_duckdb(DUCKLAKE)
pyiceberg = PyIceberg(url)
run_case(globals())
