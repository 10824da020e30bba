"""Compares a maintained wide table with indexed entity-attribute-value rows. Prints Markdown.

Usage: wide_tables.py EXTENSION DIRECTORY
"""

import os
import pathlib
import statistics
import sys
import time

EXTENSION = pathlib.Path(sys.argv[1]).resolve()
ENTITIES = 100_000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1))
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent / ".venv/hosts/1.5.5"))
import apsw
import duckdb

# The number of distinct values of each attribute.
TEXTS, NUMBERS = {"color": 11, "brand": 199, "country": 31, "sku": 999_983}, {"price": 997, "weight": 101, "stock": 53, "rating": 5}
TYPES = dict.fromkeys(TEXTS, "VARCHAR") | dict.fromkeys(NUMBERS, "DOUBLE")
QUERIES = {
    "one entity by its key": f"SELECT color, price, stock FROM wide WHERE entity = {ENTITIES // 2}",
    "one entity by an attribute": "SELECT price FROM wide WHERE sku = 'v7919'",
    "a search by three attributes": "SELECT count(*) FROM wide WHERE color = 'v3' AND price < 500 AND rating >= 3",
    "the total of one attribute": "SELECT sum(price) FROM wide",
    "a report over two attributes": "SELECT brand, sum(price) FROM wide GROUP BY 1 ORDER BY 1",
    "a report over five attributes": "SELECT country, color, sum(price * stock), max(weight) FROM wide GROUP BY 1, 2 ORDER BY 1, 2",
}


def load(uri):
    db = apsw.Connection(uri, apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI)
    db.execute("PRAGMA synchronous = OFF; PRAGMA cache_size = -200000")
    db.execute("CREATE TABLE facts(entity INTEGER, attribute TEXT, value, PRIMARY KEY (entity, attribute)) WITHOUT ROWID")
    rows = (
        (entity, name, f"v{entity * 7919 % count}" if name in TEXTS else entity * 7919 % count)
        for entity in range(ENTITIES)
        for name, count in (TEXTS | NUMBERS).items()
    )
    with db:
        db.executemany("INSERT INTO facts VALUES (?, ?, ?)", rows)
    return db


def spellings(query):
    """Returns the query over a self-join, and over a pivot, of only the attributes that it reads."""
    first, *others = names = [name for name in TYPES if name in query]
    joins = "".join(f" JOIN facts {name} ON {name}.entity = {first}.entity AND {name}.attribute = '{name}'" for name in others)
    joined = f"{first}.entity, {', '.join(f'{name}.value AS {name}' for name in names)} FROM facts {first}{joins} WHERE {first}.attribute = '{first}'"
    columns = ", ".join(f"max(value) FILTER (WHERE attribute = '{name}') AS {name}" for name in names)
    grouped = f"entity, {columns} FROM facts WHERE attribute IN ({', '.join(map(repr, names))}) GROUP BY entity"
    return [f"WITH wide AS (SELECT {rows}) {query}" for rows in (joined, grouped)]


def timed(db, query):
    """Returns the milliseconds of one run, and its rows."""
    start = time.perf_counter()
    rows = db.execute(query).fetchall()
    return (time.perf_counter() - start) * 1e3, rows


def median_run(db, query):
    return statistics.median_low(timed(db, query) for _ in range(5))


def delay():
    """Returns the median milliseconds from the commit of one value until the mirror has it."""
    times = []
    for entity in range(0, ENTITIES, ENTITIES // 20):
        for db in plain, store:
            db.execute("UPDATE facts SET value = value + 1 WHERE entity = ? AND attribute = 'price'", [entity])
        times.append(timed(mirror, "CALL maniac_wait('shop')")[0])
    return statistics.median(times)


os.chdir(sys.argv[2])
plain = load("file:plain.db")
plain.execute("CREATE INDEX by_value ON facts(attribute, value); ANALYZE")
loader = apsw.Connection(":memory:")
loader.enable_load_extension(True)
loader.load_extension(str(EXTENSION))
store = load("file:shop.maniac?vfs=maniac")
mirror = duckdb.connect("olap.db", config={"allow_unsigned_extensions": "true"})
mirror.execute(f"SET enable_progress_bar = false; LOAD '{EXTENSION}.duckdb_extension'")
mirror.execute("CALL maniac_attach('shop.maniac', mode := 'streaming'); CALL maniac_wait('shop'); USE shop")
alone = delay()
pivot = ", ".join(f"any_value(TRY_CAST(value AS {kind})) FILTER (attribute = '{name}') AS {name}" for name, kind in TYPES.items())
built, _ = timed(mirror, f"CALL maniac_view('shop', 'wide', $$SELECT entity, {pivot} FROM facts GROUP BY entity$$)")
maintained = delay()
print(f"""## Entity-attribute-value rows as a wide table

{ENTITIES:,} entities have {len(TYPES)} attributes each. Plain SQLite has covering indexes by entity and by attribute
and value, statistics, and all pages in its cache. It runs the faster of a self-join and a pivot. The wide
table is a view in a native mirror. Times are medians of five runs, and the answers are equal. The ratio is
SQLite's time over the wide table's, so higher is better.

| query | SQLite | wide table | ratio |
|---|--:|--:|--:|""")
ratios = []
for title, query in QUERIES.items():
    (theirs, expected), (ours, rows) = min(median_run(plain, text) for text in spellings(query)), median_run(mirror, query)
    assert rows and rows == expected, title
    ratios.append(theirs / ours)
    print(f"| {title} | {theirs:.3f} ms | {ours:.2f} ms | {ratios[-1]:.3g}x |")
print(f"""
The best ratio is {max(ratios):.3g}x, and the worst {min(ratios):.3g}x. Creating the view took {built:.0f} ms. A changed value
is in the mirror {maintained:.1f} ms after its commit, and {alone:.1f} ms after it without the view.""")
