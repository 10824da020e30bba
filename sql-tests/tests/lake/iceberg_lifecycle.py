"""Publishing to Iceberg under maintenance, restarts and kills. PyIceberg reads."""

import contextlib
import csv
import os
import pathlib
import random
import select
import subprocess
import sys
import time
import urllib.error
import urllib.request

from iceberg_readers import (
    DIST,
    LAKE,
    PROPERTIES,
    PyIceberg,
    assert_no_garbage,
    assert_rows,
    assert_snapshot,
    assert_snapshots,
    copies,
    entries,
    head,
    numbers,
    open_store,
    refused,
    rows,
    start_duckdb,
    tuples,
    version_of,
)
from polling import eventually

# isort: split
# iceberg_readers has put this package on the path.
from pyiceberg.table import StaticTable

from cases import case, run_case
from hosts import TOOLS

SEED = int(os.environ.get("MANIAC_SEED", 1))
SCALE = int(os.environ.get("MANIAC_SCALE", 1))
ORDERS = f"""CREATE TABLE t(id INTEGER PRIMARY KEY, k INTEGER, v TEXT);
    INSERT INTO t SELECT i, i % 5, 'row ' || i FROM {numbers(1000)};"""
ATTACH = "CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0{})"
PURGE = "CALL maniac_maintain('shop', older_than := 0)"
GROUPS = "SELECT k, count(*) AS n, sum(id) AS total, avg(id) AS mean FROM t GROUP BY k"


def start(options=", iceberg := true", setup=ORDERS):
    """Returns a store, a function that runs SQL in its mirror's DuckDB, and an Iceberg reader."""
    db = open_store("shop")
    db.execute(setup)
    run, url = start_duckdb()
    run(ATTACH.format(options))
    return db, run, PyIceberg(url)


def append(db, count=300):
    """Inserts `count` rows in one commit."""
    db.execute(f"INSERT INTO t(k, v) SELECT i % 5, 'more' FROM {numbers(count)}")


def files():
    """Returns the paths of all files of the lake."""
    return {path for path in pathlib.Path("lake files").rglob("*") if path.is_file()}


def maintenance():
    """Files survive while a snapshot needs them, whichever mirror cleans, and no longer."""
    db, run, reader = start()
    run(
        "CALL maniac_attach('shop.maniac', lake := 'lake', schema := 'other', maintenance_interval := 0)"
    )
    for _ in range(8):
        append(db)
        run("CALL maniac_wait('shop')")
    run("CALL maniac_iceberg('shop')")
    before = entries(reader.table("shop", "t"))[0]

    # The snapshots survive a merge, a rewrite, and cleanups by DuckLake and by another mirror.
    assert ("merge", "t") in [row[:2] for row in run("CALL maniac_maintain('shop')")]
    db.execute("DELETE FROM t WHERE id % 2")
    run("CALL maniac_wait('shop'); CALL maniac_maintain('shop'); CALL maniac_detach('shop')")
    run(
        "CALL ducklake_expire_snapshots('lake', older_than => now()); CALL maniac_maintain('other', older_than := 0)"
    )
    run("CALL ducklake_cleanup_old_files('lake', older_than => now() + INTERVAL 1 DAY)")
    run(ATTACH.format(""))
    table = reader.table("shop", "t")
    assert len(table.snapshots()) == 4
    assert copies(table) == []
    assert_snapshots(table, "t")
    assert_snapshots(StaticTable.from_metadata(table.location(), PROPERTIES), "t")

    # The mirror's own cleanup removes the old snapshots and their files.
    run(PURGE)
    table = reader.table("shop", "t")
    assert len(table.snapshots()) == 1
    assert not any(table.io.new_input(file.file_path).exists() for file in before)
    assert_snapshots(table, "t")
    assert_no_garbage(run)

    # No table stays readable after it is dropped, or after publishing is turned off.
    db.execute("CREATE TABLE brief(id INTEGER PRIMARY KEY)")
    run("CALL maniac_iceberg('shop')")
    brief = reader.table("shop", "brief")
    db.execute("DROP TABLE brief")
    run(
        "CALL maniac_iceberg('shop'); CALL maniac_detach('shop');"
        + ATTACH.format(", iceberg := false")
    )
    for directory in brief.location(), table.location():
        with contextlib.suppress(FileNotFoundError):
            StaticTable.from_metadata(directory, PROPERTIES)
            raise AssertionError(f"{directory} is still readable")
    run(PURGE)
    assert reader.catalog.list_namespaces() == []
    refused(run, "CALL maniac_iceberg('shop')", "iceberg := true")
    assert_no_garbage(run)


@case(python="venv", lake="s3")
def maintenance_keeps_published_files_in_s3():
    maintenance()


@case(python="venv", lake="sqlite", torture="it repeats another case")
def maintenance_keeps_published_files_with_a_sqlite_catalog():
    maintenance()


@case(python="venv", lake="postgres", torture="it repeats another case")
def maintenance_keeps_published_files_with_a_postgres_catalog():
    maintenance()


@case(python="venv")
def cost():
    """A publication writes files only for what has changed."""
    db, run, reader = start(setup=ORDERS + "CREATE TABLE quiet(id INTEGER PRIMARY KEY)")
    run("CALL maniac_map('shop', 't', computed := {part: 'id // 5'}, partition_by := ['part'])")
    locations = dict(run("CALL maniac_iceberg('shop')"))
    before = files()

    # A restart publishes nothing.
    run("CALL maniac_detach('shop');" + ATTACH.format(""))
    assert dict(run("CALL maniac_iceberg('shop')")) == locations

    # A small commit writes a few files for its table, and none for the other.
    db.execute("DELETE FROM t WHERE id = 7; INSERT INTO t(id) VALUES (2000)")
    assert dict(run("CALL maniac_iceberg('shop')"))["quiet"] == locations["quiet"]
    written = sorted(
        path.name.split("-")[0] for path in files() - before if "shop.iceberg" in path.parts
    )
    assert written == ["00003", "deletes", "manifest", "manifest", "snap", "v3.metadata.json"], (
        written
    )
    table = reader.table("shop", "t")
    assert len(entries(table)[0]) == 202
    assert len(table.scan().to_arrow()) == 1000
    assert run("SELECT iceberg_version FROM maniac_status()") == [(head(db),)]


@case(python="venv")
def smoke_tables_have_what_spark_needs():
    """Asserts without Java what `iceberg_rules.py spark` depends on."""
    setup = """CREATE TABLE t(id INTEGER PRIMARY KEY, u UUID, tm TIME); CREATE TABLE docs(id INTEGER PRIMARY KEY, j JSON);
        INSERT INTO t VALUES (1, 'c0000000-0000-4000-8000-000000000000', '10:00:00'); INSERT INTO docs VALUES (1, '{}')"""
    db, run, reader = start(setup=setup)

    # UUIDs, times and JSON are plain strings.
    for name, column in ("t", "u"), ("t", "tm"), ("docs", "j"):
        table = reader.table("shop", name)
        [file] = entries(table)[0]
        stored = run(
            f"SELECT converted_type FROM parquet_schema('{file.file_path}') WHERE name = '{column}'"
        )
        assert str(table.schema().find_type(column)) == "string", column
        assert stored == [("UTF8",)], (column, stored)

    # The catalog answers a request for a metadata table with the error that Spark expects.
    try:
        answer = urllib.request.urlopen(
            f"{reader.catalog.uri}/v1/namespaces/shop%1Ft/tables/snapshots"
        )
    except urllib.error.HTTPError as error:
        answer = error
    assert b"NoSuchTableException" in answer.read()

    directory = pathlib.Path("lake files/shop.iceberg/t/metadata")

    def numbered():
        hint = (directory / "version-hint.text").read_text()
        return hint, sorted(file.name[:2] for file in directory.glob("v*.json"))

    # The numbers of the metadata files continue after publishing was turned off.
    assert numbered() == ("1", ["v1"])
    run("CALL maniac_detach('shop');" + ATTACH.format(", iceberg := false"))
    assert numbered() == ("0", ["v1"])
    run("CALL maniac_detach('shop');" + ATTACH.format(", iceberg := true"))
    assert numbered() == ("2", ["v1", "v2"])

    # A table of format 1 starts again, because its files may have other types.
    before = reader.table("shop", "t").metadata.table_uuid
    older = '{"metadata_number": null, "table": {"format": null}}'
    run("CALL maniac_detach('shop')")
    run(
        f"UPDATE __ducklake_metadata_lake.maniac_iceberg_tables SET history = json_merge_patch(history, '{older}')"
    )
    run(f"{ATTACH.format('')}; {PURGE}")
    assert reader.table("shop", "t").metadata.table_uuid != before
    assert_rows(
        tuples(StaticTable.from_metadata(str(directory.parent)).scan().to_arrow()),
        rows(db, "SELECT * FROM t"),
        "t",
    )
    assert_no_garbage(run)


def check_views(db, run, reader):
    """Requires that views and a history are published, and that a dropped view is withdrawn."""
    run(
        f"CALL maniac_view('shop', 'groups', '{GROUPS}'); CALL maniac_view('shop', 'few', 'SELECT id FROM t WHERE k = 1')"
    )
    run("CALL maniac_map('shop', 't', history_table := 'history')")

    for change in "DELETE FROM t WHERE id % 7 = 0", "UPDATE t SET k = 1 WHERE id < 20":
        db.execute(change)
        assert [name for name, _ in run("CALL maniac_iceberg('shop')")] == [
            "few",
            "groups",
            "history",
            "t",
        ]
        assert_rows(reader.read("shop", "groups"), rows(db, GROUPS), "groups")
        assert_rows(reader.read("shop", "few"), rows(db, "SELECT id FROM t WHERE k = 1"), "few")
        assert version_of(reader.table("shop", "groups").current_snapshot()) == head(db)
    assert_snapshots(reader.table("shop", "t"), "t")
    assert run("CALL maniac_iceberg('shop')") == run("CALL maniac_iceberg('shop')")

    run("CALL maniac_view_drop('shop', 'few'); CALL maniac_iceberg('shop')")
    assert not reader.catalog.table_exists("shop.few")


@case(python="venv")
def views():
    """Views, a history and a branch's mirror on a base mirror are published."""
    db, run, reader = start()
    check_views(db, run, reader)
    assert (
        len(reader.read("shop", "history"))
        == run("SELECT count(*) FROM lake.shop.history")[0][0]
        > 1000
    )

    rows(db, "SELECT maniac_branch_create('dev')")
    run("CALL maniac_map('shop', 't')")
    dev = open_store("shop", "&branch=dev")
    dev.execute("DELETE FROM t WHERE id > 900")
    run(
        "CALL maniac_attach('shop.maniac', branch := 'dev', lake := 'lake', base_mirror := 'shop', iceberg := true)"
    )
    assert_rows(
        reader.read("shop__dev", "t"), rows(dev, "SELECT * FROM t"), "a mirror on a base mirror"
    )


@case(python="venv")
def tiers():
    """A tiered mirror publishes its flushes, and follows files that move to the cold path."""
    db, run, reader = start(
        f", iceberg := true, tiered := true, flush_interval := '1 hour', hot_for := '1 second', cold_after := '2 seconds', cold_path := '{os.getcwd()}/cold', flush_rows := 100"
    )
    append(db)
    eventually(lambda: version_of(reader.table("shop", "t").current_snapshot()) == head(db))
    check_views(db, run, reader)
    assert (
        len(reader.read("shop", "history")) == run("SELECT count(*) FROM shop.history")[0][0] > 1000
    )

    def is_cold():
        return all("/cold/" in file.file_path for file in entries(reader.table("shop", "t"))[0])

    db.execute("DELETE FROM t WHERE id = 500")
    run("CALL maniac_iceberg('shop')")
    eventually(
        lambda: run("CALL maniac_maintain('shop', step := 'move')") is not None and is_cold()
    )
    run("CALL maniac_maintain('shop', step := 'clean', older_than := 0)")

    assert entries(reader.table("shop", "t"))[1]
    assert_snapshots(reader.table("shop", "t"), "t")


@case(python="venv")
def errors():
    """Wrong options are refused, and a failed publication is reported until it succeeds."""
    db, run, reader = start()

    def status():
        return run("SELECT state, last_error, iceberg_version FROM maniac_status()")[0]

    def failed_status():
        row = status()
        return row if row[0] == "Error" else False

    refused(
        run,
        "CALL maniac_attach('shop.maniac', schema := 'native', iceberg := true)",
        "give lake :=",
    )
    refused(run, ATTACH.format(", iceberg := false"), "iceberg is true, not the default")
    run("ATTACH 'ducklake:secret.ducklake' AS secret (DATA_PATH 'secret', ENCRYPTED)")
    refused(
        run,
        "CALL maniac_attach('shop.maniac', lake := 'secret', schema := 's', iceberg := true)",
        "is encrypted",
    )
    assert "iceberg = true" in run("FROM maniac_config('shop')")[0][0]

    # Scheduled maintenance publishes, reports its failure while batches continue, and recovers.
    run(
        "CALL maniac_detach('shop'); CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := '1 second')"
    )
    obstacle = pathlib.Path("lake files/shop.iceberg/t/data")
    obstacle.touch()
    db.execute("DELETE FROM t WHERE id = 1")
    _, error, version = eventually(failed_status)
    assert "publishing lake.shop to Iceberg: table t: cannot create" in error, error
    assert version < head(db), error
    append(db)
    run("CALL maniac_wait('shop')")
    obstacle.unlink()
    eventually(lambda: status()[::2] == ("Streaming", head(db)))
    assert_snapshots(reader.table("shop", "t"), "t")

    # Another mirror's cleanup removes the metadata of a mirror that was dropped.
    run("CALL maniac_detach('shop'); DROP SCHEMA lake.shop CASCADE")
    run(
        "CALL maniac_attach('shop.maniac', lake := 'lake', schema := 'next'); CALL maniac_maintain('next', older_than := 0)"
    )
    assert not any("shop.iceberg" in path.parts for path in files())


class Host:
    """A DuckDB process that can be killed."""

    def __init__(self, options):
        arguments = "-batch -unsigned -bail -init /dev/null -csv -noheader olap.db".split()
        self.process = subprocess.Popen(
            [TOOLS / "duckdb", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.run(f"LOAD '{DIST}/maniac.duckdb_extension'; {LAKE}; {ATTACH.format(options)}")
        self.reader = PyIceberg(self.run("CALL maniac_iceberg_serve(port := 0)")[0][0])

    def send(self, sql):
        """Starts `sql` without waiting. The shell prints a marker when it has finished."""
        print(f"{sql};\n.print @@", file=self.process.stdin, flush=True)

    def run(self, sql):
        """Runs `sql`, and returns its rows as texts."""
        self.send(sql)
        lines = []
        while (line := self.process.stdout.readline()) != "@@\n":
            assert line, f"DuckDB has failed at: {sql}"
            lines.append(line.strip())
        return list(map(tuple, csv.reader(lines)))

    def kill_during(self, sql, dice):
        """Kills the process while it runs `sql`, most often just after it has written a file."""

        def count():
            return len(list(pathlib.Path("lake files/shop.iceberg").glob("*/*/*")))

        def is_done():
            return select.select([self.process.stdout], [], [], 0.0005)[0]

        before = count()
        files = dice.randrange(1, 6)
        self.send(sql)
        deadline = time.monotonic() + dice.choice([0.05, 0.3, 60, 60, 60])
        while abs(count() - before) < files and time.monotonic() < deadline and not is_done():
            pass
        self.process.kill()
        self.process.wait()


def random_change(db, dice, number):
    """Returns a random change of rows or of the schema. `number` makes values and names unique."""
    tables = [name for (name,) in rows(db, "SELECT name FROM sqlite_schema ORDER BY 1")]
    free = sorted({"t", "u", "w"} - {*tables})
    if not tables or (free and dice.random() < 0.1):
        return f"CREATE TABLE {dice.choice(free)}(id INTEGER PRIMARY KEY, k INTEGER, v TEXT)"

    table = dice.choice(tables)
    columns = [
        name for (name,) in rows(db, "SELECT name FROM pragma_table_info(?) WHERE NOT pk", table)
    ]
    column = dice.choice(columns)
    some = f"id % {dice.choice([2, 9, 101])} = {dice.randrange(2)}"
    name = dice.choice([name for name in ("k", "v", f"c{number}") if name not in columns])
    insert = f"INSERT INTO {table}({column}) SELECT i * {number} FROM {numbers(dice.choice([1, 20, 300]))}"
    default = dice.choice(["", f" DEFAULT {number}"])
    return dice.choice(
        [
            *[insert] * 6,
            *[
                f"UPDATE {table} SET {column} = {number} WHERE {some}",
                f"DELETE FROM {table} WHERE {some}",
            ]
            * 3,
            f"UPDATE {table} SET {column} = 'text' WHERE {some}",
            *[f"ALTER TABLE {table} ADD {name} {dice.choice(['INTEGER', 'TEXT'])}{default}"] * 2,
            f"ALTER TABLE {table} RENAME {column} TO {name}",
            f"ALTER TABLE {table} DROP {column}" if len(columns) > 1 else f"DELETE FROM {table}",
            dice.choice(
                [f"DROP TABLE {table}", *(f"ALTER TABLE {table} RENAME TO {new}" for new in free)]
            ),
        ]
    )


def history(options):
    """Every listed snapshot equals SQLite at its version, after any change, maintenance or kill."""
    dice = random.Random(f"{SEED}{options}")
    db = open_store("shop")
    db.execute(ORDERS)
    host = Host(", iceberg := true" + options)
    checked = set()
    listed = {}
    steps = ["rewrite", "merge"]
    commands = ["CALL maniac_iceberg('shop')"] * 5 + [
        f"CALL maniac_maintain('shop', step := '{step}')" for step in steps
    ]
    commands += [
        "CALL maniac_maintain('shop')",
        "CALL maniac_maintain('shop', step := 'clean', older_than := 0)",
        PURGE,
    ]

    for step in range(6 * SCALE):
        for number in range(step * 5, step * 5 + dice.randint(1, 5)):
            change = random_change(db, dice, number + 1)
            db.execute(change)
            print(change, file=sys.stderr)

        # Run a command. In every third step, the process is killed during it.
        command = dice.choice(commands)
        print(command, file=sys.stderr)
        host.run(f"CALL maniac_{'flush' if options and dice.random() < 0.5 else 'wait'}('shop')")
        is_killed = step % 3 == 1
        if is_killed:
            print("kill", file=sys.stderr)
            host.kill_during(command, dice)
            # Only a cleanup without a grace period removes the files of a table that was dropped.
            if command != PURGE:
                for name, table in listed.items():
                    assert_snapshots(StaticTable.from_metadata(table.location()), name)
            host = Host(options)
        else:
            host.run(command)

        # Check each snapshot once, and again after a cleanup.
        listed = {
            name: host.reader.table("shop", name)
            for _, name in host.reader.catalog.list_tables("shop")
        }
        if "older_than" in command:
            checked = set()
        for name, table in listed.items():
            for snapshot in table.snapshots():
                if snapshot.snapshot_id not in checked:
                    assert_snapshot(table, name, snapshot)
                    checked.add(snapshot.snapshot_id)

        # After a publication, the tables are those of SQLite's head.
        if "maniac_iceberg" in command and not is_killed:
            assert sorted(listed) == [
                name for (name,) in rows(db, "SELECT name FROM sqlite_schema ORDER BY 1")
            ]
            for name, table in listed.items():
                published = [tuple(map(str, row)) for row in tuples(table.scan().to_arrow())]
                assert_rows(
                    published,
                    [map(str, row) for row in rows(db, f"SELECT * FROM {name}")],
                    f"{name} at the head",
                )

    assert host.run("SELECT state, errors FROM maniac_status()")[0][1] == "0", host.run(
        "FROM maniac_status()"
    )
    host.run(PURGE)
    assert_no_garbage(host.run)
    host.process.communicate()


@case(python="venv")
def random_histories_equal_sqlite():
    history("")


@case(python="venv", torture="it repeats another case")
def random_tiered_histories_equal_sqlite():
    history(", tiered := true, flush_interval := '1 hour', hot_for := '1 second'")


run_case(globals())
