"""Runs stores, buckets and tiers for weeks of an accelerated clock. Files and bytes must level off.

The processes keep running while the clock advances in uneven steps. Retentions have their defaults.
"""

import os
import random
import sys

from cases import case, run_case
from fake_clock import fake_clock_of_children, set_clock

if "FAKETIME_TIMESTAMP_FILE" not in os.environ:
    fake_clock_of_children()
    os.execv(sys.executable, [sys.executable, *sys.argv])

import contextlib
import pathlib
import select

from following import STORE, catch_up, create, store
from harness import Service, connect, contents, duckdb, value
from monitored import LAKE, free_port, shop

HOUR = 3600
DAY = 86400
DAYS = int(os.environ.get("MANIAC_DAYS", 48))
rng = random.Random(int(os.environ.get("MANIAC_SEED", 1)))
BUCKET = f"file://{os.getcwd()}/bucket"


def usage(*directories):
    """Returns the number of files and of bytes in each of these directories."""
    figures = {}
    for directory in directories:
        sizes = []
        for path in pathlib.Path(directory).rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                sizes.append(path.stat().st_size)
        figures |= {f"{directory} files": len(sizes), f"{directory} bytes": sum(sizes)}
    return figures


def age(step, mean_hours):
    """Calls `step`, and compares its figures in the second and the last quarter of the time."""
    now = 0
    quarters = [[], [], [], []]
    while now < DAYS * DAY:
        set_clock(now)
        quarters[int(4 * now / DAYS / DAY)].append(step())
        now += rng.uniform(0.5, 1.5) * mean_hours * HOUR

    means = {
        name: [sum(row[name] for row in rows) // len(rows) for rows in quarters]
        for name in quarters[0][0]
    }
    print(means)
    # Without any removal, the ratio would be 7 to 3.
    growing = [
        name for name, (_, second, _, last) in means.items() if not 0 < last <= 1.4 * second + 2
    ]
    assert not growing, growing


def store_ages(db, history, directory, sync=lambda: None):
    """Ages a store and its bucket, and restores both the present and a week ago from it."""
    history.execute(
        "SELECT maniac_remote(?, ?)", [BUCKET, '{"upload_interval": "20ms"}']
    ).fetchall()
    db.executemany("REPLACE INTO t VALUES (?, randomblob(3000))", [[key] for key in range(200)])

    def step():
        for _ in range(rng.randrange(2, 12)):
            db.execute("UPDATE t SET v = randomblob(3000) WHERE id % 50 = ?", [rng.randrange(50)])
        sync()
        value(history, "SELECT maniac_wait_remote()")
        # Background threads get some real time for each step of the clock.
        select.select([], [], [], 0.05)
        return usage(directory, "bucket")

    age(step, 5)

    value(history, "SELECT maniac_restore(?, 'restored.maniac')", BUCKET)
    assert contents(connect("restored.maniac?vfs=maniac"))[1] == contents(db)[1]

    past = value(history, "SELECT strftime('%Y-%m-%dT%H:%M:%SZ', 'now', '-167 hours')")
    value(history, "SELECT maniac_restore(?, 'past.maniac', ?)", BUCKET, past)
    assert contents(connect("past.maniac?vfs=maniac")) == contents(
        connect(f"{directory}?vfs=maniac&at={past}")
    )


@case(torture="it takes several minutes; `make torture` runs it")
def store_and_bucket():
    """A store and its bucket level off."""
    db = connect("shop.maniac?vfs=maniac")
    db.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
    store_ages(db, db, "shop.maniac")


@case(torture="it takes several minutes; `make torture` runs it")
def followed_file():
    """The store that follows a plain file levels off, and so does its bucket."""
    db = create()
    with Service():
        store_ages(db, store(), STORE, catch_up)


@case(torture="it takes several minutes; `make torture` runs it")
def cluster_node():
    """A node's store and its bucket level off."""
    db = connect("node.maniac?vfs=maniac")
    db.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
    db.close()
    with Service(
        "cluster", "create", "node.maniac", "--id", "1", "--listen", f"127.0.0.1:{free_port()}"
    ):
        db = connect("node.maniac?vfs=maniac")
        store_ages(db, db, "node.maniac")


@case(torture="it takes several minutes; `make torture` runs it")
def short_connections():
    """A store and its bucket level off although each connection makes only one commit."""
    with contextlib.closing(shop()) as db:
        value(db, "SELECT maniac_remote(?)", BUCKET)

    def step():
        with contextlib.closing(connect("shop.maniac?vfs=maniac")) as db:
            db.execute("REPLACE INTO t VALUES (?, 0, randomblob(50000))", [rng.randrange(10)])
        return usage("shop.maniac", "bucket")

    age(step, 5)


@case(torture="it takes several minutes; `make torture` runs it")
def frequent_checkpoints():
    """A store and its log level off although each commit is followed by a checkpoint."""
    db = shop()

    def step():
        db.executescript("UPDATE t SET v = randomblob(500); SELECT maniac_checkpoint()")
        first = min(int(path.stem, 16) for path in pathlib.Path("shop.maniac/log").glob("*.wals"))
        return usage("shop.maniac") | {
            "versions in the log": value(db, "SELECT maniac_head()") - first
        }

    age(step, 8)


@case(torture="it takes several minutes; `make torture` runs it")
def tiers():
    """A tiered mirror levels off, and still has the rows of its store."""
    db = connect("shop.maniac?vfs=maniac")
    db.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, created TIMESTAMP, v TEXT)")
    run = duckdb(f"SET threads = 1; {LAKE}")
    run(
        "CALL maniac_attach('shop.maniac', lake := 'lake', tiered := true, flush_interval := '1 hour', hot_for := '1 day', age_column := {t: 'created'}, "
        f"cold_path := '{os.getcwd()}/cold', cold_after := '2 days')"
    )

    def step():
        db.execute("BEGIN")
        db.executemany("INSERT INTO t VALUES (NULL, datetime(), hex(randomblob(50)))", [[]] * 200)
        db.execute("UPDATE t SET v = hex(randomblob(50)) WHERE id % 200 = ?", [rng.randrange(200)])
        db.execute("DELETE FROM t WHERE created < datetime('now', '-5 days')")
        db.execute("COMMIT")
        run("CALL maniac_flush('shop'); CALL maniac_maintain('shop')")
        counts = {
            "snapshots": "SELECT count(*) FROM lake.snapshots()",
            "hot rows": "SELECT sum(rows) FROM maniac_tiers('shop') WHERE tier IN ('hot', 'delta')",
        }
        return usage("files", "cold") | {name: int(run(sql)[0]) for name, sql in counts.items()}

    age(step, 24)

    for schema in "shop", "lake.shop":
        assert run(f"SELECT v FROM {schema}.t ORDER BY id") == [
            v for (v,) in db.execute("SELECT v FROM t ORDER BY id")
        ]


@case(torture="it takes several minutes; `make torture` runs it")
def idle_tiers():
    """Without a commit, rows cool by their key's age, follow a warm-up rule, and go cold at 30 days."""
    db = shop()
    run = duckdb(LAKE)
    day = value(db, "SELECT datetime('now', '+3 days')")
    run(
        f"CALL maniac_attach('shop.maniac', lake := 'lake', tiered := true, flush_interval := '1 hour', hot_for := '1 day', cold_path := '{os.getcwd()}/cold', "
        f"keep_hot := {{t: 'epoch(now()) - epoch(TIMESTAMP ''{day}'') BETWEEN 0 AND {DAY}'}})"
    )

    for days, expected in (
        (0.9, "hot warm"),
        (1.3, "warm"),
        (3.4, "hot warm"),
        (4.1, "warm"),
        (29.7, "warm"),
        (30.2, "cold"),
    ):
        set_clock(days * DAY)
        run("CALL maniac_maintain('shop'); CALL maniac_flush('shop')")
        tier_names = run("SELECT tier FROM maniac_tiers('shop') WHERE rows > 0 ORDER BY tier")
        assert tier_names == expected.split(), (days, tier_names)
        assert run("SELECT v FROM shop.t") == ["one"], (days, tier_names)


run_case(globals())
