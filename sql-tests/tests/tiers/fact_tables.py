"""Partitioned views in tiers, compared with the same queries in SQLite."""

import os
import pathlib
import random
import time

from cases import case, run_case
from lake_catalog import DuckDB, eventually, open_store, refused
from repairs import assert_repaired

SCHEMA = """
    CREATE TABLE customers(id INTEGER PRIMARY KEY, region TEXT);
    CREATE TABLE orders(id INTEGER PRIMARY KEY, customer_id INTEGER, day DATE, note TEXT);
    CREATE TABLE items(id INTEGER PRIMARY KEY, order_id INTEGER, quantity INTEGER);
    INSERT INTO customers VALUES (1, 'north'), (2, 'south'), (3, 'south');
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 120)
    INSERT INTO orders SELECT i, 1 + i % 3, date('now', (-100 * ((120 - i) / 20)) || ' days'), ''
    FROM n;
    INSERT INTO items(order_id, quantity) SELECT id, 1 FROM orders UNION ALL SELECT id, 2 FROM orders
"""
FACTS = """SELECT o.id, o.day, sum(i.quantity) AS quantity
    FROM orders o JOIN items i ON i.order_id = o.id GROUP BY o.id, o.day"""
VIEWS = {
    "facts": FACTS,
    "with_empty": """SELECT o.day, c.region, o.id AS number, count(i.id) AS n, max(i.quantity) AS most
        FROM orders o LEFT JOIN items i ON o.id = i.order_id AND i.quantity > 1
        LEFT JOIN customers c ON c.id = o.customer_id GROUP BY o.day, c.region, o.id""",
    "lines": """SELECT o.id, o.day, i.quantity FROM orders o, items i
        WHERE i.order_id = o.id AND i.quantity < 5""",
    # The condition on `i` belongs to another LEFT JOIN, so it does not tell an item's order.
    "neighbors": """SELECT o.id, o.day, count(c.id) AS n, count(*) AS total
        FROM orders o JOIN items i ON i.order_id = o.id + 1
        LEFT JOIN customers c ON c.id = o.customer_id AND i.quantity = o.id GROUP BY o.id, o.day""",
    "daily": "SELECT day, sum(quantity) AS quantity FROM facts GROUP BY day",
}


class Shop:
    """A store with 20 orders of today and 100 old ones, and its tiered mirror."""

    def __init__(self, views, options="", aged="facts: 'day', orders: 'day'"):
        self.app = open_store()
        self.app.executescript(SCHEMA)
        self.views = views
        config = ""
        for name, query in views.items():
            self.app.execute(f"CREATE TEMP VIEW {name} AS {query}")
            config += f'[views.{name}]\nquery = """{query}"""\npartition_by = ["day"]\n'
        pathlib.Path("shop.toml").write_text(config)
        self.start(f"""'shop.maniac', lake := 'lake', tiered := true, config := 'shop.toml',
            hot_for := '7 days', age_column := {{{aged}}}, cold_path := '{os.getcwd()}/cold',
            maintenance_interval := '1 day' {options}""")

    def start(self, arguments="'shop'"):
        self.duck = DuckDB("lake.ducklake", database="hot.duckdb")
        self.duck(f"CALL maniac_attach({arguments})")

    def restart(self):
        self.duck("CALL maniac_detach('shop')")
        self.duck.exit()
        self.start()

    def rows(self, view, schema="hot.shop"):
        return self.duck(f"SELECT COLUMNS(*)::VARCHAR FROM {schema}.{view}")

    def compare(self, schema="hot.shop"):
        for view in self.views:
            rows = self.app.execute(f"SELECT * FROM {view}")
            expected = [tuple(None if v is None else str(v) for v in row) for row in rows]
            actual = self.rows(view, schema)
            assert sorted(actual, key=str) == sorted(expected, key=str), (view, schema)
        assert self.duck("SELECT sum(repaired_tables)::INT FROM maniac_status()") == [(0,)]

    def change(self, sql):
        self.app.executescript(sql)
        self.duck("CALL maniac_wait('shop')")
        self.compare()

    def tiers(self, table):
        """Returns the table's rows by tier, once all of them have moved."""
        self.duck("CALL maniac_flush('shop'); CALL maniac_maintain('shop')")
        self.duck("CALL maniac_flush('shop')")
        self.compare()
        self.compare("lake.shop")
        query = f"SELECT tier, rows FROM maniac_tiers('shop') WHERE table_name = '{table}'"
        return dict(self.duck(query))


@case
def smoke_a_fact_table_ages_like_a_table():
    shop = Shop({"facts": FACTS, "daily": VIEWS["daily"]})
    aged = {"hot": 20, "delta": 0, "warm": 20, "cold": 100}
    assert shop.tiers("facts") == aged
    # The initial load has written one file, whose old rows become cold without the others.
    assert shop.tiers("orders") == aged
    assert shop.tiers("daily") == {"hot": 6, "warm": 6}

    shop.change("UPDATE items SET quantity = 7 WHERE order_id = 3; DELETE FROM orders WHERE id = 4")
    shop.restart()
    shop.compare()
    assert shop.tiers("facts") == aged | {"cold": 99}


@case
def a_merged_view_can_be_changed_and_dropped():
    shop = Shop({"facts": FACTS}, aged="orders: 'day'")
    assert shop.tiers("facts") == {"hot": 20, "delta": 0, "warm": 20, "cold": 100}

    def define(query):
        shop.app.executescript(f"DROP VIEW facts; CREATE TEMP VIEW facts AS {query}")
        shop.change("UPDATE items SET quantity = quantity + 1 WHERE order_id IN (5, 119)")
        assert shop.tiers("facts")["hot"] == 20

    wider = FACTS.replace(" AS quantity", " AS quantity, count(*) AS n")
    shop.duck(f"CALL maniac_evolve('shop', 'facts', query := '{wider}', partition_by := ['day'])")
    shop.duck("CALL maniac_evolve_status('shop', wait := true)")
    define(wider)
    shop.duck("CALL maniac_evolve_rollback('shop', 'facts')")
    define(FACTS)
    doubled = FACTS.replace("sum(", "2 * sum(")
    shop.duck(f"CALL maniac_view('shop', 'facts', '{doubled}', partition_by := ['day'])")
    define(doubled)

    shop.duck("CALL maniac_view_drop('shop', 'facts')")
    refused(shop.duck, "FROM hot.shop.facts", "does not exist")
    assert shop.duck("FROM hot.shop._maniac_tiers WHERE table_name LIKE '%facts%'") == []


@case
def sums_that_differ_in_their_last_digit_leave_the_hot_tier():
    """An updated item is the last of its table in the lake, and keeps its place in the hot tier."""
    shop = Shop({}, aged="orders: 'day'")
    shop.app.execute("INSERT INTO items(order_id, quantity) SELECT id, 3 FROM orders")
    query = FACTS.replace("sum(i.quantity)", "sum(i.quantity / 10)")
    shop.duck(f"CALL maniac_view('shop', 'facts', '{query}', partition_by := ['day'])")
    shop.change("UPDATE items SET quantity = 7 WHERE quantity = 1")
    shop.change("UPDATE items SET quantity = 1 WHERE quantity = 7")
    tiers = shop.tiers("facts")
    assert (tiers["hot"], tiers["delta"]) == (20, 0)


@case
def a_view_whose_snapshot_has_expired_is_computed_again():
    shop = Shop({"facts": FACTS})
    assert shop.tiers("facts")["hot"] == 20
    shop.duck("CALL maniac_detach('shop'); CREATE TABLE lake.main.other(x INT)")
    shop.duck("CALL ducklake_expire_snapshots('lake', older_than => now())")
    shop.duck("CALL maniac_attach('shop')")
    assert len(shop.rows("facts")) == 120
    assert_repaired("hot.shop.orders")


@case
def rows_that_only_the_lake_has_computed_stay_hidden():
    """The lake is flushed between two commits that the hot tier applies together."""
    options = ", batch_interval := '60 seconds', flush_interval := '6 seconds'"
    shop = Shop({"facts": FACTS}, options)
    assert shop.tiers("facts")["hot"] == 20
    shop.change("UPDATE orders SET note = 'makes a flush due' WHERE id = 120")

    shop.app.execute("UPDATE items SET order_id = 50 WHERE order_id = 120")
    quantity = "SELECT quantity::INT FROM lake.shop.facts WHERE id = 50"
    eventually(lambda: shop.duck(quantity) == [(6,)])
    shop.change("UPDATE items SET order_id = 120 WHERE id IN (120, 240)")
    hidden = "SELECT rows FROM maniac_tiers('shop') WHERE table_name = 'facts' AND tier = 'delta'"
    eventually(lambda: shop.duck(hidden) == [(1,)], seconds=5)
    shop.compare()
    assert shop.tiers("facts")["delta"] == 0


def random_change(rng):
    order = rng.randint(1, 130)
    day = f"date('now', '-{rng.choice([0, 0, 100, 300])} days')"
    item = f"(SELECT min(id) FROM items WHERE order_id >= {order})"
    return rng.choice(
        [
            f"INSERT OR REPLACE INTO orders VALUES ({order}, {rng.randint(1, 4)}, {day}, '')",
            f"INSERT INTO items(order_id, quantity) VALUES ({order}, {rng.randint(1, 6)})",
            f"UPDATE items SET order_id = {rng.choice([rng.randint(1, 130), 'NULL'])} WHERE id = {item}",
            f"UPDATE items SET quantity = {rng.randint(1, 6)} WHERE order_id % 17 = {order % 17}",
            f"UPDATE orders SET day = {day} WHERE id = {order}",
            f"UPDATE OR IGNORE orders SET id = {rng.randint(1, 130)} WHERE id = {order}",
            f"UPDATE customers SET region = 'r{order}' WHERE id = {order % 3 + 1}",
            f"DELETE FROM items WHERE order_id = {order}",
            f"DELETE FROM orders WHERE id = {order}",
        ]
    )


@case
def random_histories_in_tiers():
    rng = random.Random(int(os.environ.get("MANIAC_SEED", 1)))
    shop = Shop(VIEWS, ", batch_interval := '60 seconds', flush_interval := '1 second'")
    assert shop.tiers("with_empty")["hot"] == 20
    for _ in range(int(os.environ.get("MANIAC_CASES", 30))):
        for _ in range(rng.randint(1, 4)):
            shop.app.execute(random_change(rng))
            time.sleep(rng.choice([0, 0, 0.4]))
        shop.change(random_change(rng))
        event = rng.randrange(10)
        if event == 0:
            shop.restart()
        elif event == 1:
            shop.tiers("facts")
        shop.compare()
    tiers = shop.tiers("facts")
    assert tiers["cold"] > 0 and tiers["hot"] < tiers["warm"] + tiers["cold"], tiers


KEPT_FACTS = """SELECT o.id, o.day, sum(i.quantity) AS quantity
    FROM all_orders o JOIN all_items i
      ON i.order_id = o.id AND i.deleted_version IS NOT DISTINCT FROM o.deleted_version
    WHERE o.id NOT IN (SELECT id FROM revoked_orders) GROUP BY ALL"""


def facts_outlive_their_orders(options, partitions):
    app = open_store()
    app.executescript(SCHEMA + "; CREATE TABLE revoked_orders(id INTEGER PRIMARY KEY)")
    pathlib.Path("shop.toml").write_text(f'''
        tables.orders.soft_delete_table = "all_orders"
        tables.items.soft_delete_table = "all_items"
        views.facts = {{ query = """{KEPT_FACTS}""", partition_by = {partitions} }}''')
    attach = f"CALL maniac_attach('shop.maniac', lake := 'lake', config := 'shop.toml' {options})"
    duck = DuckDB("lake.ducklake")
    duck(attach)
    app.executescript("""DELETE FROM items WHERE id = 1;
        BEGIN; DELETE FROM orders WHERE id <= 100; DELETE FROM items WHERE order_id <= 100; COMMIT;
        BEGIN; DELETE FROM orders WHERE id = 101; INSERT INTO revoked_orders VALUES (101), (2); COMMIT""")
    schema = "memory.shop" if options else "lake.shop"
    totals = f"SELECT count(*), sum(quantity)::INT FROM {schema}.facts"
    duck("CALL maniac_wait('shop')")
    assert duck(totals) == [(118, 118 * 3 - 1)]

    # A hot tier in memory is lost with its process.
    duck("CALL maniac_flush('shop')" if options else "CALL maniac_wait('shop')")
    duck.kill()
    duck = DuckDB("lake.ducklake")
    duck(attach)
    assert duck(totals) == [(118, 118 * 3 - 1)]


@case
def purged_orders_keep_their_facts_in_partitions():
    facts_outlive_their_orders("", ["day"])


@case
def purged_orders_keep_their_facts_in_tiers():
    facts_outlive_their_orders(", tiered := true", [])


run_case(globals())
