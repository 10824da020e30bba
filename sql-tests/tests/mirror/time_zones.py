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


def warnings(session, call):
    rows = session.execute(f"SELECT warnings FROM {call} WHERE warnings NOT NULL").fetchall()
    return [warning for (warning,) in rows]


def error_of(session, query):
    import duckdb

    try:
        session.execute(query).fetchall()
    except duckdb.Error as error:
        return str(error)
    raise AssertionError(f"{query} was accepted")


def count_orders(session, query):
    return session.execute(f"SELECT coalesce(sum(orders), 0) FROM ({query})").fetchone()[0]


def follow_the_advice():
    create_shop()
    query = documented_query()
    converted = query.replace("now()", "(now() AT TIME ZONE 'UTC')")
    attach = "maniac_attach('shop.maniac')"
    # The machine is in a fourth zone, so only the caller's own setting gives the right warnings.
    db = open_duckdb("Asia/Tokyo")
    (warning,) = warnings(db, attach)
    assert "the offset of Asia/Tokyo" in warning, warning

    unadvised = {}
    for zone in ZONES:
        session = db.cursor()
        session.execute(f"SET SESSION TimeZone = '{zone}'")
        unadvised[zone] = count_orders(session, query)
        assert count_orders(session, converted) == ORDERS_PER_HOUR, zone

        if zone != "UTC":
            (warning,) = warnings(session, attach)
            assert all(part in warning for part in ("orders_facts.created_at", zone, "now()"))
            # A scalar function gets the zone from other functions of the C API than the attach.
            lookup = "SELECT maniac_at('shop', '2001-01-01')"
            assert f"this session's zone is {zone}" in error_of(session, lookup)
            session.execute(re.match("run (.*?) on each", warning)[1])
        assert count_orders(session, query) == ORDERS_PER_HOUR, zone
        assert warnings(session, attach) == [], zone

    assert unadvised["UTC"] == ORDERS_PER_HOUR
    assert unadvised["Europe/Berlin"] == 0
    assert unadvised["America/New_York"] >= 4 * ORDERS_PER_HOUR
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
def each_attach_warns_once_and_only_of_timestamps():
    create_shop()
    db = open_duckdb("Europe/Berlin")
    notes = "maniac_attach('shop.maniac', schema := 'notes', tables := ['notes'])"
    attaches = [
        "maniac_attach('shop.maniac', schema := 'shop', wait := false)",
        "maniac_resync('shop')",
        "maniac_attach_all('*.maniac', schema := 'shops')",
    ]

    assert warnings(db, notes) == []
    for attach in attaches:
        (warning,) = warnings(db, attach)
        assert "SET TimeZone = 'UTC'" in warning, attach
    assert warnings(db, "maniac_status()") == []

    # A mapping decides which columns the reader gets.
    db.execute("CALL maniac_map('shop', 'orders_facts', exclude_columns := ['created_at'])")
    assert warnings(db, attaches[0]) == []

    db.execute("SET TimeZone = 'Etc/UTC'")
    assert warnings(db, attaches[2]) == []
    for name in "notes", "shop", "shops":
        db.execute(f"CALL maniac_detach('{name}')")


@case(duckdb="host")
def smoke_the_advice_for_local_times_holds_in_views_and_in_the_past():
    create_shop()
    shop = connect("shop.maniac?vfs=maniac")
    # Tokyo has no summer time, so its clocks are always nine hours ahead.
    shop.execute("UPDATE orders_facts SET created_at = datetime(created_at, '+9 hours')")
    shop.execute("SELECT maniac_tag('local')")
    shop.close()
    db = open_duckdb("Asia/Tokyo")
    (warning,) = warnings(db, "maniac_attach('shop.maniac')")
    clock = re.search(r"compare them with (\(.*?'\))", warning)[1]
    query = (
        f"SELECT count(*) AS orders FROM orders_facts WHERE created_at > {clock} - INTERVAL 1 HOUR"
    )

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
    db.execute("CALL maniac_attach('shop.maniac', lake := 'lake')")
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

    # The remedies keep their meaning if the user also follows the advice of the attach.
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


run_case(globals())
