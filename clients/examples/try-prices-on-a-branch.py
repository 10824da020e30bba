#!/usr/bin/env python3
"""Changes prices on a branch, compares both branches in DuckDB, and merges. Needs the wheel with its extra `duckdb`."""

import duckdb
import sqlite_maniac

shop = sqlite_maniac.connect("shop.maniac")
shop.executescript("""
    CREATE TABLE products(id INTEGER PRIMARY KEY, cents INTEGER);
    INSERT INTO products VALUES (1, 1000), (2, 3000);
    SELECT maniac_branch_create('sale');
""")
with sqlite_maniac.connect("shop.maniac", branch="sale") as sale:
    sale.execute("UPDATE products SET cents = cents * 9 / 10")

analytics = duckdb.connect(config={"allow_unsigned_extensions": "true"})
sqlite_maniac.load_duckdb(analytics)
for branch in "main", "sale":
    analytics.execute(
        f"CALL maniac_attach('shop.maniac', branch := '{branch}', schema := 'on_{branch}')"
    )
    print(branch, *analytics.sql(f"SELECT median(cents) FROM on_{branch}.products").fetchone())

shop.execute("SELECT maniac_merge('sale')").fetchall()
analytics.execute("CALL maniac_wait('on_main')")
print("merged", *analytics.sql("SELECT median(cents) FROM on_main.products").fetchone())

# Output:
# main 2000.0
# sale 1800.0
# merged 1800.0
