"""Mirrors move from DuckDB 1.5 to 2.0, and lakes stay right for the readers of both."""

import os
import sqlite3
import subprocess
import tarfile
import tempfile
import time

from cases import case, run_case
from hosts import MAIN_HOST, OLD_HOST, VENV, tools_of
from lake_catalog import DIST, DuckDB, open_store, refused

OLD, NEW = tools_of(OLD_HOST), tools_of(MAIN_HOST)
ATTACH = "CALL maniac_attach('shop.maniac', lake := 'lake')"
METADATA = "__ducklake_metadata_lake"
SUMMARY = (
    "SELECT count(*), min(id), max(id), min(amount), max(amount), count(*) FILTER (amount > 1500)"
)


def shop(rows=1000):
    app = open_store()
    app.executescript(f"""CREATE TABLE t(id INTEGER PRIMARY KEY, amount INTEGER);
        WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {rows}) INSERT INTO t SELECT i, i FROM n""")
    return app


def summary(db):
    return db.execute(f"{SUMMARY.replace('(amount >', '(WHERE amount >')} FROM t").fetchall()


def format_of(duck, lake="lake"):
    [(version,)] = duck(f"SELECT value FROM {lake}.options() WHERE option_name = 'version'")
    return version


def assert_snapshots(duck, lake, schema, at_least):
    """Compares each snapshot of a mirror with SQLite at the version that it has."""
    snapshots = duck(f"""SELECT snapshot_id, (commit_extra_info->>'version')::INT FROM {lake}.snapshots()
        WHERE (commit_extra_info->>'schema') = '{schema}' AND (commit_extra_info->>'version') IS NOT NULL""")
    assert len({version for _, version in snapshots}) >= at_least, snapshots
    for snapshot, version in snapshots:
        past = open_store(parameters=f"&at={version}")
        table = f"{lake}.{schema}.t AT (VERSION => {snapshot})"
        assert duck(f"{SUMMARY} FROM {table}") == summary(past), table
        assert duck(f"FROM {table} ORDER BY id") == past.execute("SELECT * FROM t").fetchall(), (
            table
        )


@case
def smoke_mirrors_of_the_last_release_continue_in_duckdb_2():
    """They were written in DuckDB 1.5.5 by `fixtures/write_mirrors.sh`."""
    with tarfile.open(VENV.parent / "sql-tests/fixtures/mirrors.tar.gz") as archive:
        archive.extractall()
    app = open_store()
    mirrors = {
        "native": "database := 'olap'",
        "laked": "lake := 'lake'",
        "common": "lake := 'shared'",
        "tiered": "lake := 'lake', tiered := true, database := 'olap'",
    }
    tables = "olap.native.t", "lake.laked.t", "shared.common.t", "olap.tiered.t"

    def continue_mirrors(options, *statements):
        duck = DuckDB("lake.ducklake", options, tools=NEW)
        duck(f"""LOAD '{NEW}/sqlite_scanner.duckdb_extension'; ATTACH 'olap.duckdb';
            ATTACH 'ducklake:sqlite:shared.sqlite' AS shared""")
        # A query before the attach makes DuckLake cache the catalog's row counts.
        assert duck(f"{SUMMARY} FROM lake.laked.t") == summary(app)
        for name, target in mirrors.items():
            duck(f"CALL maniac_attach('shop.maniac', schema := '{name}', {target})")
        for sql in statements:
            app.execute(sql)
            duck("".join(f"CALL maniac_wait('{name}');" for name in mirrors))
            duck("CALL maniac_flush('tiered')")
            for table in tables:
                assert duck(f"{SUMMARY} FROM {table}") == summary(app), (table, sql)
        status = duck("SELECT DISTINCT errors, last_reload FROM maniac_status()")
        assert status == [(0, None)], status
        return duck

    # DuckLake 2.0 fails if it drops files with more rows than the table's count says.
    catalog = sqlite3.connect("shared.sqlite")
    assert catalog.execute("""SELECT 1 FROM ducklake_table_stats AS s WHERE record_count < (SELECT sum(record_count)
        FROM ducklake_data_file WHERE table_id = s.table_id AND end_snapshot IS NULL)""").fetchall()
    duck = continue_mirrors(
        "DATA_PATH 'files'",
        "DELETE FROM t",
        "INSERT INTO t VALUES (7, 7), (8, 8), (9, 9)",
        "UPDATE t SET amount = 5000 WHERE id = 8",
    )
    assert [format_of(duck, lake) for lake in ("lake", "shared")] == ["1.0", "1.0"]
    for lake, schema in ("lake", "laked"), ("lake", "tiered"), ("shared", "common"):
        assert_snapshots(duck, lake, schema, at_least=7)

    # The shared catalog remains right for a reader that has not upgraded.
    old_reader = DuckDB("sqlite:shared.sqlite", "READ_ONLY", maniac=False, tools=OLD)
    assert_snapshots(old_reader, "lake", "common", at_least=7)

    # The user raises the format.
    duck.exit()
    duck = continue_mirrors("AUTOMATIC_MIGRATION", "DELETE FROM t WHERE id = 8")
    assert format_of(duck) == "1.1"
    assert_snapshots(duck, "lake", "laked", at_least=8)

    # They keep that release's default for a text among numbers.
    app.execute("UPDATE t SET amount = 'n/a' WHERE id = 7")
    duck("".join(f"CALL maniac_wait('{name}');" for name in mirrors))
    for table in tables:
        assert duck(f"SELECT amount FROM {table} ORDER BY id") == [("n/a",), ("9",)], table


@case
def smoke_statistics_stay_only_if_every_reader_is_new():
    for catalog, version, are_kept in [
        ("lake.ducklake", "1.1", True),
        ("lake.ducklake", "1.0", True),
        ("sqlite:lake.sqlite", "1.1", True),
        ("sqlite:lake.sqlite", "1.0", False),
    ]:
        os.chdir(tempfile.mkdtemp(dir="."))
        app = shop()
        duck = DuckDB(catalog, f"DATA_PATH 'files', DUCKLAKE_VERSION '{version}'", tools=NEW)
        duck(ATTACH)
        [(statistics,)] = duck(f"SELECT count(*) FROM {METADATA}.ducklake_table_column_stats")
        assert (statistics > 0) == are_kept, (catalog, version)

        for sql in [
            "INSERT INTO t VALUES (5000, 5000)",
            "DELETE FROM t WHERE id > 9",
            "DELETE FROM t",
            "INSERT INTO t VALUES (3, 3)",
        ]:
            app.execute(sql)
            for call in "wait", "maintain":
                duck(f"CALL maniac_{call}('shop')")
                assert duck(f"{SUMMARY} FROM lake.shop.t") == summary(app), (sql, call)
                [(max_id,)] = app.execute("SELECT max(id) FROM t")
                assert duck("SELECT max(id) FROM lake.shop.t") == [(max_id,)], (sql, call)
        assert_snapshots(duck, "lake", "shop", at_least=5)
        duck.kill()


def check_old_reader(writer_tools):
    """A reader at DuckDB 1.5's defaults keeps its view of a catalog in SQLite during a commit."""
    app = shop()
    app.execute("CREATE TABLE jobs AS SELECT id FROM t")
    catalog = "sqlite:lake.sqlite"
    version = ", DUCKLAKE_VERSION '1.0'" if writer_tools == NEW else ""
    duck = DuckDB(catalog, f"DATA_PATH 'files'{version}", tools=writer_tools)
    duck(ATTACH)
    reader = DuckDB(catalog, "READ_ONLY", maniac=False, setup="SET threads = 2", tools=OLD)

    def commit(sql):
        app.execute(sql)
        duck("CALL maniac_wait('shop')")

    def counts_around_a_commit():
        # The scanner uses a range of rowids only if the catalog has several delete files.
        commit("DELETE FROM t WHERE id = (SELECT min(id) FROM t)")
        commit("DELETE FROM jobs WHERE id = (SELECT min(id) FROM jobs)")
        count = "SELECT count(id) FROM lake.shop.t WHERE id > 0"
        counts = reader(f"BEGIN; {count}")
        commit("UPDATE t SET amount = -amount WHERE id = (SELECT min(id) FROM t)")
        return counts + reader(f"{count}; COMMIT")

    assert counts_around_a_commit() == [(999,), (999,)]

    # An earlier release's catalog lacks the protection, and shows the fault until the next attach.
    with sqlite3.connect("lake.sqlite") as earlier:
        assert earlier.execute("DELETE FROM ducklake_delete_file WHERE rowid < 0").rowcount == 1
    assert counts_around_a_commit() == [(998,), (1000,)]
    duck(f"CALL maniac_detach('shop'); {ATTACH}")
    assert counts_around_a_commit() == [(997,), (997,)]

    # The protection outlasts the expiry and the cleanup of all that is not current.
    duck("""CALL maniac_maintain('shop', older_than := '0 seconds'); CALL maniac_pause('shop');
        CALL ducklake_expire_snapshots('lake', older_than => now());
        CALL ducklake_cleanup_old_files('lake', cleanup_all => true);
        CALL ducklake_delete_orphaned_files('lake', cleanup_all => true); CALL maniac_resume('shop')""")
    assert duck("SELECT count(*) FROM lake.snapshots()") == [(1,)]
    assert counts_around_a_commit() == [(996,), (996,)]

    # It does not keep DuckDB 2.0 from raising the format.
    duck.exit()
    reader.exit()
    duck = DuckDB(catalog, "AUTOMATIC_MIGRATION", tools=NEW)
    duck(ATTACH)
    assert duck(f"{SUMMARY} FROM lake.shop.t") == summary(app)


@case
def an_old_reader_of_an_old_writer_sees_no_deleted_rows():
    check_old_reader(OLD)


@case
def smoke_an_old_reader_of_a_new_writer_sees_no_deleted_rows():
    check_old_reader(NEW)


@case
def an_unknown_format_is_refused_with_a_remedy_that_works():
    # DuckLake 2.0 itself notices that the format has changed since its ATTACH.
    for tools, message, remedy in (
        (NEW, "to 2.0-dev1", "(DUCKLAKE_VERSION '1.1')"),
        (OLD, "mirror into a new lake", ""),
    ):
        os.chdir(tempfile.mkdtemp(dir="."))
        shop()
        duck = DuckDB("lake.ducklake", tools=tools)
        duck(f"UPDATE {METADATA}.ducklake_metadata SET value = '2.0-dev1' WHERE key = 'version'")

        for options in "", ", tiered := true":
            call = f"CALL maniac_attach('shop.maniac', lake := 'lake'{options})"
            refused(duck, call, message)
        assert duck(f"SELECT schema_name FROM {METADATA}.ducklake_schema") == [("main",)]
        assert duck("DETACH lake; FROM duckdb_schemas() WHERE schema_name = 'shop'") == []

        duck(f"ATTACH 'ducklake:new.ducklake' AS other {remedy}")
        duck("CALL maniac_attach('shop.maniac', lake := 'other', tiered := true)")
        assert duck("SELECT count(*) FROM memory.shop.t") == [(1000,)]


@case
def an_old_host_stops_writing_when_another_client_raises_the_format():
    app = shop()
    duck = DuckDB("sqlite:lake.sqlite", tools=OLD)
    duck(ATTACH)

    DuckDB("sqlite:lake.sqlite", "AUTOMATIC_MIGRATION", maniac=False, tools=NEW).exit()
    app.execute("DELETE FROM t WHERE id > 5")

    refused(duck, "CALL maniac_wait('shop')", "attach the mirror in DuckDB 2.0")
    duck.kill()
    assert DuckDB("sqlite:lake.sqlite", tools=NEW)(f"{ATTACH}; {SUMMARY} FROM lake.shop.t")[
        -1:
    ] == summary(app)


@case
def a_nested_schema_of_the_same_name_is_not_the_mirrors():
    app = shop()
    duck = DuckDB("lake.ducklake", tools=NEW)
    for database in "lake", "memory":
        duck(f"""CREATE SCHEMA {database}.sales; CREATE SCHEMA {database}.sales.shop;
            CREATE TABLE {database}.sales.shop.t AS SELECT 42 AS own""")

    duck("CALL maniac_attach('shop.maniac', lake := 'lake', tiered := true, iceberg := true)")
    app.execute("DELETE FROM t WHERE id > 5")
    duck("CALL maniac_wait('shop'); CALL maniac_flush('shop'); CALL maniac_maintain('shop')")

    for database in "lake", "memory":
        assert duck(f"{SUMMARY} FROM {database}.shop.t") == summary(app)
        assert duck(f"FROM {database}.sales.shop.t") == [(42,)]


@case
def options_apply_to_names_that_need_quotes():
    for tools in OLD, NEW:
        os.chdir(tempfile.mkdtemp(dir="."))
        app = open_store()
        app.execute('CREATE TABLE "my ""t.able"(id INTEGER PRIMARY KEY)')
        duck = DuckDB("lake.ducklake", tools=tools)
        duck("CALL maniac_attach('shop.maniac', lake := 'lake', schema := 'order')")
        duck("""CALL lake.set_option('data_inlining_row_limit', 50, schema => 'order',
            table_name => 'my "t.able')""")

        app.execute('INSERT INTO "my ""t.able" VALUES (1)')
        duck("CALL maniac_wait('order')")

        limits = "SELECT DISTINCT value FROM lake.options() WHERE option_name = 'data_inlining_row_limit'"
        assert duck(limits) == [("0",)]


@case
def a_catalog_that_duckdb_does_not_report_is_refused():
    """Without its secret, the lake's default location has only the catalog of another lake."""
    for tools in OLD, NEW:
        os.chdir(tempfile.mkdtemp(dir="."))
        shop()
        duck = DuckDB("both.ducklake", "DATA_PATH 'first'", tools=tools)
        duck("""DETACH lake; CREATE SECRET second (TYPE ducklake, METADATA_PATH 'both.ducklake',
                METADATA_SCHEMA 'second', DATA_PATH 'second');
            ATTACH 'ducklake:second' AS lake; DROP SECRET second""")

        refused(duck, ATTACH, "METADATA_SCHEMA in the ATTACH itself")

        duck(
            f"DETACH lake; ATTACH 'ducklake:both.ducklake' AS lake (METADATA_SCHEMA 'second'); {ATTACH}"
        )
        assert duck(f"SELECT count(*) FROM {METADATA}.main.ducklake_snapshot") == [(1,)]


@case
def smoke_the_new_shell_ends_beside_a_busy_mirror():
    """However a script ends, its output is complete. Only a failed one leaves a log, as ever."""
    app = shop()
    start = f"""LOAD '{NEW}/ducklake.duckdb_extension'; LOAD '{DIST}/maniac.duckdb_extension';
        ATTACH 'ducklake:lake.ducklake' AS lake;
        CALL maniac_attach('shop.maniac', lake := 'lake', mode := 'streaming');
        CALL maniac_attach('shop.maniac', schema := 'native', mode := 'streaming');
        SELECT sleep_ms(100); SELECT 'the answer';"""
    for ending, code in ("", 0), (".quit", 0), (".open other.duckdb", 0), ("FROM missing", 1):
        flags = ["-unsigned", "-bail", "-list", "-noheader", "-no-init", "olap.duckdb"]
        shell = subprocess.Popen(
            [NEW / "duckdb", *flags, "-c", start, "-c", ending],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        while shell.poll() is None:
            app.execute("INSERT INTO t(amount) VALUES (1)")
            time.sleep(0.005)

        output, errors = shell.communicate()
        assert (shell.returncode, output.splitlines()[-1:]) == (code, ["the answer"]), errors
        assert "maniac:" not in errors, errors
        assert code or not [name for name in os.listdir() if name.endswith(".wal")], ending


run_case(globals())
