"""Numbers in columns without a numeric type, geometry blobs, and mappings that convert columns."""

import base64
import itertools
import json
import pathlib
import sqlite3
import struct
import sys

from cases import case, run_case
from harness import DIST, ROOT, duckdb, maniac
from hosts import TOOLS
from polling import eventually

sys.path.insert(0, str(ROOT / "clients/python"))
import sqlite_maniac

sqlite_maniac._LIB = DIST
LAKE = f"LOAD '{TOOLS}/ducklake.duckdb_extension'; ATTACH 'ducklake:lake.ducklake' AS lake"
WKB = struct.pack("<BIdd", 1, 1, 3, 4)

HAS_CAUGHT_UP = (
    "SELECT applied_version = committed_version FROM maniac_status() WHERE state <> 'Detached'"
)


def geometry(flags=1, envelope=0):
    """Returns a GeoPackage blob of the point WKB, with an envelope of this many bytes."""
    return struct.pack("<2sBBi", b"GP", 0, flags, 4326) + bytes(envelope) + WKB


def store(script, name="app"):
    """Opens a store, runs `script` in it, and returns the connection."""
    db = sqlite_maniac.connect(f"{name}.maniac", isolation_level=None)
    db.executescript(script)
    return db


@case
def numbers():
    """A column without a numeric type gets the narrowest type that holds its current values."""
    db = store(
        "CREATE TABLE t(k PRIMARY KEY, v, m MONEY); CREATE TABLE b(k INTEGER PRIMARY KEY, v BLOB)"
    )
    run = duckdb(LAKE)
    strict = {
        "rejecting": "on_mismatch := 'null', tables := ['t']",
        "stopping": "on_mismatch := 'error', tables := ['t']",
    }
    mirrors = {"native": "on_mismatch := 'widen'", "lake.cold": "lake := 'lake'", **strict}
    for schema, options in mirrors.items():
        run(f"CALL maniac_attach('app.maniac', schema := '{schema.split('.')[-1]}', {options})")
    run("CALL maniac_view('native', 'largest', 'SELECT m, max(v) AS v FROM t GROUP BY m')")

    def check(table, change, expected, values="max(v), typeof(max(v))"):
        db.executescript(change.format(table))
        for schema in mirrors:
            if table != "t" and schema in strict:
                continue
            run(f"CALL maniac_wait('{schema.split('.')[-1]}')")
            rows = run(f"SELECT {values} FROM {schema}.{table}")
            assert rows == [expected], (change, schema, table, rows)
        if table == "t":
            assert run(f"SELECT {values} FROM maniac_scan('app.maniac', 't')") == [expected], change
            assert run("SELECT max(v) FROM native.largest") == run("SELECT max(v) FROM native.t"), (
                change
            )

    for table in "tb":
        check(table, "INSERT INTO {}(k, v) VALUES (9, 999), (10, 1500), (11, NULL)", "1500,BIGINT")
        check(table, "INSERT INTO {}(k, v) VALUES (12, 0.5)", "2499.5,12", "sum(v), max(k)")
        check(
            table, "UPDATE {} SET v = '007' WHERE k = 12", "007,VARCHAR", "min(v), typeof(min(v))"
        )
        assert (
            f"{table}.v: {'ANY' if table == 't' else 'BLOB'} -> BIGINT -> DOUBLE -> VARCHAR"
            in "".join(run("FROM maniac_status()"))
        )
        check(table, "UPDATE {} SET v = x'00' WHERE k = 12", "3", "count(v)")
        check(table, "UPDATE {} SET v = 9007199254740993 WHERE k = 12", "9007199254740993,BIGINT")

    check("b", "UPDATE b SET v = x'41'", "A,BLOB")
    check("t", "UPDATE t SET m = k; ALTER TABLE t ADD n DEFAULT 5", "12,20", "max(m), sum(n)")
    check("t", "UPDATE t SET v = 'a'", "a,VARCHAR")
    check("t", "DELETE FROM t", "NULL,VARCHAR")
    check("t", "INSERT INTO t(k, v) VALUES (1, 9), ('1', 10)", "10,BIGINT")
    assert run("SELECT sum(repaired_tables + rejected_values) FROM maniac_status()") == ["0"]


@case
def mapped_numbers():
    """A hash and a filter that were written for texts keep their meaning."""
    db = store("CREATE TABLE t(id INTEGER PRIMARY KEY, pin, kind, v)")
    run = duckdb("CALL maniac_attach('app.maniac')")
    run(
        "CALL maniac_map('app', 't', computed := {pin: 'md5(pin)'}, filter := 'kind <> ''x''', history_table := 'past')"
    )

    db.executescript(
        "INSERT INTO t VALUES (1, 12, 1, 9), (2, 12, 1, 10); UPDATE t SET v = 'a' WHERE id = 1; UPDATE t SET v = 8 WHERE id = 1"
    )
    run("CALL maniac_wait('app')")

    assert run("SELECT max(v), sum(v) FROM app.t WHERE pin = md5('12')") == ["10,18"]
    assert run("SELECT v FROM app.past ORDER BY id, from_version") == ["9", "a", "8", "10"]


@case
def tenants():
    """A tenant without values does not make the numbers of the others texts."""
    store("CREATE TABLE t(v); INSERT INTO t VALUES (999), (1500)", "tenant_a")
    new = store("CREATE TABLE t(v)", "tenant_b")
    run = duckdb("CALL maniac_attach_all('tenant_*.maniac', schema := 'shops', combine := true)")

    for change, expected in [
        ("INSERT INTO t VALUES (NULL)", "999"),
        ("UPDATE t SET v = 2.5", "2.5"),
    ]:
        new.execute(change)
        run("CALL maniac_wait('shops')")
        assert run("SELECT min(v) FROM shops.t") == [expected], change

    new.execute("UPDATE t SET v = '007'")
    run("CALL maniac_wait('shops')")
    assert run("SELECT min(v) FROM shops.t WHERE tenant = 'a'") == ["999"]


@case
def routed_queries_and_events_have_the_stored_values():
    """A mirror has a standard geometry as WKB. Routed queries and events keep the stored values."""
    standard = [
        geometry(kind << 1 | order, size)
        for kind, size in enumerate([0, 32, 48, 48, 64])
        for order in (0, 1)
    ]
    others = [WKB, geometry(0b100001), geometry(0b1011, 64), geometry(0b11), b"GP"]
    db = store(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, geom POINT, v, b BLOB, mixed); CREATE VIEW sizes AS SELECT length(geom) FROM t"
    )
    db.executemany(
        "INSERT INTO t VALUES (?1, ?2, ?1, ?1, iif(?1, 1, 1.0))", enumerate(standard + others)
    )

    # The mirror strips the header of standard geometries only.
    run = duckdb("CALL maniac_attach('app.maniac', routing := true)")
    assert run("SELECT lower(hex(geom)) FROM app.t ORDER BY id") == [
        blob.hex() for blob in [WKB] * len(standard) + others
    ]
    assert run("SELECT available FROM maniac_views() WHERE view = 'sizes'") == ["false"]

    # A query stays in SQLite if the mirror's values would change its answer.
    db = sqlite_maniac.connect("app.maniac", analytics="external")
    plain = sqlite3.Cursor(db).execute
    for route, values in [
        ("mirror", "max(v), sum(b)"),
        ("store", "max(geom)"),
        ("store", "sum(v = '1')"),
        ("store", "sum(mixed / 2)"),
    ]:
        query = f"/*+ mirror */ SELECT {values} FROM t"
        assert repr(db.execute(query).fetchall()) == repr(plain(query).fetchall()), query
        assert plain("SELECT route FROM maniac_route_log LIMIT 1").fetchall() == [(route,)], query

    # An event has the geometry with its header.
    db.executescript(f"INSERT INTO t(geom, v) VALUES (x'{geometry().hex()}', 7)")
    maniac("publish", "app.maniac", "events.jsonl", "--once", "--on-mismatch", "text")
    events = map(json.loads, pathlib.Path("events.jsonl").read_text().splitlines())
    rows = [event["value"]["payload"]["after"] for event in events if event["topic"].endswith(".t")]
    row = rows[-1]
    assert base64.b64decode(row["geom"]) == geometry(), row
    assert row["v"] == "7", row


@case
def an_older_mirror_keeps_its_types_until_a_resync():
    """A mirror from an earlier release keeps its column types until a resync."""
    db = store(
        "CREATE TABLE a(v PRIMARY KEY, geom POINT); CREATE TABLE b(v PRIMARY KEY, geom POINT)"
    )
    run = duckdb(
        "CALL maniac_attach('app.maniac'); CALL maniac_map('app', 'b', columns := ['*']); CALL maniac_detach('app')",
        "olap.db",
    )
    run(
        "UPDATE app._maniac_columns SET mirror_type = replace(replace(mirror_type, 'ANY', 'VARCHAR'), 'WKB', 'BLOB')"
    )
    for table in "ab":
        db.execute(f"INSERT INTO {table} VALUES (1, ?)", [geometry()])

    for call, expected in [
        ("attach('app.maniac')", f"VARCHAR,{geometry().hex()}"),
        ("resync('app')", f"BIGINT,{WKB.hex()}"),
    ]:
        run(f"CALL maniac_{call}; CALL maniac_wait('app')")
        for table in "ab":
            rows = run(f"SELECT typeof(v), lower(hex(geom)) FROM app.{table}")
            assert rows == [expected], (call, table, rows)


@case
def a_conversion_lets_no_table_wait():
    """A mapping that only converts a column lets no new table wait. One that conceals it does."""
    harmless = [
        "x::TIMESTAMP",
        'try_cast(("X") AS DECIMAL(9, 2))::double precision',
        "x::FLOAT[3]",
        "strptime(x, '%d.%m.%Y')",
        "ST_GeomFromWKB(x::BLOB)",
        "ST_GeomFromWKB((x::BLOB)[9 + [0, 32][1]:])",
    ]
    concealing = [
        "md5(x)",
        "md5(x)::UUID",
        "CAST(hash(x) AS TEXT)",
        "(x::TEXT).md5()",
        "x[3:]",
        "y::TEXT",
        "'x'",
        "NULL::TEXT",
        "x::INT // 10",
        "x::INT ISNULL",
    ]
    mappings = [f"computed := {{x: $${expression}$$}}" for expression in harmless + concealing]
    mappings += [
        "computed := {x: 'x::DATE', y: 'md5(y)'}",
        "computed := {z: 'x::DATE'}, exclude_columns := ['x']",
    ]
    db = store("CREATE TABLE one(id INTEGER PRIMARY KEY, x TEXT, y TEXT)")
    run = duckdb("SELECT 1")
    for index, mapping in enumerate(mappings):
        run(
            f"CALL maniac_attach('app.maniac', schema := 'm{index}'); CALL maniac_map('m{index}', 'one', {mapping}); CALL maniac_detach('m{index}')"
        )

    db.execute("CREATE TABLE two(id INTEGER PRIMARY KEY, x TEXT, y TEXT)")

    for index, mapping in enumerate(mappings):
        run(f"CALL maniac_attach('app.maniac', schema := 'm{index}', wait := false)")
        eventually(lambda: run(HAS_CAUGHT_UP) == ["true"])
        run(f"CALL maniac_detach('m{index}')")
        tables = run(f"FROM duckdb_tables() WHERE schema_name = 'm{index}' AND table_name = 'two'")
        is_harmless = index < len(harmless)
        assert bool(tables) == is_harmless, mapping


@case
def a_masked_column_is_protected_like_an_excluded_one():
    """A column that an expression replaces is as well protected as an excluded one."""
    changes = [
        "ALTER TABLE users RENAME email TO mail",
        "CREATE TABLE contacts AS SELECT id, email FROM users",
    ]
    run = duckdb("SELECT 1")
    for index, (mask, change) in enumerate(
        itertools.product(["md5(email)", "'redacted'", "NULL::TEXT", "md5(id::TEXT)"], changes)
    ):
        name = f"m{index}"
        db = store(
            "CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT, town TEXT, email TEXT); INSERT INTO users VALUES (1, 'a', 'b', 'secret')",
            name,
        )
        run(
            f"CALL maniac_attach('{name}.maniac'); CALL maniac_map('{name}', 'users', computed := {{email: $${mask}$$}})"
        )

        db.execute(change)
        eventually(lambda: run(HAS_CAUGHT_UP) == ["true"])

        for table in run(f"SELECT table_name FROM duckdb_tables() WHERE schema_name = '{name}'"):
            assert "secret" not in "".join(run(f"FROM {name}.{table}")), (mask, change, table)
        assert ("users.mail" if "RENAME" in change else "contacts") in "".join(
            run(f"SELECT warnings FROM maniac_status() WHERE mirror = '{name}'")
        )
        run(f"CALL maniac_detach('{name}')")


run_case(globals())
