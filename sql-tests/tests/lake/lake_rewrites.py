"""A lake's table is written again only for a cause that its commits have."""

import os
import pathlib

from cases import case, run_case
from lake_catalog import DuckDB, eventually, open_store

SERIES = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) ".format
CONFIG = """
    [tables.orders]
    partition_by = ["region"]
    computed = {twice = "region * 2"}
"""


def start(options=""):
    db = open_store()
    db.executescript(f"""CREATE TABLE orders(id INTEGER PRIMARY KEY, region INTEGER, amount INTEGER);
        CREATE TABLE visits(id INTEGER PRIMARY KEY, token TEXT);
        {SERIES(100)} INSERT INTO orders SELECT i, i % 3, i FROM n""")
    run = DuckDB("lake.ducklake")
    run(
        f"""CALL maniac_attach('shop.maniac', lake := 'lake', config := '{CONFIG}',
        maintenance_interval := 0{options})"""
    )
    [(loaded,)] = run("SELECT id::BIGINT FROM lake.current_snapshot()")
    return db, run, f"SELECT count(*) FROM lake.shop.orders WHERE snapshot_id > {loaded}"


def migrate_within_a_backlog(db):
    db.execute("ALTER TABLE orders RENAME amount TO total")
    db.execute("ALTER TABLE orders ADD note TEXT")
    db.execute("ALTER TABLE orders RENAME note TO Note")
    for _ in range(3):
        db.execute(SERIES(1000) + "INSERT INTO visits(token) SELECT hex(randomblob(500)) FROM n")


@case
def smoke_a_backlog_with_several_alters():
    db, run, rewritten = start()
    run("CALL maniac_detach('shop')")
    migrate_within_a_backlog(db)

    run("CALL maniac_attach('shop.maniac', lake := 'lake')")

    assert run(rewritten) == [(0,)]
    assert run("SELECT column_name FROM (DESCRIBE lake.shop.orders)")[2:] == [
        ("total",),
        ("twice",),
        ("Note",),
    ]


@case
def a_flush_with_several_alters():
    db, run, rewritten = start(", tiered := true, flush_interval := '1 hour'")
    migrate_within_a_backlog(db)

    run("CALL maniac_wait('shop')")
    run("CALL maniac_flush('shop')")

    assert run(rewritten) == [(0,)]
    assert run("SELECT sum(total)::BIGINT FROM lake.shop.orders") == [(5050,)]


@case
def smoke_a_passing_error_of_the_storage():
    db, run, rewritten = start()
    # A file is in the way of the new partition's directory.
    obstacle = pathlib.Path("files/shop/orders/region=9")
    obstacle.touch()
    db.executescript(
        "BEGIN; ALTER TABLE orders ADD note; INSERT INTO orders(region) VALUES (9); COMMIT"
    )
    eventually(lambda: run("SELECT errors FROM maniac_status()")[0][0])

    os.remove(obstacle)
    eventually(lambda: run("CALL maniac_wait('shop')"))

    assert run(rewritten) == [(1,)]
    assert run("SELECT reloads FROM maniac_status()") == [("{}",)]


run_case(globals())
