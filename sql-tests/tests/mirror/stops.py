"""Random bad rows and migrations stop tables, and no reader gets an answer that SQLite never gave.

The reader never waits. Each of its queries fails because a table has stopped, or agrees with the
clock that the same query reads. MANIAC_SEED selects the history.
"""

import os
import random

from cases import case, run_case
from lake_catalog import DuckDB, SqlError, open_store

SCHEMA = """
    CREATE TABLE clock(tick INTEGER); INSERT INTO clock VALUES (0);
    CREATE TABLE orders(id INTEGER PRIMARY KEY, amount INTEGER, day TEXT);
    CREATE TABLE stock(id TEXT PRIMARY KEY, amount INTEGER);
    CREATE TABLE notes(id INTEGER PRIMARY KEY, amount INTEGER);
    INSERT INTO orders VALUES (0, 1, '2026-01-01'); INSERT INTO stock VALUES ('0', 1);
    INSERT INTO notes VALUES (0, 1)"""
CONFIG = """
    [tables.orders]
    filter = "year(day::DATE) = 2026"
    history_table = "past"
    [tables.notes.computed]
    twice = "amount * 2"
    [views.total]
    query = "SELECT sum(amount) AS amount FROM stock"
"""
# SQLite's query for what each table or view of the mirror shows. A text among numbers is NULL.
AMOUNT = "iif(typeof({0}) = 'text', NULL, {0})".format
EXPECTED = {
    "orders": f"SELECT id, {AMOUNT('amount')} FROM orders WHERE day LIKE '2026-%'",
    "stock": "SELECT id, amount FROM stock",
    "notes": "SELECT * FROM notes",
    "total": "SELECT 0, sum(amount) FROM stock",
}


class Application:
    """Changes a store. `states` has each table's rows at each tick, and `versions` the versions."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.db = open_store()
        self.db.executescript(SCHEMA)
        self.note_column = "amount"
        self.states = []
        self.versions = []
        self.record()

    def record(self):
        rows = {name: sorted(self.db.execute(query)) for name, query in EXPECTED.items()}
        self.states.append(rows)
        self.versions += self.db.execute("SELECT maniac_head()").fetchone()

    def commit(self, script):
        print(script)
        self.db.executescript(f"BEGIN; {script}; UPDATE clock SET tick = tick + 1; COMMIT")
        self.record()

    def change(self):
        choose = self.random.choice
        key = self.random.randint(1, 5)
        amount = choose([*range(12), "'n/a'"])
        day = choose(["2026-01-01"] * 7 + ["2025-01-01"] * 2 + ["31.01.2026"])
        writes = [
            f"REPLACE INTO orders VALUES ({key}, {amount}, '{day}')",
            f"REPLACE INTO stock VALUES ('{key}', {amount})",
            f"REPLACE INTO notes VALUES ({key}, {key})",
            f"DELETE FROM {choose(['orders', 'stock'])} WHERE id = {key}",
        ]
        self.commit(";".join(self.random.sample(writes, 2)))

    def rename(self):
        """Breaks the mapping of the notes, or lets it fit again."""
        old = self.note_column
        self.note_column = "sum" if old == "amount" else "amount"
        self.commit(f"ALTER TABLE notes RENAME {old} TO {self.note_column}")

    def correct(self):
        self.commit("""UPDATE orders SET amount = 0 WHERE amount = 'n/a';
            UPDATE orders SET day = '2026-01-31' WHERE day = '31.01.2026';
            UPDATE stock SET amount = 0 WHERE amount = 'n/a'""")
        if self.note_column != "amount":
            self.rename()


def read(run, app, schema, names):
    """Checks each table, and returns the names of those that have stopped."""
    stopped = set()
    for name in names:
        key = "0" if name == "total" else "id"
        query = f"""SELECT (SELECT tick FROM {schema}.clock) AS tick, {key} AS id, amount
            FROM {schema}.{name} ORDER BY id"""
        try:
            rows = run(query.replace("amount", "amount::BIGINT"))
        except SqlError as error:
            assert "has stopped" in str(error), error
            stopped.add(name)
            continue
        tick = rows[0][0]
        assert [row[1:] for row in rows] == app.states[tick][name], (schema, name, tick, rows)
    return stopped


def check(form, schemas, rounds=40):
    """`schemas` has the names to read in each schema. The first has the history."""
    seed = int(os.environ.get("MANIAC_SEED", 1))
    print("seed", seed)
    app = Application(seed)

    def start(options):
        run = DuckDB("lake.ducklake", database="olap.duckdb")
        run(f"CALL maniac_attach('shop.maniac', wait := false{form}{options})")
        return run

    run = start(f", config := '{CONFIG}'")
    ever_stopped = set()
    for _ in range(rounds):
        step = app.random.choices([app.change, app.correct, app.rename, None], [12, 3, 1, 1])[0]
        if step:
            step()
        else:
            run.kill()
            app.change()
            run = start("")
        # Another caller's wait lets the mirror apply some commits alone, and others in batches.
        if app.random.random() < 0.6:
            try:
                run("CALL maniac_wait('shop')")
            except SqlError as error:
                assert "has stopped" in str(error), error
        for schema, names in schemas.items():
            ever_stopped |= read(run, app, schema, names)
    assert ever_stopped, "the history has stopped no table"

    app.correct()
    run("CALL maniac_wait('shop')")
    if "tiered" in form:
        run("CALL maniac_flush('shop')")
    for schema, names in schemas.items():
        assert read(run, app, schema, names) == set()
    assert run("SELECT state, warnings FROM maniac_status()") == [("Streaming", None)]
    for version, state in zip(app.versions, app.states, strict=True):
        recorded = run(f"""SELECT id, amount FROM {next(iter(schemas))}.past
            WHERE from_version <= {version} AND ifnull(to_version > {version}, true) ORDER BY id""")
        assert recorded == state["orders"], (version, recorded, state["orders"])


@case
def smoke_in_a_file():
    check("", {"olap.shop": EXPECTED})


@case
def in_a_lake():
    check(", lake := 'lake', mode := 'streaming'", {"lake.shop": EXPECTED})


@case
def in_tiers():
    options = (
        ", lake := 'lake', tiered := true, hot_for := '0 seconds', flush_interval := '1 second'"
    )
    # Only the hot tier has the view.
    check(options, {"olap.shop": EXPECTED, "lake.shop": EXPECTED.keys() - {"total"}})


run_case(globals())
