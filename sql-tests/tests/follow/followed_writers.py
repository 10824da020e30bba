"""Random writers, checkpoints and kills of either side. Each version must be a committed state.

Every transaction increments a counter, and stores a digest of the other table. MANIAC_SEED selects
the operations; their interleaving is up to the machine.
"""

import contextlib
import os
import random
import subprocess
import time

from cases import case, run_case
from following import STORE, assert_equal_to_file, create, store
from harness import ROOT, Service, connect, value
from polling import eventually

SEED = int(os.environ.get("MANIAC_SEED", 1))
DIGEST = "SELECT count(*) || ':' || total(id * length(v) + unicode(hex(substr(v, -1)))) FROM t"
WRITER = f"""
import itertools, random, sqlite3, sys
library, seed, mode = sys.argv[1:]
dice = random.Random(seed)

def connect():
    db = __import__("apsw").Connection("app.db") if library == "apsw" else sqlite3.connect("app.db", isolation_level=None)
    for pragma in "busy_timeout = 60000", "synchronous = OFF", "cache_size = 20", "wal_autocheckpoint = 200":
        db.execute("PRAGMA " + pragma).fetchall()
    return db

def run(*statements):
    for sql in statements:
        db.execute(sql).fetchall()

def fill(rows):
    return (f"WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {{rows}}) "
            f"INSERT INTO t SELECT max(i + 200, i + (SELECT ifnull(max(id), 0) FROM t)), randomblob({{dice.choice((900, 6000))}}) FROM s")

db = connect()
while True:
    choice = dice.randrange(60)
    run("BEGIN IMMEDIATE", f"REPLACE INTO t VALUES ({{dice.randrange(200)}}, randomblob({{dice.randrange(1, 300)}}))")
    if choice in (0, 1):
        run(fill(100), "UPDATE t SET v = randomblob(length(v)) WHERE id > 200")
    if choice == 2:
        run(fill(30), "SAVEPOINT s", fill(100), "UPDATE t SET v = randomblob(length(v))", "ROLLBACK TO s")
    if choice in (3, 4, 5):
        run("DELETE FROM t WHERE id > 200", "PRAGMA incremental_vacuum")
    run("UPDATE n SET commits = commits + 1, digest = ({DIGEST})", "ROLLBACK" if choice == 1 else "COMMIT")
    if choice == 6:
        run("VACUUM")
    if choice == 7:
        db.close()
        db = connect()
    if choice == 8:
        run(f"PRAGMA wal_checkpoint({{dice.choice(['PASSIVE', 'FULL', 'RESTART', 'TRUNCATE'])}})")
    if mode != "wal":
        __import__("time").sleep(dice.random() / 100)
"""


def check(journal_mode, kills_capture):
    """Kills a writer or the capture twelve times, and then examines each version of the store."""
    dice = random.Random(SEED)
    db = create("auto_vacuum = 2", journal_mode=journal_mode)
    db.execute(f"CREATE TABLE n AS SELECT 0 AS commits, ({DIGEST}) AS digest")

    def start_writer():
        arguments = [dice.choice(["sqlite3", "apsw"]), str(dice.random()), journal_mode]
        return subprocess.Popen([ROOT / ".venv/bin/python", "-c", WRITER, *arguments])

    capture = Service()
    writers = [start_writer(), start_writer()]
    restarts = 0
    versions_between_kills = 150 if journal_mode == "wal" else 10
    reader = store()
    try:
        for _ in range(12):
            target = value(reader, "SELECT maniac_head()") + versions_between_kills
            eventually(lambda: value(reader, "SELECT maniac_head()") > target)
            assert all(writer.poll() is None for writer in writers), "a writer has failed"

            if kills_capture and (dice.random() < 0.5 or not restarts):
                capture.kill()
                time.sleep(dice.random() / 10)
                capture = Service()
                restarts += 1
            else:
                writers[0].kill()
                writers.pop(0).wait()
                writers.append(start_writer())

        for writer in writers:
            writer.kill()
            writer.wait()
        value(db, "SELECT count(*) FROM n")
        assert_equal_to_file()
    finally:
        for process in *writers, capture.process:
            process.kill()

    log = reader.execute("SELECT version, kind FROM maniac_log").fetchall()
    commits = 0
    for version, kind in log:
        with contextlib.closing(connect(f"{STORE}?vfs=maniac&at={version}")) as old:
            ((counter, digest),) = old.execute("SELECT * FROM n").fetchall()
            assert digest == value(old, DIGEST), f"version {version} was never committed"
            # VACUUM is a version without an increment.
            assert counter - commits in (0, 1) or (kind == "resync" and counter > commits), (
                f"commits are missing before {version}"
            )
            if kind == "resync" or version % 50 == 0:
                assert value(old, "PRAGMA integrity_check") == "ok"
            commits = counter

    if journal_mode == "wal":
        resyncs = [kind for _, kind in log].count("resync")
        assert resyncs <= restarts, f"{resyncs} resyncs after {restarts} restarts"


@case
def random_writers_are_killed():
    check("wal", kills_capture=False)


@case
def random_captures_are_killed():
    check("wal", kills_capture=True)


@case
def random_writers_have_a_rollback_journal():
    check("delete", kills_capture=True)


run_case(globals())
