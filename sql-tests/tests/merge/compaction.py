"""An origin's snapshot bounds the cost of a clone, and is never needed for correctness."""

import contextlib
import os
import pathlib
import shutil
import sqlite3

from branching import assert_same, call, numbers, open_store
from cases import case, run_case
from harness import maniac, maniac_json, value

ORIGIN = pathlib.Path("origin")
SNAPSHOT = ORIGIN / "snapshot"
HEADER_BYTES = 52


def publish(count, size=1000):
    """Creates and pushes a store with `count` random values of `size` bytes."""
    hub = open_store("hub")
    hub.executescript(f"""PRAGMA secure_delete = ON; CREATE TABLE t(id INTEGER PRIMARY KEY, v);
        INSERT INTO t SELECT i, randomblob({size}) FROM {numbers(count)}; SELECT maniac_push('origin')""")
    return hub


def clone(name, origin="origin"):
    """Clones `origin` into a new store, and opens it."""
    call(sqlite3.connect(":memory:"), "clone", origin, f"{name}.maniac")
    return open_store(name)


def sequence(path):
    """Returns the commit number in the header of an origin's file, or 0 if it does not exist."""
    return int.from_bytes(path.read_bytes()[8:16], "little") if path.exists() else 0


def assert_cheap(db):
    """Clones a copy of the origin without the pages of older commits, and publishes that clone."""
    name = f"v{value(db, 'SELECT commits FROM maniac_origin')}"
    start = sequence(SNAPSHOT)
    cost = 0
    for path in filter(
        pathlib.Path.is_file, shutil.copytree(ORIGIN, pathlib.Path(name)).rglob("*")
    ):
        if path.parent.name in ("commits", "parts") and sequence(path) <= start:
            os.truncate(path, HEADER_BYTES)
        else:
            cost += path.stat().st_size

    with contextlib.closing(clone(name, name)) as new:
        assert_same(new, db)
        call(new, "branch_drop", "maniac/origin")
        assert cost <= 2 * call(new, "push", f"{name}-again")["bytes"], name


@case
def many_pushes():
    """Clones stay cheap as pushes accumulate, and a device that was offline still catches up."""
    devices = [publish(60), clone("laptop")]
    offline = clone("offline")
    snapshots = set()
    offline.execute("INSERT INTO t VALUES (0, 'offline')")
    updates = [f"UPDATE t SET v = randomblob(1000) WHERE id % 10 = {n % 10}" for n in range(20)]
    deletions = [
        "DELETE FROM t WHERE id > 30",
        "PRAGMA secure_delete = OFF; DELETE FROM t WHERE id > 4; VACUUM",
    ]

    for n, sql in enumerate(updates + deletions):
        device = devices[n % 2]
        device.executescript(f"SELECT maniac_pull(); {sql}; SELECT maniac_push()")
        assert_cheap(device)
        snapshots.add(sequence(SNAPSHOT))
    assert len(snapshots) <= 5, snapshots

    offline.executescript("SELECT maniac_pull(); SELECT maniac_push()")
    assert value(clone("new"), "SELECT count(*) FROM t") == 5


@case
def faults():
    """A missing or damaged snapshot fails neither a push nor a clone, and is replaced later."""
    hub = publish(90, 100_000)
    parts = ORIGIN / "snapshots"
    rewrite = "UPDATE t SET v = randomblob(100000); SELECT maniac_push()"
    edit = "INSERT INTO t(v) VALUES (1); SELECT maniac_push()"

    # A file in the place of the parts' folder prevents the snapshot, but not the push.
    parts.touch()
    hub.executescript(rewrite)
    assert not SNAPSHOT.exists()

    # The origin and the store now look like those of a release without snapshots.
    parts.unlink()
    os.remove("hub.maniac/SYNC_BUDGET")
    hub.executescript(edit)
    assert_cheap(hub)

    # A new snapshot removes the parts of the older one.
    older = SNAPSHOT.read_bytes()
    hub.executescript(rewrite)
    assert [sequence(part) for part in parts.iterdir()] == [4]

    # A clone ignores a snapshot that lacks its parts or is torn.
    for name, content in ("without_parts", older), ("torn", older[:100]):
        SNAPSHOT.write_bytes(content)
        assert_same(clone(name), hub)
    open_store("torn").executescript(edit)
    call(hub, "pull")
    assert_cheap(hub)


@case
def encryption():
    """The snapshot of an encrypted origin is encrypted, and suffices for a clone."""
    pathlib.Path("key").write_bytes(os.urandom(32))
    key = "--keyfile", "key"
    maniac(
        "sql",
        "hub.maniac",
        "--create",
        *key,
        """CREATE TABLE t AS SELECT 'secret' v, randomblob(9000) b;
        SELECT maniac_push('origin'); UPDATE t SET b = randomblob(9000); SELECT maniac_push()""",
    )

    zstd_frame = bytes.fromhex("28b52ffd")
    assert b"secret" not in SNAPSHOT.read_bytes()
    assert SNAPSHOT.read_bytes()[HEADER_BYTES : HEADER_BYTES + len(zstd_frame)] != zstd_frame

    for commit in ORIGIN.glob("commits/*"):
        os.truncate(commit, HEADER_BYTES)
    maniac("clone", "origin", "laptop.maniac", *key)
    assert maniac_json("sql", "laptop.maniac", *key, "SELECT v FROM t") == [{"v": "secret"}]


run_case(globals())
