"""Two branches rename, add and drop columns at random, insert rows, and merge each other again and again. No value may come into
another column or get lost. MANIAC_SEED and MANIAC_CASES choose the seeds.

A column is known by its default, which stays with it whatever it is called. A row has `v` and that default in each column.
"""

import os
import random
import shutil
import sqlite3
import sys

from cases import case, run_case

STEPS = 25

loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])


def connect(branch):
    db = sqlite3.connect(
        f"file:shop.maniac?vfs=maniac&branch={branch}", uri=True, isolation_level=None
    )
    db.execute("PRAGMA synchronous = OFF")
    return db


def columns(db):
    """Returns the default of each column of `t` except the key, by the column's name."""
    return {
        name: default
        for _, name, _, _, default, is_key in db.execute("PRAGMA table_info(t)")
        if not is_key
    }


def history(seed, log):
    """Runs and checks one random history, and returns the number of its successful merges."""
    dice = random.Random(seed)
    main = connect("main")
    main.execute(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, a TEXT DEFAULT 101, b TEXT DEFAULT 102, c TEXT DEFAULT 103)"
    )
    main.execute("SELECT maniac_branch_create('dev')")
    sides = {"main": main, "dev": connect("dev")}
    written = {}
    merges = 0

    # A column with the name of a dropped one counts as that one, so the history never drops a
    # column that has shared a name with another.
    owners = {}
    shared = set()
    dropped = set()
    for step in range(STEPS):
        side, other = dice.sample(sorted(sides), 2)
        db = sides[side]
        defaults = columns(sides[side])
        owners |= defaults
        free = [
            name for name, owner in owners.items() if name not in defaults and owner not in dropped
        ]
        name = dice.choice(free) if free and dice.random() < 0.5 else f"n{step}"
        column = dice.choice(sorted(defaults))
        action = dice.randrange(10)
        if action < 3 and name in owners:
            shared |= {owners[name], defaults[column], str(step)}
        if action < 2 and defaults[column] not in dropped:
            sql = f"ALTER TABLE t RENAME {column} TO {name}"
        elif action == 2:
            sql = f"ALTER TABLE t ADD {name} TEXT DEFAULT {step}"
        elif (
            action == 3
            and len(set(defaults.values()) - dropped) > 1
            and defaults[column] not in shared
        ):
            sql = f"ALTER TABLE t DROP {column}"
            dropped.add(defaults[column])
        elif action < 7:
            values = ", ".join(f"'v{default}'" for default in defaults.values())
            sql = f"INSERT INTO t VALUES ({step}, {values})"
            written[step] = set(defaults.values())
        else:
            sql = f"SELECT maniac_merge('{other}')"

        log.append(f"{side}: {sql}")
        try:
            db.execute(sql).fetchall()
            if "merge" in sql:
                merges += 1
        except sqlite3.OperationalError as error:
            assert "conflict" in str(error), error

        for name, default in columns(db).items():
            for row, value in db.execute(f"SELECT id, {name} FROM t"):
                expected = f"v{default}" if default in written[row] else default
                assert value == expected, f"row {row} has {value} in {name}"

    for db in sides.values():
        db.close()
    shutil.rmtree("shop.maniac")
    return merges


@case
def no_value_comes_into_another_column():
    first = int(os.environ.get("MANIAC_SEED", 1))
    last = first + int(os.environ.get("MANIAC_CASES", 60)) - 1
    merges = 0
    for seed in range(first, last + 1):
        log = []
        try:
            merges += history(seed, log)
        except Exception as error:
            sys.exit("\n".join([*log, f"seed {seed}: {error!r}"]))
    assert merges > last - first, f"only {merges} merges were made"
    print(merges, "merges")


run_case(globals())
