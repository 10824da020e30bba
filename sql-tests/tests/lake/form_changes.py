"""A mirror keeps its definition and its history through changes of its form.

Each combination makes two changes. The DuckDB process ends right after each, or during it, and the
next one may get an older database file. Then these must hold:

- An excluded value is in no file that was written after its exclusion.
- The definition is the last one that was acknowledged, or one that was in flight.
- The history has every state, or reports a gap.

The second argument selects the combinations, as that of `combinations.py` does.
"""

import contextlib
import dataclasses
import os
import pathlib
import random
import re
import shutil
import sys
import tempfile
import threading
import tomllib
import traceback

from cases import case, run_case
from covering import select
from lake_catalog import DuckDB, SqlError, open_store
from repairs import assert_repaired

HOME = os.getcwd()
CHANGES = [
    "move",
    "tiers",
    "mapping",
    "view",
    "evolution",
    "resync",
    "merged migration",
    "pruned store",
]
FACTORS = {
    "form": ["native", "lake", "tiers"],
    "catalog": ["duckdb", "sqlite"],
    "key": ["INTEGER", "TEXT"],
    "first": CHANGES,
    "second": CHANGES,
    "ending": ["exit", "kill", "kill in flight"],
    "file": ["kept", "older", "oldest", "lost"],
}
SAMPLE = [
    {"form": "native", "first": "move", "second": "tiers", "file": "oldest"},
    {"form": "tiers", "first": "mapping", "second": "merged migration", "file": "older"},
]
# The options that give a mirror each form. Only a call flushes the tiers, so the lake is behind.
FORMS = {
    "native": "database := 'olap', lake := NULL",
    "lake": "lake := 'lake', tiered := false",
    "tiers": "lake := 'lake', tiered := true, flush_interval := '1 hour'",
}
# Each value of these columns has its column's name, so that a search finds it in any file.
EXCLUDABLE = ["password", "note", "phone"]
ROWS = 6


@dataclasses.dataclass(frozen=True)
class Definition:
    form: str
    excluded: tuple = ("password",)
    views: tuple = ("states",)


class Application:
    """The source, which remembers the version of each state that its rows have had."""

    def __init__(self, key):
        self.table = "orders"
        self.states = {}
        self.sqlite = open_store()
        columns = ", ".join(f"{column} TEXT" for column in EXCLUDABLE)
        self.sqlite.execute(f"CREATE TABLE orders(id {key} PRIMARY KEY, state TEXT, {columns})")
        self.count = 0
        self.commit(ROWS)
        # A history begins with the rows that its table has.
        self.states = dict.fromkeys(self.states, self.version())

    def version(self):
        return self.sqlite.execute("SELECT maniac_head()").fetchone()[0]

    def commit(self, transactions=ROWS + 2):
        """Gives one row a new state in each transaction, so that some states are soon replaced."""
        for _ in range(transactions):
            self.count += 1
            state = f"state{self.count}"
            values = [f"<{column}>{self.count}" for column in EXCLUDABLE]
            self.sqlite.execute(
                f"REPLACE INTO {self.table}(id, state, {', '.join(EXCLUDABLE)}) VALUES (?, ?, ?, ?, ?)",
                [self.count % ROWS, state, *values],
            )
            self.states[state] = self.version()

    def current_states(self):
        """Returns the states that pass the mapping's filter."""
        rows = self.sqlite.execute(f"SELECT state FROM {self.table} WHERE state <> 'state1'")
        return sorted(rows)

    def merge_migration(self):
        """Renames the table and adds a column on a branch, which is merged and then dropped."""
        name = f"orders{self.count}"
        self.sqlite.execute("SELECT maniac_branch_create('next')")
        with contextlib.closing(open_store(parameters="&branch=next")) as branch:
            branch.execute(f"ALTER TABLE {self.table} RENAME TO {name}")
            branch.execute(f"ALTER TABLE {name} ADD extra{self.count} INTEGER")
        self.sqlite.execute("SELECT maniac_merge('next')")
        self.sqlite.execute("SELECT maniac_branch_drop('next')")
        self.table = name

    def restore(self):
        """Replaces the store with its backup."""
        self.sqlite.close()
        shutil.rmtree("shop.maniac")
        os.rename("backup", "shop.maniac")
        self.sqlite = open_store()


class Life:
    """One combination: an application, and the processes that run its mirror."""

    def __init__(self, levels):
        self.levels = levels
        self.rng = random.Random(repr(levels))
        self.app = Application(levels["key"])
        self.catalog = {"duckdb": "lake.ducklake", "sqlite": "sqlite:catalog.sqlite"}[
            levels["catalog"]
        ]
        self.definition = Definition(levels["form"])
        #: The files that the lake had when each column was excluded.
        self.files_before = {}
        #: The states that a restore has abandoned, and that no history need have any more.
        self.optional_states = set()

    def run(self):
        self.start_duckdb()
        self.duck(f"CALL maniac_attach('shop.maniac', {FORMS[self.definition.form]})")
        self.duck(self.mapping_call("maniac_map", self.definition))
        self.files_before["password"] = lake_files()
        self.duck(view_call("states"))
        self.duck.exit()
        copy_database("olap", "oldest")

        for change in self.levels["first"], self.levels["second"]:
            copy_database("olap", "older")
            self.start_duckdb()
            self.attach()
            self.app.commit()
            self.duck("CALL maniac_wait('shop')")
            possible = self.make(change)

            # Without a lake, the database file has the only definition.
            if all(definition.form != "native" for definition in possible):
                self.replace_database()
            self.app.commit()
            self.start_duckdb()
            self.attach(may_need_resync=change == "resync" and len(possible) > 1)
            self.check(possible)
            self.duck.exit()

    def start_duckdb(self):
        self.duck = DuckDB(self.catalog, database="olap.duckdb")

    def attach(self, may_need_resync=False):
        """Resumes the mirror without options, as a job does."""
        try:
            self.duck("CALL maniac_attach('shop.maniac')")
        except SqlError as error:
            if not may_need_resync or "resync := true" not in str(error):
                raise
            self.duck("CALL maniac_attach('shop.maniac', resync := true)")

    def replace_database(self):
        if self.levels["file"] == "lost":
            for path in pathlib.Path().glob("olap.duckdb*"):
                path.unlink()
        elif self.levels["file"] != "kept":
            copy_database(self.levels["file"], "olap")

    def mapping_call(self, function, definition):
        return f"""CALL {function}('shop', '{self.app.table}', filter := 'state <> ''state1''',
            exclude_columns := {list(definition.excluded)}, history_table := 'past',
            history_values := 'erase', keep_snapshots := true)"""

    def make(self, change):
        """Makes a change, and ends the process. Returns the definitions that may hold then."""
        old = self.definition
        new = old
        if change in ("move", "tiers"):
            if change == "move":
                form = {"native": "lake", "lake": "native", "tiers": "lake"}[old.form]
            else:
                form = "lake" if old.form == "tiers" else "tiers"
            new = dataclasses.replace(old, form=form)
            self.duck("CALL maniac_detach('shop')")
            self.app.commit()
            call = f"CALL maniac_attach('shop.maniac', {FORMS[form]}, move := true, wait := false)"
        elif change in ("mapping", "evolution"):
            new = dataclasses.replace(old, excluded=tuple(EXCLUDABLE[: len(old.excluded) + 1]))
            function = "maniac_map" if change == "mapping" else "maniac_evolve"
            call = self.mapping_call(function, new)
        elif change == "view":
            name = f"states{len(old.views)}"
            new = dataclasses.replace(old, views=(*old.views, name))
            call = view_call(name)
        elif change == "resync":
            self.abandon_versions()
            call = "CALL maniac_attach('shop.maniac', resync := true, wait := false)"
        elif change == "merged migration":
            self.app.merge_migration()
            self.app.commit()
            call = "CALL maniac_wait('shop')"
        else:
            self.duck("CALL maniac_detach('shop')")
            self.app.commit()
            self.app.sqlite.executescript(
                "VACUUM; SELECT maniac_erase('all history', 'keep holders')"
            )
            call = "CALL maniac_attach('shop.maniac', wait := false)"

        if not self.call_and_end(call):
            return [old, new]
        if change == "mapping":
            self.files_before[new.excluded[-1]] = lake_files()
        if change == "resync":
            self.optional_states.clear()
        return [new]

    def abandon_versions(self):
        """Lets the mirror apply commits that the store then loses in a restore."""
        self.app.sqlite.execute("SELECT maniac_backup('backup')")
        backed_up = set(self.app.states)
        self.app.commit(3)
        self.optional_states = set(self.app.states) - backed_up
        self.duck("CALL maniac_wait('shop'); CALL maniac_detach('shop')")
        self.app.restore()
        self.app.commit()

    def call_and_end(self, call):
        """Runs a call, and ends the process. Returns true if the call has returned."""
        if self.levels["ending"] == "kill in flight":
            killer = threading.Timer(self.rng.uniform(0, 0.8) ** 2, self.duck.process.kill)
            killer.start()
        try:
            self.duck(call)
        except (EOFError, BrokenPipeError):
            assert self.levels["ending"] == "kill in flight", "DuckDB has crashed"
            return False
        finally:
            if self.levels["ending"] == "exit":
                self.duck.exit()
            self.duck.kill()
        return True

    def check(self, possible):
        errors = self.duck("SELECT error FROM maniac_evolve_status('shop', wait := true)")
        assert not any(error for (error,) in errors), errors
        self.definition = self.read_definition()
        assert self.definition in possible, f"{self.definition} is none of {possible}"
        for column in self.definition.excluded:
            self.files_before.setdefault(column, lake_files())

        self.app.commit()
        self.duck("CALL maniac_wait('shop')")
        homes = {"native": ["olap"], "lake": ["lake"], "tiers": ["olap", "lake"]}
        databases = homes[self.definition.form]
        if self.definition.form == "tiers":
            self.duck("CALL maniac_flush('shop')")
        if "lake" in databases:
            self.duck("CALL maniac_maintain('shop')")

        [(errors, last_error, stopped, warnings)] = self.duck(
            """SELECT errors, last_error, stopped_tables, warnings
            FROM maniac_status() WHERE state <> 'Moved'"""
        )
        assert (errors, last_error, stopped) == (0, None, None), (last_error, stopped)
        for database in databases:
            self.check_rows(f"{database}.shop", warnings or "")
        for view in self.definition.views:
            rows = self.duck(f"SELECT state FROM {databases[0]}.shop.{view} ORDER BY state")
            assert rows == self.app.current_states(), f"{view} has {rows}"
        self.check_files()
        assert_repaired()

    def read_definition(self):
        [(text,)] = self.duck("FROM maniac_config('shop')")
        config = tomllib.loads(text)
        [(table, mapping)] = config["tables"].items()
        assert (table, mapping["history_table"]) == (self.app.table, "past"), config
        form = "lake" if "lake" in config["mirror"] else "native"
        if config.get("tiers", {}).get("tiered"):
            form = "tiers"
        return Definition(form, tuple(mapping["exclude_columns"]), tuple(config["views"]))

    def check_rows(self, schema, warnings):
        expected = self.app.current_states()
        table = f"{schema}.{self.app.table}"
        for relation in table, f"{schema}.past WHERE to_version IS NULL":
            rows = self.duck(f"SELECT state FROM {relation} ORDER BY state")
            assert rows == expected, f"{relation} has {rows}, and not {expected}"
        for relation in table, f"{schema}.past":
            self.assert_lacks(f"FROM {relation}", self.definition.excluded)

        recorded = {state for (state,) in self.duck(f"SELECT state FROM {schema}.past")}
        gaps = [(int(a), int(b)) for a, b in re.findall(r"(\d+) and (\d+)", warnings)]
        skips_versions = {"resync", "pruned store"} & {self.levels["first"], self.levels["second"]}
        assert skips_versions or not gaps, warnings
        for state, version in self.app.states.items():
            is_excused = state == "state1" or state in self.optional_states
            is_in_gap = any(after < version < until for after, until in gaps)
            assert state in recorded or is_excused or is_in_gap, (
                f"{schema}.past lacks {state} of version {version}, and warns: {warnings}"
            )

    def check_files(self):
        for column, earlier in self.files_before.items():
            if files := sorted(lake_files() - earlier):
                rows = f"FROM read_parquet({files}, union_by_name := true, filename := true)"
                self.assert_lacks(rows, [column])

    def assert_lacks(self, rows, columns):
        pattern = "|".join(f"<{column}>" for column in columns)
        found = self.duck(
            f"SELECT t::VARCHAR FROM ({rows}) AS t WHERE regexp_matches(t::VARCHAR, '{pattern}') LIMIT 1"
        )
        assert not found, re.sub(r"'\w+': NULL, ", "", f"{found} shows an excluded value")


def view_call(name):
    return f"CALL maniac_view('shop', '{name}', 'SELECT state FROM past WHERE to_version IS NULL')"


def copy_database(source, target):
    for suffix in ".duckdb", ".duckdb.wal":
        pathlib.Path(target + suffix).unlink(missing_ok=True)
        if os.path.exists(source + suffix):
            shutil.copy(source + suffix, target + suffix)


def lake_files():
    """Returns the complete Parquet files. A killed process may have left a partial one."""
    paths = pathlib.Path("files").rglob("*.parquet")
    return {
        str(path)
        for path in paths
        if path.stat().st_size > 8 and path.read_bytes().endswith(b"PAR1")
    }


def main(selection):
    failures = 0
    for levels in select(selection, FACTORS, SAMPLE):
        os.chdir(tempfile.mkdtemp(dir=HOME))
        life = Life(levels)
        try:
            life.run()
        except (AssertionError, SqlError):
            failures += 1
            print(f"{traceback.format_exc()}in the combination {levels}\n", file=sys.stderr)
        life.duck.kill()
    sys.exit(failures)


@case
def smoke_a_sample():
    main("sample")


@case
def some_pairs():
    main("pairs:1/16")


@case(torture="slow")
def all_pairs_part_1():
    main("pairs:1/4")


@case(torture="slow")
def all_pairs_part_2():
    main("pairs:2/4")


@case(torture="slow")
def all_pairs_part_3():
    main("pairs:3/4")


@case(torture="slow")
def all_pairs_part_4():
    main("pairs:4/4")


@case(torture="random, and slow")
def random_triples():
    main("triples")


if sys.argv[2].isidentifier():
    run_case(globals())
else:
    main(sys.argv[2])
