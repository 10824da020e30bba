"""Cases for the reports that frameworks and dashboards generate.

Usage: routed_reports.py EXTENSION CASE
"""

import datetime
import pathlib
import sqlite3
import sys
import zoneinfo

import duckdb

from cases import case, run_case
from routing import check, connect, plain, route, run


def by(key):
    """Returns a query that counts the events for each value of the expression `key`."""
    return f"SELECT {key}, count(*) FROM e GROUP BY 1 ORDER BY 1"


@case(duckdb="host")
def time_grains():
    """Superset and Metabase compute the modifiers of their weeks and quarters."""
    db = connect(True)

    for key in [
        "datetime(strftime('%Y-%m-%dT%H:%M:00', at), printf('-%d minutes', CAST(strftime('%M', at) AS INT) % 15))",
        "datetime(at, 'start of day', -strftime('%w', at) || ' days')",
        "datetime(at, 'start of month', printf('-%d month', (strftime('%m', at) - 1) % 3))",
        "date(date(at, 'start of month'), '-' || ((strftime('%m', at) - 1) % 3) || ' months')",
        "date(date(at), printf('%+d months', k - 5), k || ' years', 'weekday ' || (k % 7))",
        "printf('%s-%03d', date(at), k - 5)",
        "julianday(at)",
        "julianday(at || '')",
    ]:
        check(db, by(key))

    # These stay in SQLite, each for its reason.
    check(db, by("date(date(at), '-' || (k - 5) || ' days')"), "modifier")
    check(db, by("date(date(at), (k * 1000) || ' years')"), "outside the years")
    check(db, by("printf('%.2f', amount)"), "printf()")


@case(duckdb="host")
def ties():
    """A query whose rows tie gets SQLite's order, or stays in SQLite if that order is unknown."""
    db = connect(True)

    for order in "", "ORDER BY 2", "ORDER BY 2 DESC":
        check(
            db,
            f"SELECT e.id, count(t.id) FROM e LEFT JOIN t ON t.n = e.id GROUP BY e.id, amount, at {order} LIMIT 5",
        )
        for key in "k", "n":
            check(db, f"SELECT * FROM (SELECT {key}, count(*) FROM t GROUP BY 1) {order} LIMIT 5")

    whole = "OVER (ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING) FROM (SELECT k, count(*) AS n FROM e GROUP BY 1)"
    check(db, f"SELECT k, 1.0 * n / sum(n) {whole}")
    check(db, f"SELECT first_value(k) {whole}", "rows tie")
    check(
        db,
        "SELECT * FROM (SELECT id, row_number() OVER (PARTITION BY k ORDER BY amount DESC) AS r FROM e) WHERE r < 3",
    )
    check(db, "SELECT k, rank() OVER (ORDER BY sum(id) DESC) FROM e GROUP BY k")
    check(
        db,
        "SELECT x, id FROM ((SELECT 1 AS x UNION ALL SELECT 2) CROSS JOIN e) LIMIT 3",
        "rows that tie",
    )

    db.execute("PRAGMA reverse_unordered_selects = 1")
    check(
        db,
        "WITH g AS MATERIALIZED (SELECT k, count(*) FROM t GROUP BY 1) SELECT * FROM g LIMIT 5",
        "rows that tie",
    )


@case(duckdb="host")
def ordered_sums():
    """Rows that are inserted again have another position in the mirror, and a large sort spills."""
    db = connect(True)
    report = "SELECT k, sum(price * 0.1 * n), avg(n * 0.01) FILTER (WHERE k > 3) FROM t {} GROUP BY 1 ORDER BY 1 DESC"
    db.executescript(
        "UPDATE t SET id = -id, price = nullif(price, 1) WHERE id % 97 = 0; PRAGMA cache_size = 10"
    )

    check(db, report.format(""))
    check(db, report.format("WHERE id > 9").replace("SELECT k,", "SELECT 'a' || k, max(s),"))

    # Since 3.43, SQLite compensates its sums, so the order of the rows no longer matters.
    elsewhere = (
        "mirror: "
        if sqlite3.sqlite_version_info >= (3, 43)
        else "may depend on the order of the rows"
    )
    check(db, report.format("WHERE n BETWEEN 5 AND 5000"), elsewhere)
    for pragma in "threads = 2", "reverse_unordered_selects = 1":
        db = connect()
        db.execute(f"PRAGMA {pragma}")
        check(db, "SELECT sum(price * 0.1 * n) FROM t", elsewhere)


@case(duckdb="host")
def low_estimates():
    """The formula expects a match within a few rows. A later connection knows that there was none."""
    db = connect(True)
    sql = "SELECT id FROM t WHERE s = 'none' LIMIT 1"
    assumed = route(db, sql)["store_ms"]

    assert run(db, sql).startswith("store")
    assert route(connect(), sql)["store_ms"] > assumed
    assert run(db, "SELECT id FROM t LIMIT 1") == "bypassed"


@case(duckdb="host")
def peewee_functions():
    """The definitions stand in for peewee's, and have their module and names."""

    def _sqlite_date_part(unit, text):
        return text and getattr(datetime.datetime.fromisoformat(text), unit)

    def _sqlite_date_trunc(unit, text):
        return text and text[: lengths[unit]] + "0000-01-01 00:00:00"[lengths[unit] :]

    db = connect(True)
    lengths = {"year": 4, "month": 7, "day": 10, "hour": 13, "minute": 16, "second": 19}

    for name, function in ("date_part", _sqlite_date_part), ("date_trunc", _sqlite_date_trunc):
        for module, expected in (
            ("peewee", "mirror: "),
            ("other", "its own definition"),
        ):
            function.__module__ = module
            db.create_function(name, 2, function)
            for unit in lengths:
                check(db, by(f"{name}(?, at)"), expected, [unit])


@case(duckdb="host")
def django_time_zones():
    """Django's date functions are routed in any time zone, for the years 1900 to 2099."""
    sys.path.append(str(pathlib.Path(duckdb.__file__).parents[2] / "orms"))
    import django.conf
    from django.db import connection, models
    from django.db.models.functions import ExtractHour, TruncDate, TruncSecond, TruncWeek
    from django.utils import timezone

    django.conf.settings.configure(
        DATABASES={
            "default": {
                "ENGINE": "sqlite_maniac.django",
                "NAME": "shop.maniac",
                "OPTIONS": {"analytics": True},
            }
        }
    )
    django.setup()

    class Event(models.Model):
        at = models.DateTimeField()

        class Meta:
            app_label = "shop"
            db_table = "e"

    def check_key(key, expected="mirror: "):
        sql, parameters = Event.objects.values(key=key).order_by("id").query.sql_with_params()
        check(connection.connection, sql.replace("%s", "?"), expected, parameters)

    # Chicago changes its clocks at the first two times, and Apia skips a day at the third.
    for change in "2024-03-10 08:00:00", "2024-11-03 07:00:00", "2011-12-30 10:00:00":
        plain.execute(
            "INSERT INTO e(at) VALUES (?1), (datetime(?1, '-1 second') || '.999999')", [change]
        )
    connection.ensure_connection()

    named_zones = map(
        zoneinfo.ZoneInfo,
        [
            "Australia/Lord_Howe",
            "Pacific/Apia",
            "Africa/Monrovia",
            "Etc/GMT+5",
            "America/Port-au-Prince",
        ],
    )
    for zone in None, *named_zones, datetime.timezone(datetime.timedelta(hours=-3.5)):
        with timezone.override(zone):
            for function in TruncSecond, TruncWeek, TruncDate, ExtractHour:
                check_key(function("at"))
    check_key(models.F("at") - TruncWeek("at"))

    # A database in another time zone, or a time outside those years, keeps the query in SQLite.
    check(
        connection.connection,
        by("django_datetime_cast_date(at, ?, ?)"),
        "another time zone than UTC",
        ["UTC", "Asia/Tokyo"],
    )
    for outside in "1899-12-31 23:59:59", "2100-01-01 00:00:00":
        plain.execute("UPDATE e SET at = ? WHERE id = 1", [outside])
        check_key(TruncDate("at"), "1900 to 2099")


plain.executescript("""CREATE TABLE e(id INTEGER PRIMARY KEY, k INT, at DATETIME, amount REAL);
    INSERT INTO e SELECT id, nullif(k, 7), iif(id % 99, datetime(id * 1900001 - 9e8, 'unixepoch'), NULL)
        || printf('.%06d', iif(k, id * 19500 % 999000 + 500, 999900)), id * 0.01 FROM t LIMIT 2000""")
run_case(globals())
