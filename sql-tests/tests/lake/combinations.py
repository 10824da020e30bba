"""Mirrors stay equal to SQLite, without a repair, under combinations of their options.

Each combination has a table for every kind of key, and lives through `Life.run`. The parts of
`all_pairs` form a set in which every possible pair of levels occurs. `random_triples` runs
MANIAC_CASES combinations, by MANIAC_SEED.

A failure prints its combination, which is a valid second argument in place of a case's name.
"""

import contextlib
import json
import os
import pathlib
import random
import sqlite3
import sys
import tempfile
import traceback

from cases import case, run_case
from covering import select
from lake_catalog import TOOLS, DuckDB, Postgres, SqlError, eventually, open_store
from lake_consumer import Consumer
from repairs import assert_repaired

HOME = os.getcwd()
METADATA = "__ducklake_metadata_lake"

# A name with a dot is an option, by its section in docs/config.schema.json. None leaves it out.
FACTORS = {
    "target": ["lake", "tiers", "native"],
    "catalog": ["duckdb", "sqlite", "postgres"],
    "data_path": ["relative", "absolute", "file", "s3"],
    "source": ["store", "plain file"],
    "mapping_given": ["at the attach", "by maniac_map", "by maniac_evolve", "at a later attach"],
    "workload": ["appended", "mixed"],
    "schema_change": ["add", "drop", "retype"],
    "restart": ["detach", "kill"],
    "mirror.branch": [None, "dev"],
    "mirror.base_mirror": [None, "base"],
    "mirror.keyfile": [None, "key"],
    "mirror.store_dir": [None, "elsewhere.maniac"],
    "mirror.schema": [None, "renamed"],
    "mirror.database": [None, "second"],
    "mirror.tables": [None, ["by_*", "clock"]],
    "mirror.exclude_tables": [None, ["ignored"]],
    "mirror.on_mismatch": [None, "null", "error", "round", "widen"],
    "mirror.time_zone": [None, "UTC"],
    "mirror.routing": [None, True],
    "ingestion.mode": [None, "streaming"],
    "ingestion.batch_size": [None, 2],
    "ingestion.batch_interval": [None, "1 hour"],
    "maintenance.maintenance_interval": [None, "1 second", "0 seconds"],
    "maintenance.snapshot_retention": [None, "0 seconds"],
    "maintenance.thin_after": [None, "0 seconds"],
    "maintenance.iceberg": [None, True],
    "tiers.hot_for": [None, "1 day"],
    "tiers.cold_path": [None, "cold"],
    "tiers.cold_after": [None, "0 seconds"],
    "tiers.flush_rows": [None, 10],
    "tiers.flush_interval": [None, "1 second"],
    "tiers.dirty_percent": [None, 0],
    "tiers.temperature_half_life": [None, "1 minute"],
    "tiers.temperature_rows": [None, 20],
    "tiers.temperature_weights": [None, {"size": 0}],
    "tiers.age_column": [None, "created"],
    "tiers.keep_hot": [None, "amount < 20"],
    "duckdb.memory_limit": [None, "1GB"],
    "duckdb.threads": [None, 1],
    "duckdb.temp_directory": [None, "spill"],
    "mapping.target": [None, "{}_mapped"],
    "mapping.schema": [None, "aliases"],
    "mapping.columns": [None, ["id", "region", "created", "amount", "e*"]],
    "mapping.exclude_columns": [None, ["secret"]],
    "mapping.filter": [None, "amount % 5 <> 0"],
    "mapping.partition_by": [None, ["region"], ["year(created)", "bucket(2, amount)"]],
    "mapping.sort_by": [None, ["amount"], ["region DESC", "amount"]],
    "mapping.indexes": [None, ["region"]],
    "mapping.history_table": [None, "{}_history"],
    "mapping.soft_delete_table": [None, "{}_all"],
    "mapping.rename": [None, {"id": "code"}],
    "mapping.computed": [None, {"twice": "amount * 2"}],
}
EXCUSED = {
    "mirror.lake": "the factor `target` sets it",
    "tiers.tiered": "the factor `target` sets it",
    "mirror.admit": "the factor `schema_change` sets it",
    "mirror.allow_plaintext": "the factor `mirror.keyfile` sets it",
    "mapping.keep_snapshots": "the factors that choose columns set it",
    "mapping.history_values": "it concerns a second mapping; see lake/form_changes.py",
    "tenants.branches": "it chooses ordinary mirrors; see mirror/tenants.py",
    "tenants.combine": "it adds views over ordinary mirrors; see mirror/tenants.py",
    "tenants.threads": "it schedules ordinary mirrors; see mirror/tenants.py",
    "tenants.tenant_config": "it chooses the options of ordinary mirrors; see mirror/tenants.py",
}
SAMPLE = [
    {"mapping.sort_by": ["amount"]},
    {
        "target": "tiers",
        "catalog": "sqlite",
        "data_path": "file",
        "mapping_given": "by maniac_map",
        "mirror.time_zone": "UTC",
        "schema_change": "retype",
        "mapping.partition_by": ["region"],
        "mapping.sort_by": ["region DESC", "amount"],
    },
]

# The definition of each table's key, and its columns in the mirror.
TABLES = {
    "by_integer": ("id INTEGER PRIMARY KEY", "", ["id"]),
    "by_text": ("id TEXT PRIMARY KEY", "", ["id"]),
    "by_pair": ("shop TEXT DEFAULT 'x', id INTEGER", ", PRIMARY KEY (shop, id)", ["shop", "id"]),
    "by_nothing": ("id INTEGER", "", ["_rowid_"]),
}
COLUMNS = "region INTEGER, created TIMESTAMP, amount INTEGER, note TEXT, secret TEXT"


def applies(name, levels):
    """Returns true if the product accepts a factor beside these levels of the earlier ones."""
    target = levels.get("target")
    if name in ("catalog", "data_path") or name.startswith("maintenance."):
        return target != "native"
    if name == "tiers.cold_after":
        return bool(levels.get("tiers.cold_path"))
    if name in ("tiers.temperature_rows", "tiers.temperature_weights"):
        return bool(levels.get("tiers.temperature_half_life"))
    if name.startswith("tiers."):
        return target == "tiers"
    conditions = {
        "mirror.branch": levels.get("source") == "store",
        "mirror.base_mirror": target != "tiers" and bool(levels.get("mirror.branch")),
        "mirror.keyfile": levels.get("source") == "store",
        "mirror.store_dir": levels.get("source") == "plain file",
        "mirror.database": target != "lake",
        "mapping.partition_by": target != "native",
        "mapping.indexes": target == "native",
        "mapping.soft_delete_table": not levels.get("mapping.history_table"),
    }
    return conditions.get(name, True)


def to_sql(value):
    """Returns a value of an option as a literal of DuckDB."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {to_sql(item)}" for key, item in value.items()) + "}"
    return repr(value)


def to_toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {to_toml(item)}" for key, item in value.items()) + "}"
    return json.dumps(value)


def arguments(options):
    return "".join(f", {name} := {to_sql(value)}" for name, value in options.items())


class Application:
    """The source. Each commit changes all of `TABLES` alike, and advances the table `clock`."""

    def __init__(self, levels):
        self.has_instants = levels.get("mirror.time_zone") == "UTC"
        self.rng = random.Random(1)
        self.numbers = []
        self.next_number = 1
        self.clock = 0
        self.path = "shop.db" if levels["source"] == "plain file" else "shop.maniac"
        self.sqlite = self._open(levels)

        self.sqlite.execute("CREATE TABLE clock AS SELECT 0 AS n")
        self.sqlite.execute("CREATE TABLE ignored(n INTEGER)")
        for table in TABLES:
            self.sqlite.execute(self._definition(table, table, COLUMNS))
        self.commit(inserts=40)
        if branch := levels.get("mirror.branch"):
            self.sqlite.execute("SELECT maniac_branch_create(?)", [branch])
            self.sqlite.close()
            self.sqlite = self._open(levels, f"&branch={branch}")
            self.commit(inserts=2, updates=2)

    def _open(self, levels, parameters=""):
        if levels["source"] == "plain file":
            plain = sqlite3.connect(self.path, isolation_level=None)
            plain.execute("PRAGMA journal_mode = WAL")
            return plain
        if keyfile := levels.get("mirror.keyfile"):
            pathlib.Path(keyfile).write_text("ab" * 32)
            parameters += f"&keyfile={keyfile}"
        return open_store(parameters=parameters)

    @staticmethod
    def _definition(table, name, columns):
        key, constraint, _ = TABLES[table]
        return f"CREATE TABLE {name}({key}, {columns}{constraint})"

    @staticmethod
    def _key(table, number):
        """Text keys are not in the order of their insertion."""
        return f"k{number * 7919 % 10007}" if table == "by_text" else number

    @contextlib.contextmanager
    def _transaction(self):
        self.sqlite.execute("BEGIN")
        yield
        self.clock += 1
        self.sqlite.execute("UPDATE clock SET n = ?", [self.clock])
        self.sqlite.execute("COMMIT")

    def commit(self, inserts=0, updates=0, deletes=0):
        """Inserts new rows, and updates and deletes random ones."""
        changed = self.rng.sample(self.numbers, updates + deletes)
        amounts = {number: self.rng.randrange(100) for number in changed[:updates]}
        deleted = changed[updates:]
        new = range(self.next_number, self.next_number + inserts)
        self.next_number += inserts
        self.numbers = [number for number in [*self.numbers, *new] if number not in deleted]

        with self._transaction():
            for table in TABLES:
                for number in new:
                    self.sqlite.execute(
                        f"INSERT INTO {table}(id, region, created, amount, secret) VALUES (?, ?, ?, ?, 's')",
                        [
                            self._key(table, number),
                            number % 2,
                            f"{2020 + number // 60}-01-02 03:04:05",
                            number * 37 % 101,
                        ],
                    )
                for number, amount in amounts.items():
                    self.sqlite.execute(
                        f"UPDATE {table} SET amount = ?, region = 1 - region WHERE id = ?",
                        [amount, self._key(table, number)],
                    )
                for number in deleted:
                    key = self._key(table, number)
                    self.sqlite.execute(f"DELETE FROM {table} WHERE id = ?", [key])

    def change_schema(self, kind):
        """Adds a column, drops one, or changes the type of one by which layouts are defined."""
        with self._transaction():
            for table in TABLES:
                if kind == "add":
                    self.sqlite.execute(f"ALTER TABLE {table} ADD extra INTEGER DEFAULT 7")
                elif kind == "drop":
                    self.sqlite.execute(f"ALTER TABLE {table} DROP note")
                else:
                    columns = COLUMNS.replace("region INTEGER", "region TEXT")
                    self.sqlite.execute(self._definition(table, "new", columns))
                    self.sqlite.execute(f"INSERT INTO new SELECT * FROM {table}")
                    self.sqlite.execute(f"DROP TABLE {table}")
                    self.sqlite.execute(f"ALTER TABLE new RENAME TO {table}")

    def rows(self, table, mapping):
        """Returns SQLite's own answer for a mapped table: its column names, and its sorted rows."""
        key = TABLES[table][2]
        names = [row[1] for row in self.sqlite.execute(f"PRAGMA table_info({table})")]
        if "columns" in mapping:
            names = [name for name in names if name not in ("note", "secret")]
        names = [name for name in names if name not in mapping.get("exclude_columns", [])]
        expressions = {mapping.get("rename", {}).get(name, name): name for name in names + key}
        expressions |= mapping.get("computed", {})
        if self.has_instants:
            expressions["created"] = "created || '+00'"

        columns = sorted(expressions)
        selected = ", ".join(expressions[column] for column in columns)
        query = f"SELECT {selected} FROM {table} WHERE {mapping.get('filter', 'true')}"
        return columns, sorted(self.sqlite.execute(query), key=repr)


class Life:
    """One combination: an application, its mirror, and a consumer of each table."""

    def __init__(self, levels):
        self.levels = levels
        self.has_lake = levels["target"] != "native"
        self.is_tiered = levels["target"] == "tiers"
        self.app = Application(levels)
        self.name = self._mirror_name()
        self.catalog = self._catalog()
        #: The columns and rows of each table, by the application's clock.
        self.past = {}
        self.consumers = {}

    def run(self):
        self.start_duckdb()
        self.attach_with_mappings()
        self.check()
        if self.has_lake:
            [(first_snapshot,)] = self.duck("SELECT id::BIGINT FROM lake.current_snapshot()")

        # Many small files are compacted after a deletion has built the index of keys.
        updates = 2 if self.levels["workload"] == "mixed" else 0
        for _ in range(8):
            self.commit(inserts=8, updates=updates)
        self.commit(deletes=1)
        self.maintain()
        self.commit(updates=6, deletes=6)
        self.check()

        self.app.change_schema(self.levels["schema_change"])
        self.commit(inserts=8)
        self.check()

        # The same happens with the compaction of another client.
        for _ in range(2):
            self.commit(inserts=8, updates=updates)
        self.commit(deletes=1)
        self.compact_as_another_client()
        self.commit(updates=8, deletes=8)
        self.check()

        self.stop_duckdb()
        for _ in range(3):
            self.commit(inserts=4, updates=2, deletes=2, is_mirrored=False)
        self.start_duckdb()
        self.attach()
        self.commit(deletes=40)
        self.maintain()
        self.commit(inserts=8, updates=6, deletes=6)
        self.check()
        if self.has_lake:
            self.check_snapshots(first_snapshot)

    def _section(self, section):
        """Returns the options of a section that the combination gives."""
        options = {}
        for name, value in self.levels.items():
            if name.startswith(f"{section}.") and value is not None:
                options[name.removeprefix(f"{section}.")] = value
        return options

    def _mirror_name(self):
        mirror = self._section("mirror")
        default = f"shop__{mirror['branch']}" if "branch" in mirror else "shop"
        return mirror.get("schema", default)

    def _catalog(self):
        kind = self.levels.get("catalog", "duckdb")
        if kind == "postgres":
            return Postgres().catalog
        return {"duckdb": "lake.ducklake", "sqlite": "sqlite:catalog.sqlite"}[kind]

    def mapping(self, table):
        mapping = self._section("mapping")
        for option in "target", "history_table", "soft_delete_table":
            if option in mapping:
                mapping[option] = mapping[option].format(table)
        if mapping.keys() & {"columns", "exclude_columns"}:
            mapping["keep_snapshots"] = True
        # Soft deletes need a primary key.
        if table == "by_nothing":
            mapping.pop("soft_delete_table", None)
        return mapping

    def mirror_table(self, table):
        return self.mapping(table).get("target", table)

    def connect(self, **keywords):
        """Starts a DuckDB process that has the lake attached."""
        folder = os.getcwd()
        form = self.levels.get("data_path", "relative")
        path = {
            "relative": "files",
            "absolute": f"{folder}/files",
            "file": f"file://{folder}/files/",
            "s3": f"s3://lake/{os.path.basename(folder)}/",
        }[form]
        setup = ""
        if form == "s3":
            setup = f"""LOAD '{TOOLS}/httpfs.duckdb_extension';
                CREATE SECRET (TYPE s3, KEY_ID 'test', SECRET 'test', REGION 'us-east-1',
                    ENDPOINT '{os.environ["S3_ADDRESS"]}', USE_SSL false, URL_STYLE 'path')"""
        return DuckDB(self.catalog, f"DATA_PATH '{path}'", setup=setup, **keywords)

    def start_duckdb(self):
        self.duck = self.connect(database="olap.duckdb")
        self.duck("ATTACH 'second.duckdb'")

    def stop_duckdb(self):
        if self.levels["restart"] == "detach":
            self.duck(f"CALL maniac_detach('{self.name}')")
            self.duck.exit()
        else:
            self.duck.kill()

    def attach(self, is_mapped=True, **more):
        options = {}
        for section in "mirror", "ingestion", "maintenance", "tiers":
            options |= self._section(section)
        if self.has_lake:
            options["lake"] = "lake"
        if self.is_tiered:
            options["tiered"] = True
        if self.levels["schema_change"] == "add":
            options["admit"] = ["*.extra"]
        if "keyfile" in options:
            options["allow_plaintext"] = True
        if "cold_path" in options:
            options["cold_path"] = os.path.abspath(options["cold_path"])
        names = [self.mirror_table(table) if is_mapped else table for table in TABLES]
        for option in options.keys() & {"age_column", "keep_hot"}:
            options[option] = dict.fromkeys(names, options[option])

        if "base_mirror" in options:
            shared = ("keyfile", "allow_plaintext", "admit", "lake", "database")
            shared += ("on_mismatch", "time_zone")
            base = {name: options[name] for name in shared if name in options}
            base["config"] = "base.toml" if is_mapped else "plain.toml"
            self.duck(f"CALL maniac_attach('shop.maniac', schema := 'base'{arguments(base)})")
        self.duck(f"CALL maniac_attach('{self.app.path}'{arguments(options | more)})")

    def attach_with_mappings(self):
        tables = {table: self.mapping(table) for table in TABLES}
        limits = f"duckdb = {to_toml(self._section('duckdb'))}\n"
        pathlib.Path("plain.toml").write_text(limits)
        pathlib.Path("mapped.toml").write_text(f"{limits}tables = {to_toml(tables)}")
        # A name in another schema can show only one mirror's table.
        base = {table: mapping | {"schema": "base_aliases"} for table, mapping in tables.items()}
        pathlib.Path("base.toml").write_text(f"{limits}tables = {to_toml(base)}")

        given = self.levels["mapping_given"]
        if given == "at the attach":
            self.attach(config="mapped.toml")
            return
        self.attach(is_mapped=False, config="plain.toml")
        if given == "at a later attach":
            self.duck.kill()
            self.start_duckdb()
            self.attach(config="mapped.toml")
            return
        for table, mapping in tables.items():
            function = given.removeprefix("by ")
            self.duck(f"CALL {function}('{self.name}', '{table}'{arguments(mapping)})")
        if given == "by maniac_evolve":
            status = f"SELECT error FROM maniac_evolve_status('{self.name}', wait := true)"
            assert not any(error for (error,) in self.duck(status)), self.duck(status)

    def record(self):
        self.past[self.app.clock] = {
            table: self.app.rows(table, self.mapping(table)) for table in TABLES
        }

    def commit(self, is_mirrored=True, **changes):
        """Commits changes in SQLite, and by default waits until the lake has them."""
        self.record()
        self.app.commit(**changes)
        self.record()
        if is_mirrored:
            self.wait()

    def wait(self):
        self.duck(f"CALL maniac_wait('{self.name}')")
        if self.is_tiered:
            self.duck(f"CALL maniac_flush('{self.name}')")

    def maintain(self):
        if self.has_lake:
            self.duck(f"CALL maniac_maintain('{self.name}')")

    def compact_as_another_client(self):
        """Calls DuckLake's own merge and rewrite, in another process if the catalog admits one."""
        if not self.has_lake:
            return
        is_shared = self.levels["catalog"] == "postgres"
        other = self.connect(maniac=False) if is_shared else self.duck
        other("SET GLOBAL ducklake_max_retry_count = 0")
        calls = ["rewrite_data_files('lake', delete_threshold => 0)"]
        # See findings/ducklake-moved-file-stops-merges.sh.
        if not {"tiers.cold_path", "mapping.partition_by"} <= self.levels.keys():
            calls.insert(0, "merge_adjacent_files('lake')")
        for call in calls:
            # The call is repeated if it loses to the mirror's maintenance.
            eventually(lambda call=call: other(f"CALL ducklake_{call}") is not None, 20)
        other("RESET GLOBAL ducklake_max_retry_count")

    def assert_rows(self, relation, expected, condition="true"):
        columns, rows = expected
        actual = self.duck(f"SELECT {', '.join(columns)} FROM {relation} WHERE {condition}")
        missing = set(rows) - set(actual)
        surplus = set(actual) - set(rows)
        assert sorted(actual, key=repr) == rows, f"{relation} lacks {missing}, and has {surplus}"

    def check(self):
        """Compares all that readers see with SQLite."""
        self.record()
        self.wait()
        native = self._section("mirror").get("database", "olap")
        databases = {"native": [native], "lake": ["lake"], "tiers": [native, "lake"]}
        for table, expected in self.past[self.app.clock].items():
            mapping = self.mapping(table)
            name = self.mirror_table(table)
            [database, *_] = databases[self.levels["target"]]
            described = self.duck(f"DESCRIBE {database}.{self.name}.{name}")
            assert sorted(row[0] for row in described) == expected[0], described
            for each in databases[self.levels["target"]]:
                self.assert_rows(f"{each}.{self.name}.{name}", expected)
            if "schema" in mapping:
                self.assert_rows(f"{database}.{mapping['schema']}.{name}", expected)
            self.check_history(f"{database}.{self.name}", mapping, expected)

            # An overlay over the base mirror is a view, which has neither files nor `snapshot_id`.
            if self.has_lake and self.is_table(name):
                self.check_consumer(table, expected)
                self.check_layout(name, mapping)

        status = self.duck(
            "SELECT DISTINCT errors, last_error, stopped_tables FROM maniac_status()"
        )
        assert status == [(0, None, None)], status
        assert_repaired()

    def check_history(self, schema, mapping, expected):
        if "history_table" in mapping:
            self.assert_rows(f"{schema}.{mapping['history_table']}", expected, "to_version IS NULL")
        if "soft_delete_table" in mapping:
            name = mapping["soft_delete_table"]
            self.assert_rows(f"{schema}.{name}", expected, "deleted_version IS NULL")

    def table_id(self, name):
        return f"""SELECT table_id FROM {METADATA}.ducklake_table AS t
            JOIN {METADATA}.ducklake_schema USING (schema_id)
            WHERE t.end_snapshot IS NULL AND table_name = '{name}' AND schema_name = '{self.name}'"""

    def is_table(self, name):
        is_table = bool(self.duck(self.table_id(name)))
        assert is_table or self.levels.get("mirror.base_mirror")
        return is_table

    def check_consumer(self, table, expected):
        name = self.mirror_table(table)
        if table not in self.consumers:
            renamed = self.mapping(table).get("rename", {})
            key = [renamed.get(column, column) for column in TABLES[table][2]]
            self.consumers[table] = Consumer(self.duck, name, key, self.name)
        consumer = self.consumers[table]
        consumer.catch_up(self.duck)
        # Only the change of the schema may cost a full copy.
        assert consumer.refusals <= 1

    def check_layout(self, name, mapping):
        """Requires that each file has one partition, and that its rows are in the mapping's order."""
        table = f"lake.{self.name}.{name}"
        if order := mapping.get("sort_by"):
            keys = ", ".join(order)
            unsorted = self.duck(f"""SELECT filename FROM {table} QUALIFY
                row_number() OVER (PARTITION BY filename ORDER BY file_row_number)
                <> row_number() OVER (PARTITION BY filename ORDER BY {keys}, file_row_number)""")
            assert not unsorted, f"{name} has unsorted files: {set(unsorted)}"

        key_counts = self.duck(f"""SELECT DISTINCT count(partition_key_index)
            FROM (FROM {METADATA}.ducklake_data_file WHERE end_snapshot IS NULL)
            LEFT JOIN {METADATA}.ducklake_partition_column USING (table_id, partition_id)
            WHERE table_id = ({self.table_id(name)}) GROUP BY data_file_id""")
        assert key_counts == [(len(mapping.get("partition_by", [])),)], f"{name}: {key_counts}"

    def check_snapshots(self, first_snapshot):
        """Compares each remaining snapshot with SQLite at its clock, after the mirror has ended."""
        self.duck.kill()
        self.duck = self.connect(maniac=False)
        snapshots = self.duck(
            f"SELECT snapshot_id FROM lake.snapshots() WHERE snapshot_id >= {first_snapshot}"
        )
        assert snapshots
        for (snapshot,) in snapshots:
            at = f"AT (VERSION => {snapshot})"
            [(clock,)] = self.duck(f"SELECT n FROM lake.{self.name}.clock {at}")
            for table, expected in self.past[clock].items():
                self.assert_rows(f"lake.{self.name}.{self.mirror_table(table)} {at}", expected)


def check_options():
    """A new option must become a factor, or be excused."""
    schema = json.loads((TOOLS.parent.parent / "docs/config.schema.json").read_text())
    sections = schema["properties"]
    sections["mapping"] = sections.pop("tables")["additionalProperties"]
    # Materialized views have random tests of their own.
    del sections["views"]
    options = {
        f"{name}.{key}" for name, section in sections.items() for key in section["properties"]
    }
    listed = {name for name in FACTORS if "." in name} | EXCUSED.keys()
    assert options == listed, f"add these to FACTORS or EXCUSED, or remove them: {options ^ listed}"


def main(selection):
    failures = 0
    for levels in select(selection, FACTORS, SAMPLE, applies):
        os.chdir(tempfile.mkdtemp(dir=HOME))
        given = {name: level for name, level in levels.items() if level is not None}
        life = Life(given)
        try:
            life.run()
        except (AssertionError, SqlError):
            failures += 1
            print(f"{traceback.format_exc()}in the combination {given}\n", file=sys.stderr)
        life.duck.kill()
    sys.exit(failures)


@case
def smoke_every_option_is_a_factor_or_excused():
    check_options()


@case
def smoke_a_sample():
    main("sample")


@case(server="s3", torture="slow")
def all_pairs_part_1():
    main("pairs:1/8")


@case(server="s3", torture="slow")
def all_pairs_part_2():
    main("pairs:2/8")


@case(server="s3", torture="slow")
def all_pairs_part_3():
    main("pairs:3/8")


@case(server="s3", torture="slow")
def all_pairs_part_4():
    main("pairs:4/8")


@case(server="s3", torture="slow")
def all_pairs_part_5():
    main("pairs:5/8")


@case(server="s3", torture="slow")
def all_pairs_part_6():
    main("pairs:6/8")


@case(server="s3", torture="slow")
def all_pairs_part_7():
    main("pairs:7/8")


@case(server="s3", torture="slow")
def all_pairs_part_8():
    main("pairs:8/8")


@case(server="s3", torture="random, and slow")
def random_triples():
    main("triples")


if sys.argv[2].isidentifier():
    run_case(globals())
else:
    main(sys.argv[2])
