"""The bytes and the requests that a bucket costs."""

import json
import os
import pathlib
import shutil
import subprocess

from cases import case, run_case
from following import assert_equal_to_file, create, store
from harness import MANIAC, connect, fails, maniac, value
from polling import eventually

BUCKET = pathlib.Path("bucket").absolute()
URL = BUCKET.as_uri()
ROWS = "SELECT * FROM t"
os.environ["MANIAC_CACHE_DIR"] = os.path.abspath("cache")


def open_store(name="shop.maniac"):
    db = connect(f"{name}?vfs=maniac")
    db.executescript(
        "PRAGMA synchronous = OFF; CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v)"
    )
    return db


def fill(db, megabytes):
    """Commits rows that compress to about a half."""
    series = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n LIMIT ?)"
    db.execute(f"{series} INSERT INTO t(v) SELECT hex(randomblob(500)) FROM n", [1000 * megabytes])


def size(directory):
    """Returns the total size of the files below a directory, in bytes."""
    return sum(file.stat().st_size for file in pathlib.Path(directory).rglob("*") if file.is_file())


def is_equal(one, other):
    return one.execute(ROWS).fetchall() == other.execute(ROWS).fetchall()


def restored(db, name, at=None, fetch="now"):
    """Restores the bucket into a new store, and returns a connection to it."""
    value(db, "SELECT maniac_restore(?, ?, ?, ?)", URL, name, at, json.dumps({"fetch": fetch}))
    return open_store(name)


def replica():
    return connect(f"{URL}?vfs=maniac&mode=ro")


def repaired(db):
    """Verifies the bucket, and returns the names of the objects that were repaired."""
    return json.loads(value(db, "SELECT maniac_remote_verify()"))["repaired"]


def flip(file, offset):
    """Flips one bit of a file."""
    data = bytearray(file.read_bytes())
    data[offset] ^= 1
    file.write_bytes(data)


@case
def small_commits(megabytes_per_hour=23, requests_per_commit=1.12):
    """An hour of one small commit a second stays within these costs, and can be restored."""
    db = open_store()
    commits = 1000
    value(db, "SELECT maniac_remote(?)", URL)

    for n in range(commits):
        db.execute("INSERT INTO t(v) VALUES (randomblob(200))")
        value(db, "SELECT maniac_wait_remote()")
        if n == 400:
            # This replica will continue in the middle of a merged piece.
            replica().close()

    sent, requests = db.execute("SELECT sent_bytes, requests FROM maniac_remote").fetchone()
    print(f"{sent} bytes in {requests} requests")
    assert sent / commits * 3600 < megabytes_per_hour * 1e6
    assert requests < commits * requests_per_commit

    # The merged pieces serve replicas, verification and restores, even without an index.
    reader = replica()
    eventually(lambda: is_equal(reader, db))
    checked = json.loads(value(db, "SELECT maniac_remote_verify()"))
    assert checked["repaired"] == [], checked
    assert checked["checked"] <= len(list(BUCKET.glob("log/*/*"))) - 64, checked
    assert value(restored(db, "middle", 500), "SELECT count(*) FROM t") == 499
    shutil.rmtree(BUCKET / "index")
    assert is_equal(restored(db, "salvaged"), db)


@case
def encrypted_small_commits():
    """Encryption adds little to the costs of small commits."""
    os.environ["MANIAC_KEY"] = "ab" * 32
    small_commits(megabytes_per_hour=30, requests_per_commit=1.2)


@case
def compressed_objects_are_read_in_ranges_and_repaired():
    """Packs and log slices are compressed in the bucket, read in ranges, and repaired."""
    db = open_store()
    fill(db, 18)
    db.executescript(
        f"SELECT maniac_retain(0), maniac_gc(); SELECT maniac_remote('{URL}'), maniac_wait_remote()"
    )
    reader = replica()
    fill(db, 1)
    value(db, "SELECT maniac_wait_remote()")

    assert size(BUCKET / "chunks") < 0.6 * size("shop.maniac/chunks")
    assert size(BUCKET / "log") < 1_200_000
    eventually(lambda: is_equal(reader, db))

    # A lazy restore reads one row without fetching the rest.
    lazy = restored(db, "lazy", fetch="on_demand")
    row = "SELECT v FROM t WHERE id = 9000"
    assert value(lazy, row) == value(db, row)
    assert value(lazy, "SELECT maniac_fetch()") > 12_000_000
    assert is_equal(lazy, db)

    # A restore refuses a damaged object, and verification repairs it.
    pack = max(BUCKET.glob("chunks/*"), key=os.path.getsize)
    piece = max(BUCKET.glob("log/*/*"), key=os.path.getsize)
    for file in pack, piece:
        intact = file.read_bytes()
        # These are the first frame's magic number and content, a size in the seek table, and its loss.
        for offset in 0, 5000, -17, None:
            if offset is None:
                os.truncate(file, len(intact) // 2)
            else:
                flip(file, offset)
            if (file, offset) != (piece, -17):
                shutil.rmtree(".refused.restore", ignore_errors=True)
                fails(lambda: restored(db, "refused"), file.name)
            assert repaired(db) == [str(file.relative_to(BUCKET))]
            assert file.read_bytes() == intact

    # The repair also works without an index.
    flip(pack, 5000)
    shutil.rmtree(BUCKET / "index")
    assert str(pack.relative_to(BUCKET)) in repaired(db)
    assert is_equal(restored(db, "whole"), db)


@case
def resumed_upload():
    """An upload that is killed does not send its packs again when it resumes."""
    fill(create(), 20)
    db = open_store()
    fill(db, 3)
    value(db, "SELECT maniac_retain(0), maniac_gc()")
    db.close()

    # The first store has compressed pages, and the second one's packs are compressed for the bucket.
    for source, directory in ("app.db", "app.db.maniac"), ("shop.maniac", "shop.maniac"):
        shutil.rmtree(BUCKET, ignore_errors=True)
        BUCKET.mkdir(0o700)
        # The packs arrive, and the manifest cannot.
        (BUCKET / "catalog").touch()
        with subprocess.Popen([MANIAC, "backup", source, URL]) as backup:
            try:
                progress = pathlib.Path(directory, "SHIPPED")
                eventually(lambda: "catalog" in progress.read_text(), retried=OSError)
            finally:
                backup.kill()
        pack = max(BUCKET.glob("chunks/*"), key=os.path.getsize)
        arrived = f"{source}.pack"
        os.link(pack, arrived)
        pack_bytes = size(BUCKET / "chunks")

        (BUCKET / "catalog").unlink()
        maniac("backup", source, URL)

        db = connect(f"{directory}?vfs=maniac")
        assert pack.samefile(arrived)
        assert size(BUCKET / "chunks") == pack_bytes > 1_000_000
        assert is_equal(restored(db, f"{source}.restored"), db)
        db.close()


@case
def restored_file():
    """A restored file has a store that follows it without comparing it first."""
    fill(create(name="lost.db"), 1)
    maniac("backup", "lost.db", URL)

    maniac("restore", URL, "app.db")

    capture = store().execute("SELECT file, state, journal_mode FROM maniac_capture").fetchall()
    assert capture == [(os.path.realpath("app.db"), "stopped", "wal")], capture
    assert pathlib.Path("app.db.maniac/FOLLOWER").read_bytes()[16:32] == bytes(16), (
        "the file was compared"
    )

    fill(connect(), 1)
    assert_equal_to_file()


run_case(globals())
