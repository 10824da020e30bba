"""Random migrations move a marked secret around, and no form of a mirror ever shows it.

A model knows which columns have the secret, and admits only the others, as a careful user would.
MANIAC_SEED selects the migrations.
"""

import contextlib
import glob
import itertools
import os
import pathlib
import random

from cases import case, run_case
from lake_catalog import DuckDB, SqlError, open_store

MARK = "planted-secret"
SCHEMA = f"""
    CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT, password TEXT, city TEXT);
    INSERT INTO users VALUES (1, 'ada', '{MARK}', 'london'), (2, 'bob', '{MARK}', 'paris');
    CREATE TABLE people(id INTEGER PRIMARY KEY, email TEXT, nick TEXT);
    INSERT INTO people VALUES (1, '{MARK}', 'a'), (2, '{MARK}', 'b');
    CREATE TABLE tokens(id INTEGER PRIMARY KEY, token TEXT);
    INSERT INTO tokens VALUES (1, '{MARK}'), (2, '{MARK}');
    CREATE TABLE orders(id INTEGER PRIMARY KEY, item TEXT, remark TEXT);
    INSERT INTO orders VALUES (1, 'tea', 'hot'), (2, 'ice', 'cold');
    CREATE TABLE pings(id INTEGER PRIMARY KEY)"""
CONFIG = """
    [tables.users]
    exclude_columns = ["password"]
    history_table = "users_past"
    [tables.people.computed]
    email = "maniac_mask(email)"
"""
os.environ.update(MANIAC_MASK_KEY="5a" * 32, MANIAC_LOG="debug", MANIAC_LOG_FILE="maniac.log")


class Application:
    """Migrates a store. `tables` maps the columns of each table to whether they have the secret."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.numbers = itertools.count()
        self.db = open_store()
        self.db.executescript(SCHEMA)
        self.tables = {
            "users": {"name": False, "password": True, "city": False},
            "people": {"email": True, "nick": False},
            "tokens": {"token": True},
            "orders": {"item": False, "remark": False},
        }

    def migrate(self):
        """Runs one migration, in one commit or in several."""
        table = self.random.choice(sorted(self.tables))
        step = self.random.choice(
            [
                self.add_column,
                self.rename_column,
                self.swap_columns,
                self.drop_column,
                self.copy_table,
                self.rename_table,
                self.swap_tables,
                self.rotate_table,
                self.rebuild_table,
            ]
        )
        script = step(table) + "; INSERT INTO pings VALUES (NULL)"
        if self.random.random() < 0.5:
            script = f"BEGIN; {script}; COMMIT"
        print(script)
        self.db.executescript(script)

    def name(self, prefix):
        return f"{prefix}{next(self.numbers)}"

    def column(self, table):
        return self.random.choice(list(self.tables[table]))

    def create(self, table, columns):
        self.tables[table] = columns
        return f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, {' TEXT, '.join(columns)} TEXT)"

    def add_column(self, table):
        source = self.random.choice(sorted(self.tables))
        old, new = self.column(source), self.name("c")
        self.tables[table][new] = self.tables[source][old]
        return f"""ALTER TABLE {table} ADD {new} TEXT;
            UPDATE {table} SET {new} = (SELECT max(s.{old}) FROM {source} AS s)"""

    def rename_column(self, table, old=None, new=None):
        old, new = old or self.column(table), new or self.name("c")
        columns = self.tables[table].items()
        self.tables[table] = {new if name == old else name: marked for name, marked in columns}
        return f"ALTER TABLE {table} RENAME {old} TO {new}"

    def swap_columns(self, table):
        if len(self.tables[table]) < 2:
            return self.add_column(table)
        a, b = self.random.sample(list(self.tables[table]), 2)
        pairs = [(a, "aside"), (b, a), ("aside", b)]
        return ";".join(self.rename_column(table, *pair) for pair in pairs)

    def drop_column(self, table):
        if len(self.tables[table]) < 2:
            return self.add_column(table)
        column = self.column(table)
        del self.tables[table][column]
        return f"ALTER TABLE {table} DROP {column}"

    def copy_table(self, table, new=None):
        """The copy has the columns in any order, and some under new names."""
        new = new or self.name("t")
        old = self.random.sample(list(self.tables[table]), len(self.tables[table]))
        names = [self.name("c") if self.random.random() < 0.2 else name for name in old]
        columns = {name: self.tables[table][was] for name, was in zip(names, old, strict=True)}
        return f"""{self.create(new, columns)};
            INSERT INTO {new} SELECT id, {", ".join(old)} FROM {table}"""

    def rename_table(self, table, new=None):
        new = new or self.name("t")
        self.tables[new] = self.tables.pop(table)
        return f"ALTER TABLE {table} RENAME TO {new}"

    def swap_tables(self, a):
        b = self.random.choice(sorted(set(self.tables) - {a}))
        pairs = [(a, "aside"), (b, a), ("aside", b)]
        return ";".join(self.rename_table(*pair) for pair in pairs)

    def rotate_table(self, table):
        columns = dict(self.tables[table])
        values = ", ".join(f"'{MARK}'" if marked else "'new'" for marked in columns.values())
        return f"""{self.rename_table(table)}; {self.create(table, columns)};
            INSERT INTO {table} VALUES (1, {values})"""

    def rebuild_table(self, table):
        new = f"new_{table}"
        return f"{self.copy_table(table, new)}; DROP TABLE {table}; {self.rename_table(new, table)}"

    def forget_history(self):
        self.db.executescript("SELECT maniac_retain(0), maniac_gc(); SELECT maniac_retain('1 day')")

    def harmless(self):
        """Returns the columns without the secret, and the tables that have only such columns."""
        names = [table for table, columns in self.tables.items() if not any(columns.values())]
        for table, columns in self.tables.items():
            names += [f"{table}.{name}" for name, marked in columns.items() if not marked]
        return names


class Mirror:
    """A DuckDB process with a mirror in one form. `said` collects its messages."""

    def __init__(self, form):
        self.form = form
        self.said = []
        self.start(f", exclude_tables := ['tokens'], config := '{CONFIG}'")
        assert not self.said, self.said

    def start(self, options=""):
        self.run = DuckDB("lake.ducklake", database="olap.duckdb")
        self.attempt(f"CALL maniac_attach('shop.maniac'{self.form}{options})")

    def attempt(self, sql):
        """Runs a call that fails while a table is held back, or has stopped."""
        try:
            self.run(sql)
        except SqlError as error:
            assert "a table has stopped" in str(error), error
            self.said.append(str(error))

    def admit(self, names):
        ((warnings,),) = self.run("SELECT ifnull(warnings, '') FROM maniac_status()")
        if waiting := [name for name in names if f" {name} waits" in warnings]:
            self.run(f"CALL maniac_admit('shop', {waiting})")

    def contents(self, versions):
        """Returns the text of all that a reader can get."""
        found = [self.said, self.run("FROM maniac_status()")]
        tables = self.run("""SELECT format('"{}"."{}"."{}"', table_catalog, table_schema, table_name)
            FROM information_schema.tables WHERE table_catalog IN ('olap', 'lake')""")
        for (table,) in tables:
            try:
                found.append(self.run(f"FROM {table}"))
            except SqlError as error:
                assert "has stopped" in str(error), error
                found.append(str(error))
        found.append(self.run("SELECT sql FROM duckdb_views() WHERE NOT internal"))
        found += [
            self.run(f"FROM '{path}'")
            for path in glob.glob("files/*/*/**/*.parquet", recursive=True)
        ]
        for version, table in versions:
            with contextlib.suppress(SqlError):
                found.append(
                    self.run(f"FROM maniac_query_at('shop', 'FROM {table}', at := {version})")
                )
        return str(found) + pathlib.Path("maniac.log").read_text()


def check(form, database, rounds=14):
    seed = int(os.environ.get("MANIAC_SEED", 1))
    print("seed", seed)
    app = Application(seed)
    mirror = Mirror(form)
    versions = []
    for _ in range(rounds):
        outage = app.random.choice([None, None, "restart", "gap"])
        print("outage:", outage)
        if outage:
            mirror.run.exit()
        for _ in range(app.random.randint(1, 2)):
            app.migrate()
        if outage == "gap":
            app.forget_history()
        if outage:
            mirror.start()
        mirror.attempt("CALL maniac_wait('shop')")
        mirror.admit(app.harmless())
        if "tiered" in form:
            mirror.attempt("CALL maniac_flush('shop')")

        # The tables that no migration has touched continue.
        pings = app.db.execute("SELECT count(*) FROM pings").fetchall()
        assert mirror.run(f"SELECT count(*) FROM {database}.shop.pings") == pings
        ((head,),) = app.db.execute("SELECT maniac_head()")
        versions += [(head, table) for table in app.tables]
        contents = mirror.contents(app.random.sample(versions, 4))
        place = contents.find(MARK)
        assert place < 0, contents[max(0, place - 300) : place + 100]


@case
def smoke_in_a_file():
    check("", "olap")


@case
def in_a_lake():
    check(", lake := 'lake'", "lake")


@case
def in_tiers():
    check(", lake := 'lake', tiered := true, flush_interval := '1 hour'", "olap")


run_case(globals())
