"""The bytes and the requests that a bucket costs."""

import json
import os
import pathlib
import shutil
import subprocess

from following import (
    MANIAC,
    assert_equal_to_file,
    connect,
    create,
    fails,
    maniac,
    run_case,
    store,
    value,
)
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
    return sum(file.stat().st_size for file in pathlib.Path(directory).rglob("*") if file.is_file())


def is_equal(one, other):
    return one.execute(ROWS).fetchall() == other.execute(ROWS).fetchall()


def restored(db, name, at=None, fetch="now"):
    value(db, "SELECT maniac_restore(?, ?, ?, ?)", URL, name, at, json.dumps({"fetch": fetch}))
    return open_store(name)


def replica():
    return connect(f"{URL}?vfs=maniac&mode=ro")


def repaired(db):
    return json.loads(value(db, "SELECT maniac_remote_verify()"))["repaired"]


def flip(file, offset):
    data = bytearray(file.read_bytes())
    data[offset] ^= 1
    file.write_bytes(data)


def small_commits(megabytes_per_hour=23, requests_per_commit=1.12):
    db, commits = open_store(), 1000
    value(db, "SELECT maniac_remote(?)", URL)
    for n in range(commits):
        db.execute("INSERT INTO t(v) VALUES (randomblob(200))")
        value(db, "SELECT maniac_wait_remote()")
        if n == 400:
            # This replica will continue in the middle of a merged piece.
            replica().close()
    sent, requests = db.execute("SELECT sent_bytes, requests FROM maniac_remote").fetchone()
    print(f"{sent} bytes in {requests} requests")
    assert (
        sent / commits * 3600 < megabytes_per_hour * 1e6
        and requests < commits * requests_per_commit
    )
    reader = replica()
    eventually(lambda: is_equal(reader, db))
    checked = json.loads(value(db, "SELECT maniac_remote_verify()"))
    assert (
        checked["repaired"] == [] and checked["checked"] <= len(list(BUCKET.glob("log/*/*"))) - 64
    ), checked
    assert value(restored(db, "middle", 500), "SELECT count(*) FROM t") == 499
    shutil.rmtree(BUCKET / "index")
    assert is_equal(restored(db, "salvaged"), db)


def encrypted_small_commits():
    os.environ["MANIAC_KEY"] = "ab" * 32
    small_commits(30, 1.2)


def compressed_objects():
    db = open_store()
    fill(db, 18)
    db.executescript(
        f"SELECT maniac_retain(0), maniac_gc(); SELECT maniac_remote('{URL}'), maniac_wait_remote()"
    )
    reader = replica()
    fill(db, 1)
    value(db, "SELECT maniac_wait_remote()")
    assert (
        size(BUCKET / "chunks") < 0.6 * size("shop.maniac/chunks")
        and size(BUCKET / "log") < 1_200_000
    )
    eventually(lambda: is_equal(reader, db))

    lazy, row = restored(db, "lazy", fetch="on_demand"), "SELECT v FROM t WHERE id = 9000"
    assert value(lazy, row) == value(db, row)
    assert value(lazy, "SELECT maniac_fetch()") > 12_000_000 and is_equal(lazy, db)

    pack, piece = (
        max(BUCKET.glob(pattern), key=os.path.getsize) for pattern in ("chunks/*", "log/*/*")
    )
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
            assert repaired(db) == [str(file.relative_to(BUCKET))] and file.read_bytes() == intact
    flip(pack, 5000)
    shutil.rmtree(BUCKET / "index")
    assert str(pack.relative_to(BUCKET)) in repaired(db)
    assert is_equal(restored(db, "whole"), db)


def resumed_upload():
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
        os.link(pack, arrived := f"{source}.pack")
        pack_bytes = size(BUCKET / "chunks")
        (BUCKET / "catalog").unlink()
        maniac("backup", source, URL)
        db = connect(f"{directory}?vfs=maniac")
        assert pack.samefile(arrived) and size(BUCKET / "chunks") == pack_bytes > 1_000_000
        assert is_equal(restored(db, f"{source}.restored"), db)
        db.close()


def restored_file():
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
