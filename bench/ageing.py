"""Runs a shop and its mirror in a lake for hours, so that aged_lake.py can measure that lake.

Usage: ageing.py EXTENSION DIRECTORY MINUTES

Nothing is measured here, so the machine need not be idle. Another run in the same directory
continues with the same store and lake.
"""

import os
import pathlib
import sys

import pipeline
from analytics import CUSTOMERS, FACTS

#: The transactions a second. A lake gets the same number of batches and snapshots at a higher rate.
RATE = 50
#: This file has the number of minutes for which the shop has run.
AGE_FILE = pathlib.Path("minutes")
#: The tables of pipeline.py and of analytics.py. The trigger makes the largest table change too.
SCHEMA = f"""
    CREATE TABLE customers(id INTEGER PRIMARY KEY, region TEXT, score REAL, spent INT);
    CREATE TABLE facts(id INTEGER PRIMARY KEY, customer INTEGER, amount REAL);
    CREATE TABLE products(id INTEGER PRIMARY KEY, stock INT);
    CREATE TABLE orders(id INTEGER PRIMARY KEY, customer INT, clock REAL);
    CREATE TABLE lines(id INTEGER PRIMARY KEY, order_id INT, product INT);
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {CUSTOMERS})
    INSERT INTO customers SELECT i, 'region ' || (i * 7919 % 100), (i * 104729 % 1000003) / 8.0, 0 FROM n;
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {FACTS})
    INSERT INTO facts SELECT i, i * 15485863 % {CUSTOMERS} + 1, (i % 1000) / 4.0 FROM n;
    INSERT INTO products SELECT id, 1000000 FROM customers LIMIT 5000;
    INSERT INTO orders VALUES (1, 1, 0);
    CREATE TRIGGER sold AFTER INSERT ON orders BEGIN
        INSERT INTO facts(customer, amount) VALUES (new.customer, new.id % 1000 / 4.0);
    END"""


def main():
    os.makedirs(sys.argv[2], exist_ok=True)
    os.chdir(sys.argv[2])
    is_new = not AGE_FILE.exists()
    age = 0 if is_new else int(AGE_FILE.read_text())

    with pipeline.new_process() as shop, pipeline.new_process() as analyst:
        script = f"PRAGMA synchronous = OFF; {SCHEMA if is_new else ''}"
        shop.submit(pipeline.open_node, 1, script).result()
        analyst.submit(pipeline.attach, "a lake", "node1.maniac").result()
        while age < int(sys.argv[3]):
            shop.submit(pipeline.sell, RATE, 60, CUSTOMERS, age).result()
            age += 1
            AGE_FILE.write_text(str(age))

        expected = shop.submit(pipeline.query, pipeline.DIGEST).result()
        assert analyst.submit(pipeline.digest).result() == expected, "the mirror differs"


if __name__ == "__main__":
    main()
