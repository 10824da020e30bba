"""Fuzzes the readers of WALs and journals, with SQLite's own recovery as the oracle.

Each input is the log of a crashed application with random edits. The capture must record what
SQLite recovers, or refuse the file. MANIAC_SEED selects the edits.
"""

import concurrent.futures
import contextlib
import os
import pathlib
import random
import sqlite3
import struct
import subprocess

from cases import case, run_case
from following import create
from harness import MANIAC, connect, value

SEED = int(os.environ.get("MANIAC_SEED", 1))
INPUTS = 25 * int(os.environ.get("MANIAC_SCALE", 1))
PAGE = 512
WAL_HEADER = 32
FRAME_HEADER = 24
FRAME = FRAME_HEADER + PAGE
# A record of a rollback journal is a page number, a page and a checksum.
JOURNAL_RECORD = 4 + PAGE + 4


def crash(journal_mode, suffix, synchronous):
    """Returns the bytes of a database and of its log during a transaction that has spilled."""
    pragmas = f"page_size = {PAGE}", "cache_size = 5", "secure_delete = 0"
    with contextlib.closing(create(*pragmas, journal_mode=journal_mode)) as db:
        db.executescript(f"PRAGMA synchronous = {synchronous}; PRAGMA wal_checkpoint(TRUNCATE)")
        db.executemany("INSERT INTO t(v) VALUES (?)", [[str(n) * 150] for n in range(30)])
        db.executescript("DELETE FROM t WHERE id > 20; BEGIN; UPDATE t SET v = v || v")
        files = [pathlib.Path(name).read_bytes() for name in ("app.db", f"app.db{suffix}")]
    os.remove("app.db")
    return files


def repair_checksums(wal):
    """Recomputes the running checksum of a WAL, so that its readers accept the edited frames."""
    if len(wal) < WAL_HEADER:
        return

    # Each part is the bytes that a checksum covers, and the offset at which it is stored.
    parts = [(wal[:24], 24)]
    for at in range(WAL_HEADER, len(wal) - FRAME + 1, FRAME):
        parts.append((wal[at : at + 8] + wal[at + FRAME_HEADER : at + FRAME], at + 16))

    a = b = 0
    for data, at in parts:
        for x, y in struct.iter_unpack("=II", data):
            a = (a + x + b) % 2**32
            b = (b + y + a) % 2**32
        struct.pack_into(">II", wal, at, a, b)


def edit(dice, log, is_wal):
    """Returns a copy of a log in which random header fields are changed, and perhaps the length."""
    log = bytearray(log)
    if is_wal:
        headers = [0, *range(WAL_HEADER, len(log), FRAME)]
    else:
        headers = [0, 0, *range(0, len(log), PAGE), *range(PAGE, len(log), JOURNAL_RECORD)]

    for _ in range(dice.randint(1, 3)):
        at = dice.choice(headers) + 4 * dice.choice([0, 1, dice.randrange(7)])
        field = dice.choice([0, 1, dice.randrange(40), 512, 4096, 70_000])
        log[at : at + 4] = struct.pack(">I", field)
    if dice.random() < 0.2:
        del log[dice.randrange(len(log)) :]
    if is_wal and dice.random() < 0.5:
        repair_checksums(log)
    return log


def read(name):
    """Returns the rows of t, or a false value if the database is corrupt."""
    with contextlib.closing(connect(name)) as db:
        db.text_factory = bytes
        with contextlib.suppress(sqlite3.DatabaseError, UnicodeDecodeError):
            return (
                value(db, "PRAGMA integrity_check") == b"ok"
                and db.execute("SELECT * FROM t").fetchall()
            )


def check(journal_mode, suffix):
    samples = [crash(journal_mode, suffix, synchronous) for synchronous in ("OFF", "FULL")]

    def is_compared(number):
        """Checks one input, and returns true if both the capture and SQLite could read it."""
        dice = random.Random(f"{SEED} {number}")
        name = f"{number}.db"
        database, log = dice.choice(samples)
        pathlib.Path(name).write_bytes(database)
        pathlib.Path(name + suffix).write_bytes(edit(dice, log, journal_mode == "wal"))

        done = subprocess.run([MANIAC, "follow", name, "--once"], capture_output=True, text=True)

        assert done.returncode in (0, 1, 3, 5), (number, done)
        assert "panicked" not in done.stderr, (number, done)
        if done.returncode != 0:
            return False
        recovered = read(name)
        if not recovered:
            return False
        assert recovered == read(f"{name}.maniac?vfs=maniac"), f"input {number} differs"
        return True

    # A refusal takes five seconds, in which the capture sleeps.
    with concurrent.futures.ThreadPoolExecutor(25) as pool:
        compared = sum(pool.map(is_compared, range(INPUTS)))

    print(compared, "of", INPUTS, "inputs were compared")
    assert compared > INPUTS / 5


@case
def random_corruption_of_a_wal_is_read_as_by_sqlite():
    check("wal", "-wal")


@case
def random_corruption_of_a_journal_is_read_as_by_sqlite():
    check("delete", "-journal")


run_case(globals())
