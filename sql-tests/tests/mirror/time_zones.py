"""The manual's query of the last hour, in sessions of several time zones."""

import os
import re
import time

from cases import case, run_case
from harness import DIST, ROOT, connect, maniac
from hosts import TOOLS

ZONES = ["UTC", "Europe/Berlin", "America/New_York"]
ORDERS_PER_HOUR = 6


def documented_query():
    """Returns the query of the last hour, which the guide and the reference must both show."""
    queries = set()
    for page in "guides/duckdb.md", "reference/types.md":
        text = (ROOT / "docs" / page).read_text()
        queries.add(re.search(r"SELECT date_trunc\('minute', created_at\)[^;]*", text)[0])
    (query,) = queries
    return query


def create_shop():
    """Writes eight hours of orders. None is within five minutes of the edge of an hour's window."""
    shop = connect("shop.maniac?vfs=maniac")
    shop.execute("CREATE TABLE orders_facts(created_at DATETIME, total_amount REAL)")
    shop.execute("CREATE TABLE notes(written DATE, note TEXT)")
    shop.execute("""WITH ages(n) AS (SELECT 5 UNION ALL SELECT n + 10 FROM ages WHERE n < 480)
        INSERT INTO orders_facts SELECT datetime('now', -n || ' minutes'), 20 FROM ages""")
    shop.close()


def open_duckdb(machine_zone):
    # DuckDB reads the machine's zone once, so that must precede the import.
    os.environ["TZ"] = machine_zone
    import duckdb

    db = duckdb.connect(config={"allow_unsigned_extensions": "true"})
    db.execute(f"LOAD '{DIST}/maniac.duckdb_extension'")
    return db


def error_of(session, query):
    import duckdb

    try:
        session.execute(query).fetchall()
    except duckdb.Error as error:
        return str(error)
    raise AssertionError(f"{query} was accepted")


def count_orders(session, query):
    return session.execute(f"SELECT coalesce(sum(orders), 0) FROM ({query})").fetchone()[0]


def advised_call(session, call):
    """Returns the call that the refusal of `call` shows."""
    return re.search("run: (.*); To keep", error_of(session, call), re.DOTALL)[1]


def follow_the_advice():
    create_shop()
    shop = connect("shop.maniac?vfs=maniac")
    shop.execute("CREATE VIEW seen AS SELECT *, date(created_at) AS day FROM orders_facts")
    days = shop.execute("SELECT day, count(*) FROM seen GROUP BY 1 ORDER BY 1").fetchall()
    shop.close()
    query = documented_query()
    db = open_duckdb("Asia/Tokyo")
    call = (
        "CALL maniac_attach('shop.maniac', tables := ['*', 'it''s*'], batch_interval := '1 second')"
    )

    db.execute(advised_call(db, call))

    assert db.execute("SELECT config LIKE '%1 s%' FROM maniac_config('shop')").fetchone()[0]
    view = "SELECT created_at, total_amount FROM orders_facts"
    db.execute(f"CALL maniac_view('shop', 'copied', '{view}')")
    for zone in ZONES:
        session = db.cursor()
        session.execute(f"SET SESSION TimeZone = '{zone}'")
        for table in "orders_facts", "seen", "copied":
            reader = query.replace("orders_facts", table)
            assert count_orders(session, reader) == ORDERS_PER_HOUR, (zone, table)
        by_day = "SELECT day::VARCHAR, count(*) FROM shop.seen GROUP BY 1 ORDER BY 1"
        assert session.execute(by_day).fetchall() == days, zone
        if zone != "UTC":
            # A scalar function gets the zone from other functions of the C API than the attach.
            lookup = "SELECT maniac_at('shop', '2001-01-01')"
            assert f"this session's zone is {zone}" in error_of(session, lookup)
    db.execute("CALL maniac_detach('shop')")


@case(duckdb="host")
def smoke_the_advice_corrects_the_last_hour():
    follow_the_advice()


@case(duckdb="1.5.6")
def the_advice_corrects_the_last_hour_in_duckdb_1_5_6():
    follow_the_advice()


@case(duckdb="2.0.1")
def the_advice_corrects_the_last_hour_in_duckdb_2():
    follow_the_advice()


@case(duckdb="host")
def smoke_only_a_new_mirror_with_timestamps_needs_a_zone():
    create_shop()
    db = open_duckdb("Europe/Berlin")

    def type_of(table, column="created_at"):
        return db.execute(f"SELECT typeof({column}) FROM {table}").fetchone()[0]

    db.execute("CALL maniac_attach('shop.maniac', schema := 'notes', tables := ['notes'])")
    attach = "CALL maniac_attach('shop.maniac', schema := 'shop'{})".format
    assert "(orders_facts.created_at)" in error_of(db, attach(""))
    db.execute(advised_call(db, "CALL maniac_attach_all('*.maniac', schema := 'shops')"))
    assert type_of("shops__shop.orders_facts") == "TIMESTAMP WITH TIME ZONE"

    # A stored mirror keeps its types, until a resync gives it others.
    db.execute("SET TimeZone = 'Etc/UTC'")
    db.execute(attach(""))
    db.execute("CALL maniac_detach('shop'); SET TimeZone = 'Europe/Berlin'")
    db.execute(attach(""))
    assert type_of("shop.orders_facts") == "TIMESTAMP"
    db.execute("CALL maniac_detach('shop')")
    assert "add resync := true" in error_of(db, attach(", time_zone := 'UTC'"))
    db.execute(attach(", time_zone := 'UTC', resync := true"))

    # The zone also holds for histories, added columns, and dates that become timestamps.
    db.execute("CALL maniac_map('shop', 'orders_facts', history_table := 'past')")
    shop = connect("shop.maniac?vfs=maniac")
    shop.execute("ALTER TABLE notes ADD due DATETIME DEFAULT '2026-01-01 12:00:00'")
    shop.execute("INSERT INTO notes(written) VALUES ('2026-01-01 12:00:00')")
    shop.close()
    db.execute("CALL maniac_wait('shop')")
    assert type_of("shop.past", "valid_from") == "TIMESTAMP WITH TIME ZONE"
    noon = "2026-01-01 13:00:00+01"
    assert db.execute("SELECT written::TEXT, due::TEXT FROM shop.notes").fetchone() == (noon, noon)
    for name in "notes", "shop", "shops":
        db.execute(f"CALL maniac_detach('{name}')")


@case(duckdb="host")
def smoke_the_last_hour_opens_only_the_newest_files_of_a_lake():
    shop = connect("shop.maniac?vfs=maniac")
    shop.execute("CREATE TABLE orders_facts(created_at DATETIME, total_amount REAL)")
    shop.execute("""WITH ages(n) AS (SELECT 0 UNION ALL SELECT n + 6 FROM ages WHERE n < 24 * 20)
        INSERT INTO orders_facts SELECT datetime('now', -n || ' hours'), 20 FROM ages""")
    days = shop.execute("SELECT count(DISTINCT date(created_at)) FROM orders_facts").fetchone()[0]
    shop.close()
    db = open_duckdb("Pacific/Auckland")
    db.execute(f"LOAD '{TOOLS}/ducklake.duckdb_extension'; ATTACH 'ducklake:lake.ducklake' AS lake")
    db.execute("CALL maniac_attach('shop.maniac', lake := 'lake', time_zone := 'UTC')")
    partitions = ["year(created_at)", "month(created_at)", "day(created_at)"]
    db.execute(f"CALL maniac_map('shop', 'orders_facts', partition_by := {partitions})")
    db.execute("CALL maniac_detach('shop'); USE lake")

    # Each file has one whole day of UTC.
    day = "epoch_ms(created_at) // 86400000"
    files = f"SELECT count(DISTINCT filename), count(DISTINCT (filename, {day}))"
    assert db.execute(f"{files} FROM shop.orders_facts").fetchone() == (days, days)
    assert count_orders(db, documented_query()) == 1
    plan = db.execute(f"EXPLAIN ANALYZE {documented_query()}").fetchone()[1]
    assert re.search(r"Total Files Read: *1\b", plan), plan


@case(duckdb="host")
def smoke_a_mapping_of_local_times_holds_in_views_and_in_the_past():
    create_shop()
    shop = connect("shop.maniac?vfs=maniac")
    # Tokyo has no summer time, so its clocks are always nine hours ahead.
    shop.execute("UPDATE orders_facts SET created_at = datetime(created_at, '+9 hours')")
    shop.execute("SELECT maniac_tag('local')")
    shop.close()
    db = open_duckdb("Asia/Tokyo")
    db.execute("CALL maniac_attach('shop.maniac', time_zone := 'none')")
    instant = "{created_at: $$timezone('Asia/Tokyo', created_at)$$}"
    db.execute(f"CALL maniac_map('shop', 'orders_facts', computed := {instant})")
    query = "SELECT count(*) AS orders FROM orders_facts WHERE created_at > now() - INTERVAL 1 HOUR"

    db.execute(f"CALL maniac_view('shop', 'live', $${query}$$)")
    db.execute(f"CALL maniac_view('shop', 'stored', $${query}$$, refresh := '1 minute')")
    db.execute("USE shop")
    past = f"FROM maniac_query_at('shop', $${query}$$, at := 'local')"
    for zone in "Asia/Tokyo", *ZONES:
        db.execute(f"SET TimeZone = '{zone}'")
        for reader in query, "FROM live", "FROM stored", past:
            assert count_orders(db, reader) == ORDERS_PER_HOUR, (zone, reader)
    db.execute("CALL maniac_detach('shop')")


@case(duckdb="host")
def smoke_a_time_without_a_zone_selects_a_version_only_in_utc():
    create_shop()
    db = open_duckdb("Asia/Tokyo")
    db.execute(f"LOAD '{TOOLS}/ducklake.duckdb_extension'")
    db.execute("ATTACH 'ducklake:lake.ducklake' AS lake")
    db.execute("CALL maniac_attach('shop.maniac', lake := 'lake', time_zone := 'UTC')")
    local_time, utc_time = db.execute(
        "SELECT localtimestamp::VARCHAR, (now() AT TIME ZONE 'UTC')::VARCHAR"
    ).fetchone()
    scan = "maniac_scan('shop.maniac', 'orders_facts', at := {})"
    snapshot = "lake.shop.orders_facts AT (VERSION => maniac_at('shop', {}))"
    calls = [
        scan,
        snapshot,
        "(SELECT 1 WHERE maniac_at_or_before('shop', {}) > 0)",
        "maniac_query_at('shop', 'FROM orders_facts', at := {})",
        "maniac_wait('shop', version := {})",
        "maniac_changes('shop.maniac', from_version := {})",
        "maniac_changes('shop.maniac', to_version := {})",
        "maniac_events('shop.maniac', from_version := {})",
        "maniac_events('shop.maniac', to_version := {})",
        "maniac_diff('shop.maniac', from_version := {})",
        "maniac_diff('shop.maniac', from_version := 1, to_version := {})",
    ]

    def count_rows(call, at):
        return db.execute(f"SELECT count(*) FROM {call.format(at)}").fetchone()[0]

    def refusal(call, at):
        error = error_of(db, f"SELECT count(*) FROM {call.format(at)}")
        assert "without a zone, and this session's zone is Asia/Tokyo" in error, error
        return error

    for call in calls:
        for at in f"'{utc_time}'", f"TIMESTAMP '{utc_time}'", "DATE '2001-01-01'":
            refusal(call, at)

    # Both remedies select the version that was current before the orders were deleted.
    time.sleep(0.01)
    shop = connect("shop.maniac?vfs=maniac")
    (orders,) = shop.execute("SELECT count(*) FROM orders_facts").fetchone()
    shop.execute("DELETE FROM orders_facts")
    shop.close()
    as_local = re.search("write (.*) for local", refusal(scan, f"'{local_time}'"))[1]
    as_utc = re.search(", or (.*) for UTC", refusal(scan, f"'{utc_time}'"))[1]
    db.execute("CALL maniac_wait('shop')")
    for call in scan, snapshot:
        assert count_rows(call, as_local) == orders
        assert count_rows(call, as_utc) == orders
        assert count_rows(call, "'0 seconds ago'") == 0

    # The remedies keep their meaning in a session in UTC.
    db.execute("SET TimeZone = 'UTC'")
    for call in scan, snapshot:
        for at in as_local, as_utc, f"'{utc_time}'":
            assert count_rows(call, at) == orders
    db.execute("CALL maniac_detach('shop')")


@case
def the_command_queries_in_utc():
    create_shop()
    query = documented_query().replace("shop.", "")
    os.environ["MANIAC_DUCKDB"] = str(TOOLS / "duckdb")
    os.environ["TZ"] = "Europe/Berlin"

    printed = maniac("query", "shop.maniac", f"SELECT sum(orders) FROM ({query})", "--csv")

    assert printed.splitlines()[-1] == str(ORDERS_PER_HOUR), printed
    kind = "SELECT DISTINCT typeof(created_at) FROM orders_facts"
    printed = maniac("query", "shop.maniac", kind, "--csv", "--time-zone", "UTC")
    assert printed.splitlines()[-1] == "TIMESTAMP WITH TIME ZONE", printed


run_case(globals())
