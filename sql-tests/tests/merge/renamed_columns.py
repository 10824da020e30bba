"""Two branches rename, add and drop columns at random, insert rows, and merge each other again and again. No value may come into
another column or get lost. Arguments: the SQLite extension, and the seeds as `first-last`.

A column is known by its default, which stays with it whatever it is called. A row has `v` and that default in each column.
"""

import random
import shutil
import sqlite3
import sys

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
    return {
        name: default
        for _, name, _, _, default, is_key in db.execute("PRAGMA table_info(t)")
        if not is_key
    }


def history(seed, log):
    """Gives the number of merges that were made."""
    dice, main = random.Random(seed), connect("main")
    main.execute(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, a TEXT DEFAULT 101, b TEXT DEFAULT 102, c TEXT DEFAULT 103)"
    )
    main.execute("SELECT maniac_branch_create('dev')")
    sides, written, merges = {"main": main, "dev": connect("dev")}, {}, 0
    # A column that has the name of a dropped one counts as that one. So of those that have shared a name none is dropped.
    owners, shared, dropped = {}, set(), set()
    for step in range(STEPS):
        side, other = dice.sample(sorted(sides), 2)
        db, has = sides[side], columns(sides[side])
        owners |= has
        free = [name for name, owner in owners.items() if name not in has and owner not in dropped]
        name = dice.choice(free) if free and dice.random() < 0.5 else f"n{step}"
        column, action = dice.choice(sorted(has)), dice.randrange(10)
        if action < 3 and name in owners:
            shared |= {owners[name], has[column], str(step)}
        if action < 2 and has[column] not in dropped:
            sql = f"ALTER TABLE t RENAME {column} TO {name}"
        elif action == 2:
            sql = f"ALTER TABLE t ADD {name} TEXT DEFAULT {step}"
        elif action == 3 and len(set(has.values()) - dropped) > 1 and has[column] not in shared:
            sql = f"ALTER TABLE t DROP {column}"
            dropped.add(has[column])
        elif action < 7:
            sql = (
                f"INSERT INTO t VALUES ({step}, "
                + ", ".join(f"'v{default}'" for default in has.values())
                + ")"
            )
            written[step] = set(has.values())
        else:
            sql = f"SELECT maniac_merge('{other}')"
        log.append(f"{side}: {sql}")
        try:
            db.execute(sql).fetchall()
            merges += "merge" in sql
        except sqlite3.OperationalError as error:
            assert "conflict" in str(error), error
        for name, default in columns(db).items():
            for row, value in db.execute(f"SELECT id, {name} FROM t"):
                assert value == (f"v{default}" if default in written[row] else default), (
                    f"row {row} has {value} in {name}"
                )
    for db in sides.values():
        db.close()
    shutil.rmtree("shop.maniac")
    return merges


first, last = map(int, sys.argv[2].split("-"))
merges = 0
for seed in range(first, last + 1):
    log = []
    try:
        merges += history(seed, log)
    except Exception as error:
        sys.exit("\n".join([*log, f"seed {seed}: {error!r}"]))
assert merges > last - first, f"only {merges} merges were made"
print(merges, "merges")
