"""After `maniac_erase`, no file of a lake or of its Iceberg tables has a deleted or concealed value."""

import os
import pathlib
import subprocess
import zlib

from cases import case, run_case
from hosts import TOOLS
from lake_catalog import DuckDB, Postgres, open_store, refused

# The mark is the column's greatest value, and so is also among the statistics of its file.
MARK = "zz-erased"
SQLITE = "sqlite:lake.sqlite"


def start(options="", catalog=SQLITE):
    """Returns a store whose user 7 has the mark, and a DuckDB that mirrors it."""
    db = open_store()
    db.executescript(f"""CREATE TABLE users(id INTEGER PRIMARY KEY, email TEXT, city TEXT);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000)
        INSERT INTO users SELECT i, iif(i = 7, '{MARK}', 'user' || i), 'rome' FROM n""")
    run = DuckDB(catalog, database="olap.duckdb")
    run(f"CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0{options})")
    return db, run


def inflated(data):
    """Returns the bytes, followed by each DEFLATE stream in them, such as the blocks of Avro."""
    streams = [data]
    for start in range(len(data)):
        try:
            streams.append(zlib.decompressobj(-15).decompress(data[start:]))
        except zlib.error:
            continue
    return b"".join(streams)


def marked(run):
    """Returns the files, and the tables of the catalog, whose decoded contents have the mark."""
    places = []
    for path in filter(pathlib.Path.is_file, pathlib.Path("files").rglob("*")):
        if path.suffix == ".parquet":
            contents = str(run(f"FROM '{path}'")).encode()
        else:
            contents = inflated(path.read_bytes())
        if MARK.encode() in contents:
            places.append(str(path))
    for table in "ducklake_file_column_stats", "ducklake_table_column_stats":
        if MARK in str(run(f"FROM __ducklake_metadata_lake.{table}")):
            places.append(table)
    return places + files_with_mark(".", "lake.sqlite*")


def files_with_mark(folder, pattern):
    return [
        path for path in pathlib.Path(folder).glob(pattern) if MARK.encode() in path.read_bytes()
    ]


def erase_a_deleted_row(options="", catalog=SQLITE, table="lake.shop.users", duckdb_files=None):
    db, run = start(options, catalog)
    if "iceberg" in options:
        run("CALL maniac_iceberg('shop')")
    db.execute("DELETE FROM users WHERE id = 7")
    run("CALL maniac_wait('shop')")
    assert marked(run), "the search finds the value while it is there"

    if duckdb_files:
        refused(run, "CALL maniac_erase('shop')", f"{duckdb_files}: add keep_free_space := true")
        run("CALL maniac_erase('shop', keep_free_space := true)")
    else:
        run("CALL maniac_erase('shop')")

    assert marked(run) == []
    db.execute("UPDATE users SET city = 'oslo' WHERE id < 10")
    run("CALL maniac_wait('shop')")
    query = "SELECT * FROM {} ORDER BY id".format
    assert run(query(table)) == db.execute(query("users")).fetchall()
    assert run(f"SELECT id FROM {table} WHERE email = 'user999'") == [(999,)]
    return run


@case
def smoke_a_deleted_row():
    erase_a_deleted_row()


@case(duckdb="1.5.5")
def duckdb_1_cannot_vacuum_a_catalog_in_sqlite():
    _, run = start()
    refused(run, "CALL maniac_erase('shop')", "lake.sqlite: add keep_free_space := true")


@case
def a_deleted_row_with_a_catalog_in_postgres():
    server = Postgres()
    erase_a_deleted_row(catalog=server.catalog)

    server.sql("CHECKPOINT")
    assert files_with_mark(server.home, "data/base/*/*") == []


@case
def smoke_a_catalog_in_duckdb_is_replaced_by_its_copy():
    run = erase_a_deleted_row(catalog="lake.ducklake", duckdb_files="lake.ducklake")
    run.exit()

    copy = "ATTACH 'lake.ducklake' AS old; ATTACH 'copy' AS new; COPY FROM DATABASE old TO new"
    subprocess.run([TOOLS / "duckdb", "-c", copy], check=True)
    os.replace("copy", "lake.ducklake")

    assert files_with_mark(".", "lake.ducklake*") == []
    run = DuckDB("lake.ducklake")
    open_store().execute("DELETE FROM users WHERE id = 8")
    run("CALL maniac_attach('shop.maniac', lake := 'lake')")
    assert run("SELECT count(*) FROM lake.shop.users") == [(998,)]


@case
def smoke_a_deleted_row_in_iceberg():
    run = erase_a_deleted_row(", iceberg := true")
    run("CALL maniac_iceberg('shop')")
    assert list(pathlib.Path("files").rglob("*.metadata.json"))


@case
def smoke_a_deleted_row_in_tiers():
    options = ", tiered := true, hot_for := '0 seconds'"
    erase_a_deleted_row(options, table="olap.shop.users", duckdb_files="olap.duckdb")


@case
def smoke_a_concealed_column():
    _, run = start()
    conceal = "CALL maniac_map('shop', 'users', exclude_columns := ['email']{})".format

    refused(
        run, conceal(""), "Add keep_snapshots := true to accept that, and then call maniac_erase"
    )
    run(conceal(", keep_snapshots := true"))
    assert marked(run)
    run("CALL maniac_erase('shop')")

    assert marked(run) == []
    assert run("SELECT count(*), min(city) FROM lake.shop.users") == [(1000, "rome")]


@case
def smoke_histories_and_other_clients_need_consent():
    db, run = start()
    run("CALL maniac_map('shop', 'users', history_table := 'past')")
    run("CREATE TABLE lake.theirs AS SELECT 1 AS n")
    db.execute("DELETE FROM users WHERE id = 7")
    run("CALL maniac_wait('shop')")

    refused(run, "CALL maniac_erase('shop')", "add keep_histories := true")
    run("DELETE FROM lake.shop.past WHERE id = 7")
    refused(run, "CALL maniac_erase('shop', keep_histories := true)", "add all_snapshots := true")
    run("CALL maniac_erase('shop', keep_histories := true, all_snapshots := true)")

    assert marked(run) == []
    assert run("SELECT count(*), (FROM lake.theirs) FROM lake.shop.past") == [(999, 1)]


run_case(globals())
