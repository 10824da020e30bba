"""Compares mirrors of virtual tables with the answers of SQLite's modules and of sqlite-vec.

MANIAC_SEED chooses the history, and MANIAC_STEPS its length.
"""

import itertools
import json
import os
import random
import struct

from cases import case, run_case
from harness import ROOT, connect, duckdb
from hosts import TOOLS

LAKE = f"LOAD '{TOOLS}/ducklake.duckdb_extension'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')"
SEED = int(os.environ.get("MANIAC_SEED", "1"))
STEPS = int(os.environ.get("MANIAC_STEPS", "12"))
rng = random.Random(SEED)


def text():
    return rng.choice(
        [
            "",
            "twelve bytes",
            "twelve bytes" + rng.choice("abc"),
            "größe 'x'",
            "long " * rng.randrange(400),
        ]
    )


def floats(count):
    """Returns a function that draws a vector of `count` floats."""
    return lambda: struct.pack(
        f"<{count}f", *(rng.uniform(-1, 1) * rng.choice([1, 1e-40, 1e30]) for _ in range(count))
    )


def integer():
    return rng.choice([0, -1, rng.randrange(-(2**63), 2**63)])


def nullable(draw):
    """Returns a function that gives NULL a third of the time, and otherwise a value of `draw`."""
    return lambda: rng.choice([None, draw(), draw()])


#: The values of each column, by its name.
VALUES = {
    **dict.fromkeys(["title", "content", "note"], nullable(text)),
    "label": text,
    "wide": floats(300),
    "small": floats(2),
    "maybe": nullable(floats(3)),
    "bytes": lambda: rng.randbytes(3),
    "bits": lambda: rng.randbytes(2),
    "flag": lambda: rng.randrange(2),
    "part": lambda: rng.randrange(3),
    "n": integer,
    "score": rng.random,
    "low": lambda: rng.uniform(-99, 0),
    "high": lambda: rng.uniform(1, 99),
}
PARAMETERS = {"bytes": "vec_int8(?)", "bits": "vec_bit(?)"}
#: Each table's definition, key and other columns.
TABLES = {
    "five": ('USING fts5(title, prefix = 2, "content" UNINDEXED)', "_rowid_ title content"),
    "four": (
        "USING fts4(title TEXT, languageid=part, note, tokenize=porter)",
        "_rowid_ title note part",
    ),
    "three": ("USING fts3()", "_rowid_ content"),
    "boxes": ("USING rtree(id, low, high, +note)", "id low high note"),
    "cells": ("USING rtree_i32(id, low, high)", "id low high"),
    "tiny": ("USING vec0(bytes int8[3], n integer, chunk_size=8)", "_rowid_ bytes n"),
    "bare": ("USING vec0(small float[2])", "_rowid_ small"),
    "by_number": (
        """USING vec0(flag boolean, wide float[300] distance_metric=cosine, id integer primary key, label text,
        part integer partition key, bytes int8[3], +note text, bits bit[16], n integer, score float, chunk_size=16)""",
        "id flag wide label part bytes note bits n score",
    ),
    "by_text": (
        "USING vec0(name TEXT PRIMARY KEY, small FLOAT[2], label TEXT, +n INTEGER, chunk_size=8)",
        "name small label n",
    ),
    "plain": ("(id INTEGER PRIMARY KEY, maybe float[3], small F32_BLOB(2))", "id maybe small"),
}


def create(db, table, name=None):
    db.execute(
        f"CREATE {'' if table == 'plain' else 'VIRTUAL'} TABLE {name or table} {TABLES[table][0]}"
    )


def write(db, table, name=None):
    """Updates a random row, or deletes and inserts some, in `table` or in its copy `name`."""
    name = name or table
    key, *columns = TABLES[table][1].replace("_rowid_", "rowid").split()
    present = {row[0] for row in db.execute(f"SELECT {key} FROM {name}")}
    if present and rng.random() < 0.5:
        # sqlite-vec cannot update a partition key, and loses the element type of an updated vector.
        column = rng.choice([column for column in columns if column not in ("part", *PARAMETERS)])
        db.execute(
            f"UPDATE {name} SET {column} = ? WHERE {key} = ?",
            (VALUES[column](), rng.choice(sorted(present))),
        )
        return

    marks = ", ".join(PARAMETERS.get(column, "?") for column in columns)
    for number in rng.sample(range(-5, 150), rng.choice([1, 5, 90])):
        value = f"key {number}" if key == "name" else number
        if value in present:
            db.execute(f"DELETE FROM {name} WHERE {key} = ?", (value,))
        if rng.random() < 0.6:
            row = [value, *(VALUES[column]() for column in columns)]
            db.execute(f"INSERT INTO {name}({key}, {', '.join(columns)}) VALUES (?, {marks})", row)


def commit(db):
    """Writes to five tables in one transaction, and sometimes rebuilds or recreates one."""
    db.execute("BEGIN")
    for table in rng.sample(list(TABLES), 5):
        choice = rng.random()
        # sqlite-vec 0.1.9 does not rename its shadow tables.
        if choice < 0.04 and "vec0" not in TABLES[table][0]:
            create(db, table, "fresh")
            write(db, table, "fresh")
            db.execute(f"DROP TABLE {table}")
            db.execute(f"ALTER TABLE fresh RENAME TO {table}")
        elif choice < 0.07:
            db.execute(f"DROP TABLE {table}")
            create(db, table)
        write(db, table)
    db.execute("COMMIT")
    if rng.random() < 0.08:
        db.execute("VACUUM")


def in_sqlite(db, table):
    """Returns the rows of a table as its module gives them, with the vectors decoded."""

    def decode(column, value):
        if not isinstance(value, bytes):
            return value
        if column == "bits":
            return value.hex().upper()
        return memoryview(value).cast("b" if column == "bytes" else "f").tolist()

    columns = TABLES[table][1].replace("_rowid_", "rowid").split()
    return sorted(
        list(map(decode, columns, row))
        for row in db.execute(f"SELECT {', '.join(columns)} FROM {table}")
    )


def in_duckdb(run, table, relation):
    """Returns the rows of `relation`, a mirror or a scan of `table`, in the form of `in_sqlite`."""
    columns = ", ".join(TABLES[table][1].split()).replace("bits", "hex(bits)")
    return sorted(
        json.loads(bytes.fromhex(line))
        for line in run(f"SELECT hex(json_array({columns})::VARCHAR) FROM {relation}")
    )


def history(path, pragma, is_lake=False):
    """A mirror equals the virtual tables after each commit, and so does a scan at the end."""
    db = connect(path + "?vfs=maniac" * path.endswith("maniac"))
    db.enable_load_extension(True)
    db.load_extension(str(ROOT / ".venv/hosts/orms/sqlite_vec/vec0"))
    db.executescript(f"PRAGMA {pragma}; PRAGMA journal_mode = wal")
    for table in TABLES:
        create(db, table)
        write(db, table)

    schema = "lake.app" if is_lake else "app"
    option = ", lake := 'lake'" if is_lake else ""
    run = duckdb(
        f"{LAKE * is_lake}; CALL maniac_attach('{path}', tables := {list(TABLES)}{option})",
        "olap.db",
    )

    for step in range(STEPS):
        if step % 10 == 9:
            run("CALL maniac_detach('app')")
            for _ in range(4):
                commit(db)
            run(f"CALL maniac_attach('{path}'{option})")
        commit(db)
        run("CALL maniac_wait('app')")

        for table in TABLES:
            for ours, theirs in itertools.zip_longest(
                in_duckdb(run, table, f"{schema}.{table}"), in_sqlite(db, table)
            ):
                assert ours == theirs, f"seed {SEED}, step {step}, {table}: {ours} != {theirs}"
        assert run("SELECT errors, repaired_tables FROM maniac_status()") == ["0,0"], (
            f"seed {SEED}, step {step}"
        )
    for table in TABLES:
        scan = f"maniac_scan('{path.replace('.db', '.db.maniac')}', '{table}'"
        rows = in_sqlite(db, table)
        assert in_duckdb(run, table, f"{scan})") == rows, table
        if rows:
            last = rows[-1]
            assert in_duckdb(run, table, f"{scan}, key := {last[0]!r})") == [last], table


@case
def mirrors_equal_their_modules_with_a_store():
    history("app.maniac", "page_size = 4096")


@case
def mirrors_equal_their_modules_with_a_file():
    history("app.db", "page_size = 1024; PRAGMA encoding = 'UTF-16le'")


@case
def mirrors_equal_their_modules_with_a_lake():
    history("app.maniac", "auto_vacuum = full", is_lake=True)


run_case(globals())
