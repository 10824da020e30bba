"""Clones push and pull through a folder, or through the bucket that MANIAC_ORIGIN names."""

import contextlib
import os
import pathlib
import random
import sqlite3
import subprocess
import threading
import time

from branching import (
    SCALE,
    SEED,
    assert_mirrored,
    assert_same,
    assert_sound,
    call,
    dump,
    numbers,
    open_store,
    rows,
)
from cases import case, run_case
from harness import MANIAC, Service, duckdb, fails, maniac, maniac_json, value
from polling import eventually

ORIGIN = os.environ.get("MANIAC_ORIGIN", "origin")
HEADER_BYTES = 52
SETUP = """CREATE TABLE notes(id INTEGER PRIMARY KEY AUTOINCREMENT, token TEXT, a, b);
CREATE TABLE replies(id INTEGER PRIMARY KEY, note INTEGER REFERENCES notes, token TEXT);
SELECT maniac_merge_rule('notes', 'renumber'), maniac_merge_rule('replies', 'renumber');
INSERT INTO notes(token) VALUES ('one'), ('two'), ('three');"""


def publish(setup=SETUP):
    """Creates the store `hub`, pushes it to the origin, and returns its connection."""
    db = open_store("hub")
    db.executescript(setup)
    assert call(db, "push", ORIGIN)["pushed"]
    return db


def clone(name):
    """Clones the origin into a new store, and opens it."""
    call(sqlite3.connect(":memory:"), "clone", ORIGIN, f"{name}.maniac")
    return open_store(name)


def commits():
    """Returns the files of the origin's commits, from the oldest to the newest."""
    return sorted(pathlib.Path(ORIGIN, "commits").glob("?" * 16))


def push_without_response(name):
    """Kills a push after its commit has reached the origin. Returns that commit, if there is one."""
    before = commits()
    with contextlib.closing(open_store(name, "maniac/origin", "&_maniac_internal=1")) as blocker:
        blocker.execute("BEGIN IMMEDIATE")
        process = subprocess.Popen([MANIAC, "push", f"{name}.maniac"], stdout=subprocess.DEVNULL)
        eventually(lambda: process.poll() is not None or commits() != before)
        process.kill()
        process.wait()
    return commits()[-1] if commits() != before else None


@case
def round_trip():
    """Two clones exchange their changes through the origin, and become equal."""
    hub = publish(
        SETUP + f"CREATE TABLE large AS SELECT i, randomblob(1000) v FROM {numbers(12000)}"
    )
    laptop = clone("laptop")
    assert_same(laptop, hub)
    assert not call(laptop, "push")["pushed"]
    assert call(laptop, "pull")["fetched"] == 0

    # Both clones write. The second one to push must pull first.
    run = duckdb("CALL maniac_attach('hub.maniac', schema := 'm')")
    hub.executescript(
        "UPDATE notes SET a = 1; INSERT INTO notes(token) VALUES ('hub'); UPDATE large SET i = -i WHERE i % 120 = 0"
    )
    laptop.executescript(
        "UPDATE notes SET b = 2; INSERT INTO notes(token) VALUES ('laptop'); INSERT INTO replies VALUES (1, 4, 'laptop')"
    )
    assert call(hub, "push")["bytes"] < 50_000
    fails(lambda: call(laptop, "push"), "pull first")
    assert rows(laptop, "SELECT commits, has_unpushed, has_unmerged FROM maniac_origin") == [
        (2, 1, 1)
    ]

    # The pull renumbers the laptop's note, and its reply follows.
    assert call(laptop, "pull")["renumbered"] == {"notes": {"4": 5}}

    call(laptop, "push")
    assert call(hub, "pull")["rows"] is None
    assert_same(hub, laptop)
    assert rows(hub, "SELECT n.token FROM notes n JOIN replies r ON r.note = n.id") == [("laptop",)]
    assert rows(hub, "SELECT a, b FROM notes WHERE id = 1") == [(1, 2)]

    # A mirror and a new clone have the merged rows too.
    assert_mirrored(run, hub, "notes", "id")
    assert_same(clone("late"), hub)
    assert rows(hub, "SELECT commits, has_unpushed, has_unmerged FROM maniac_origin") == [(3, 0, 0)]


@case
def an_upgrade_is_pushed_after_pruning():
    """The oldest segment of the log can begin before the oldest checkpoint."""
    hub = publish()
    device = clone("device")
    call(device, "retain", 0)
    call(device, "gc")
    device.execute("ALTER TABLE notes ADD c DEFAULT 0")
    device.execute("INSERT INTO notes(token) VALUES ('later')")
    # Unlike a garbage collection, this checkpoint does not end the segment.
    call(device, "checkpoint")

    assert call(device, "push")["pushed"]
    call(hub, "pull", "merge schemas")
    assert_same(hub, device)


@case
def errors():
    """Wrong, corrupt and missing origins are refused with a message that names the cause."""
    hub = publish()
    stranger = open_store("stranger")
    stranger.execute("CREATE TABLE t(x)")
    fails(lambda: call(stranger, "pull"), "has no origin")
    fails(lambda: call(stranger, "push", ORIGIN), "another database")
    fails(lambda: call(hub, "clone", "nowhere", "x.maniac"), "nothing has been pushed")
    fails(lambda: call(hub, "clone", ORIGIN, "stranger.maniac"), "exists")

    call(stranger, "remote", f"file://{os.getcwd()}/backup")
    call(stranger, "wait_remote")
    fails(lambda: call(hub, "clone", "backup", "x.maniac"), "maniac_restore")
    fails(lambda: open_store("hub", "maniac/origin").execute("DELETE FROM notes"), "readonly")

    # A corrupt commit fails a pull and a clone, and the clone leaves no files.
    laptop = clone("laptop")
    hub.executescript("DELETE FROM notes; SELECT maniac_push()")
    intact = commits()[1].read_bytes()
    commits()[1].write_bytes(intact[:-20] + bytes(20))
    fails(lambda: call(laptop, "pull"), "corrupt")

    pathlib.Path(ORIGIN, "snapshot").unlink(missing_ok=True)
    fails(lambda: clone("x"), "corrupt")
    assert not list(pathlib.Path().glob("x.*"))

    # After the origin has moved, a push names its new place.
    commits()[1].write_bytes(intact)
    os.rename(ORIGIN, "moved")
    fails(lambda: call(hub, "push"), "lacks commit 2")

    laptop.execute("SELECT maniac_push('moved')")
    call(laptop, "pull")
    assert_same(laptop, hub)


@case
def declared_renumbering():
    """Colliding ids are a conflict until a rule allows their table to be renumbered."""
    hub = publish(
        SETUP + "CREATE TABLE goods(id INTEGER PRIMARY KEY, name); CREATE TABLE sales(what)"
    )
    laptop = clone("laptop")
    for db, name in (hub, "hub"), (laptop, "laptop"):
        db.executescript(
            f"INSERT INTO notes(token) VALUES ('{name}'); INSERT INTO goods VALUES (7, '{name}'); INSERT INTO sales VALUES ('tea')"
        )

    call(hub, "push")
    fails(lambda: call(laptop, "pull"), "SELECT maniac_merge_rule('goods', 'renumber')")
    assert rows(laptop, "SELECT table_name, key FROM maniac_conflicts") == [("goods", '{"id":7}')]
    assert call(laptop, "pull", "ours, dry run")["renumbered"] == {"notes": {"4": 5}}

    laptop.execute("SELECT maniac_merge_rule('goods', 'renumber')")
    assert call(laptop, "pull")["renumbered"] == {"goods": {"7": 8}, "notes": {"4": 5}}
    assert value(laptop, "SELECT count(*) FROM sales") == 2


@case
def limits_of_renumbering():
    """A pull renumbers only where it can, and otherwise says what to do instead."""
    hub = publish(
        SETUP
        + """CREATE TABLE sales(what); CREATE TABLE codes(id INTEGER PRIMARY KEY, code UNIQUE);
        CREATE TABLE single(id INTEGER PRIMARY KEY CHECK (id = 1), v); CREATE TABLE parent(id INTEGER PRIMARY KEY, v);
        CREATE TABLE child(json, parent AS (json ->> 'id') REFERENCES parent)"""
    )
    laptop = clone("laptop")

    def diverge(sql):
        """Brings both clones up to date, runs `sql` on each, and pushes the hub's change."""
        call(laptop, "push")
        call(hub, "pull")
        hub.executescript(sql.format("'hub'") + "; SELECT maniac_push()")
        laptop.executescript(sql.format("'laptop'"))

    diverge(
        "INSERT INTO sales VALUES ('tea'); INSERT INTO codes VALUES (NULL, NULL); CREATE TABLE seeds(id INTEGER PRIMARY KEY); INSERT INTO seeds VALUES (1)"
    )
    assert "seeds" in call(laptop, "pull", "renumber, dry run")["renumbered"]

    call(laptop, "pull", "renumber, seeds=identified by (id)")
    assert [
        value(laptop, f"SELECT count(*) FROM {table}") for table in ("sales", "codes", "seeds")
    ] == [2, 2, 1]

    # A CHECK constraint on the id and a generated reference each prevent renumbering.
    for table, advice in ("single", "without the rule"), ("parent", "'ours' or 'theirs'"):
        diverge(f"INSERT INTO {table} VALUES (1, {{}})")
        fails(lambda: call(laptop, "pull", "renumber"), advice)
        call(laptop, "pull", "theirs")
    diverge("INSERT INTO notes(token) VALUES ({})")
    call(laptop, "pull")

    # A restored backup must pull what was pushed after it.
    call(laptop, "backup", "restored.maniac")
    call(laptop, "push")
    restored = open_store("restored")
    fails(lambda: call(restored, "push", ORIGIN), "pull first")

    call(restored, "pull")
    assert_same(restored, laptop)

    # Its new row may be a copy of a pushed one, so only an explicit option keeps both.
    call(laptop, "merge_rule", "notes", "renumber")
    call(laptop, "push")
    call(laptop, "backup", "copy.maniac")
    copy = open_store("copy")
    laptop.execute("INSERT INTO notes(token) VALUES ('of the original')")
    copy.execute("INSERT INTO notes(token) VALUES ('of the copy')")
    call(laptop, "push")
    fails(lambda: call(copy, "push", ORIGIN), "pull first")
    fails(lambda: call(copy, "pull"), "conflict")
    reasons = "SELECT group_concat(reason) FROM maniac_conflicts"
    assert "maniac_pull('renumber')" in value(copy, reasons)
    call(copy, "pull", "renumber")
    assert value(copy, "SELECT count(*) FROM notes WHERE token LIKE 'of the %'") == 2


@case
def encryption():
    """An encrypted origin needs its key, and no file contains plain text."""
    for name in "key", "other":
        pathlib.Path(name).write_bytes(os.urandom(32))
    maniac(
        "sql", "hub.maniac", "--create", "--keyfile", "key", "CREATE TABLE t AS SELECT 'secret' v"
    )
    maniac("push", "hub.maniac", ORIGIN, "--keyfile", "key")

    # Only the right key clones the origin, and the clone is encrypted too.
    for key in [], ["--keyfile", "other"]:
        assert "is encrypted with key" in maniac("clone", ORIGIN, "laptop.maniac", *key, code=1)

    maniac("clone", ORIGIN, "laptop.maniac", "--keyfile", "key")
    assert "key" in maniac("sql", "laptop.maniac", "SELECT * FROM t", code=1)

    # A clone that has changed its own key must name the origin's key when it pushes.
    maniac(
        "sql",
        "laptop.maniac",
        "--keyfile",
        "key",
        f"INSERT INTO t VALUES ('secret'); SELECT maniac_rekey(x'{pathlib.Path('other').read_bytes().hex()}')",
    )
    assert "keyfile" in maniac("push", "laptop.maniac", "--keyfile", "other", code=1)

    maniac("push", "laptop.maniac", ORIGIN, "--keyfile", "other", "--options", '{"keyfile": "key"}')
    maniac("pull", "hub.maniac", "--keyfile", "key")
    assert maniac_json("sql", "hub.maniac", "--keyfile", "key", "SELECT count(*) n FROM t") == [
        {"n": 2}
    ]

    # Neither plain text nor a compressed frame is visible.
    zstd_frame = bytes.fromhex("28b52ffd")
    assert not any(
        b"secret" in file.read_bytes() for file in pathlib.Path().rglob("*") if file.is_file()
    )
    assert not any(
        file.read_bytes()[HEADER_BYTES : HEADER_BYTES + len(zstd_frame)] == zstd_frame
        for file in commits()
    )


@case
def a_background_sync_keeps_what_lost():
    """A background sync stops at a conflict, and with a policy it lists the value that lost."""
    hub = publish()
    laptop = clone("laptop")
    hub.executescript("UPDATE notes SET a = 'hub' WHERE id = 1; SELECT maniac_push()")
    laptop.execute("UPDATE notes SET a = 'laptop' WHERE id = 1")

    # Without a policy, the conflict remains.
    call(laptop, "sync", "20 ms")
    assert "1 conflict" in eventually(lambda: value(laptop, "SELECT last_error FROM maniac_origin"))
    assert (
        maniac_json("pull", "laptop.maniac", "--on-conflict", "ours", "--dry-run")["conflicts"] == 1
    )
    assert value(laptop, "SELECT has_unmerged FROM maniac_origin") == 1

    # With a policy, the clones converge while both write.
    call(laptop, "sync", "20 ms", "theirs")
    with Service("sync", "hub.maniac", "--interval", "20 ms"):
        for n in range(30):
            (hub, laptop)[n % 2].execute("INSERT INTO notes(token) VALUES (?)", [n])
            time.sleep(0.01)
        eventually(lambda: dump(hub) == dump(laptop))

    assert value(hub, "SELECT count(*) FROM notes") == 33
    assert rows(hub, "SELECT key, origin, local FROM maniac_resolved_conflicts") == [
        ('{"id":1}', '{"a":"hub"}', '{"a":"laptop"}')
    ]
    laptop.close()


@case
def concurrent_pushes():
    """Four devices push at the same time, and every row arrives once."""
    hub = publish()
    names = [f"d{n}" for n in range(4)]
    for name in names:
        clone(name).close()

    def device(name):
        db = open_store(name)
        for n in range(8):
            db.execute("INSERT INTO notes(token) VALUES (?)", [f"{name}-{n}"])
            while True:
                try:
                    call(db, "pull")
                    call(db, "push")
                    break
                except sqlite3.Error as error:
                    assert "pull first" in str(error), error

    threads = [threading.Thread(target=device, args=[name]) for name in names]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    call(hub, "pull")

    assert rows(hub, "SELECT count(*), count(DISTINCT token) FROM notes") == [(35, 35)]


@case(bucket="MANIAC_ORIGIN")
def round_trip_in_s3():
    round_trip()


@case(bucket="MANIAC_ORIGIN")
def concurrent_pushes_in_s3():
    concurrent_pushes()


@case(torture="it repeats a test in another configuration; `make torture` runs it")
def random_devices_converge():
    """Ten devices write unique tokens. Each is in the result once, or a listed conflict has it."""
    for seed in range(SEED * 100, SEED * 100 + SCALE):
        os.mkdir(str(seed))
        os.chdir(str(seed))
        simulate(random.Random(seed))
        os.chdir("..")


def simulate(rng):
    """Runs one random history, with killed pushes and delayed requests, and checks its result."""
    publish()
    devices = {f"d{n}": clone(f"d{n}") for n in range(10)}
    inserted = set()
    updated = set()
    delayed = None
    lost_responses = 0
    for db in list(devices.values())[::2]:
        call(db, "retain", 0)

    for step in range(500):
        name = rng.choice(sorted(devices))
        db = devices[name]
        action = rng.random()
        token = f"<{step}>"
        winner = rng.choice(["ours", "theirs"])
        policy = f"{winner}, merge schemas"
        if action < 0.25:
            note = db.execute("INSERT INTO notes(token) VALUES (?)", [token]).lastrowid
            db.execute("INSERT INTO replies(note, token) VALUES (?, ?)", [note, token])
            inserted.add(token)
        elif action < 0.45:
            # Appending keeps the earlier tokens that the device has seen.
            column = rng.choice("ab")
            db.execute(
                f"UPDATE notes SET {column} = ifnull({column}, '') || ? WHERE id = ?",
                [token, rng.randint(1, 3)],
            )
            updated.add(token)
        elif action < 0.49:
            db.execute(
                rng.choice(
                    [
                        f"ALTER TABLE notes ADD c{step} DEFAULT 0",
                        f"CREATE TABLE t{step}(x)",
                        f"CREATE INDEX i{step} ON replies(note)",
                        "VACUUM",
                    ]
                )
            )
        elif action < 0.55:
            call(db, "gc")
        elif action < 0.65:
            call(db, "pull", policy)
        elif action < 0.75:
            call(db, "pull", policy)
            commit = push_without_response(name)
            lost_responses += bool(commit)
            if commit and rng.random() < 0.5:
                # The request is still on its way, and may arrive later or never.
                delayed = commit, commit.read_bytes()
                commit.unlink()
        elif action < 0.78 and delayed and not delayed[0].exists():
            delayed[0].write_bytes(delayed[1])
        elif action < 0.85:
            clock = {"FAKETIME": rng.choice(["-400d", "+400d", "-1h"]), "DONT_FAKE_MONOTONIC": "1"}
            if "MANIAC_WRONG_CLOCKS" in os.environ:
                clock["LD_PRELOAD"] = next(
                    pathlib.Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
                )
                wrong, right = (
                    int(subprocess.check_output(["date", "+%s"], env=env)) for env in (clock, {})
                )
                assert abs(wrong - right) > 1800, "libfaketime did not change the clock"
            for command in ["pull", "--on-conflict", winner, "--merge-schemas"], ["push"]:
                subprocess.run(
                    [MANIAC, *command, f"{name}.maniac"],
                    env=clock,
                    check=True,
                    stdout=subprocess.DEVNULL,
                )
        else:
            call(db, "pull", policy)
            call(db, "push")

    # After two rounds of syncing, all devices are equal.
    for db in list(devices.values()) * 2:
        call(db, "pull", "theirs, merge schemas")
        call(db, "push")
    assert lost_responses, "no request or response was lost"
    assert delayed, "no request or response was lost"

    result = clone("result")
    for db in devices.values():
        assert_same(db, result)
        assert_sound(db)
        assert rows(db, "SELECT name FROM maniac_tags WHERE name LIKE 'maniac/%'") == []

    # Each inserted note exists once, and has its reply.
    assert sorted(
        token for (token,) in rows(result, "SELECT token FROM notes WHERE id > 3")
    ) == sorted(inserted)
    assert value(
        result, "SELECT count(*) FROM replies r JOIN notes n ON n.id = r.note AND n.token = r.token"
    ) == len(inserted)
    assert value(result, "SELECT count(*) FROM replies") == len(inserted)

    # Each update is either in a note or in a resolved conflict.
    kept = value(result, "SELECT group_concat(ifnull(a, '') || ifnull(b, '')) FROM notes")
    listed = value(
        result,
        "SELECT group_concat(iif(resolution = 'replaced', local, origin)) FROM maniac_resolved_conflicts",
    )
    assert all(
        kept.count(token) == 1 or (token not in kept and token in listed) for token in updated
    )


@case(MANIAC_WRONG_CLOCKS="1")
def random_devices_converge_with_wrong_clocks():
    random_devices_converge()


run_case(globals())
