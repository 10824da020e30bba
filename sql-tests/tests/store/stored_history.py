"""Compressed and size-limited history. Arguments: the SQLite extension, and the name of a case."""

import os
import pathlib
import random
import re
import shutil
import sqlite3
import sys
import time

from cases import case, run_case
from harness import maniac
from polling import eventually
from small_disk import on_disk

loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])
BUCKET = pathlib.Path("bucket").absolute()
ROWS = "SELECT id, state, body FROM jobs ORDER BY id"
#: The offset of the flags in a log segment's header, and the flag of a compressed segment.
FLAGS_OFFSET = 40
COMPRESSED_FLAG = 2


def connect(name="shop.maniac", parameters=""):
    db = sqlite3.connect(f"file:{name}?vfs=maniac{parameters}", uri=True, isolation_level=None)
    db.execute("PRAGMA synchronous = OFF")
    return db


def one(db, sql, *parameters):
    return db.execute(sql, parameters).fetchone()[0]


def size(directory):
    return sum(file.stat().st_size for file in pathlib.Path(directory).rglob("*") if file.is_file())


def compressed(directory):
    """Returns the log files or objects under a directory whose header has the compression flag."""
    headers = {
        file: file.read_bytes()[:64]
        for file in pathlib.Path(directory).rglob("*")
        if file.is_file()
    }
    return [
        file
        for file, header in headers.items()
        if header[:4] == b"WALS" and header[FLAGS_OFFSET] & COMPRESSED_FLAG
    ]


def work(db, rounds, states):
    """Runs a job queue with some large rows, and records the rows of every 97th version in states."""
    db.execute(
        "CREATE TABLE IF NOT EXISTS jobs(id INTEGER PRIMARY KEY AUTOINCREMENT, state TEXT, body TEXT)"
    )
    for _ in range(rounds):
        job = one(db, "SELECT coalesce(max(id), 0) + 1 FROM jobs")
        body = f"secret job {job} " * (900 if job % 50 == 0 else 20)
        for sql, parameters in [
            ("INSERT INTO jobs(state, body) VALUES ('ready', ?)", [body]),
            ("UPDATE jobs SET state = 'running' WHERE id = ?", [job - 5]),
            ("DELETE FROM jobs WHERE id = ?", [job - 20]),
        ]:
            db.execute(sql, parameters)
            version = one(db, "SELECT maniac_head()")
            if version % 97 == 0:
                states[version] = db.execute(ROWS).fetchall()


def check(name, states):
    """Asserts that a store is intact, and has the recorded rows at each version in `states`."""
    for version, rows in states.items():
        assert connect(name, f"&at={version}").execute(ROWS).fetchall() == rows, (name, version)
    assert connect(name).execute("SELECT * FROM maniac_fsck").fetchall() == []


@case
def versions():
    """A checkpoint compresses the log, whose versions and changes stay the same."""
    db = connect()
    states = {}
    changes = "SELECT version, op, key, old, new FROM maniac_changes(0, ?)"

    for _ in range(3):
        work(db, 700, states)
        head = one(db, "SELECT maniac_head()")
        expected = db.execute(changes, [head]).fetchall()
        before = size("shop.maniac/log")
        db.execute("SELECT maniac_checkpoint()")
        assert size("shop.maniac/log") < before / 2
        assert connect().execute(changes, [head]).fetchall() == expected
    assert len(compressed("shop.maniac")) >= 3

    # Backups, branches and a store that is rebuilt from its log read the compressed segments.
    db.execute("SELECT maniac_backup('copy.maniac')")
    db.execute("SELECT maniac_branch_create('old', 'main', 97)")
    assert connect(parameters="&branch=old").execute(ROWS).fetchall() == states[97]
    db.close()
    shutil.copytree(
        "shop.maniac", "rebuilt.maniac", ignore=shutil.ignore_patterns("chunks", "catalog", "HEAD")
    )
    for name in ["shop.maniac", "rebuilt.maniac"]:
        check(name, states)
    assert connect("copy.maniac").execute(ROWS).fetchall() == connect().execute(ROWS).fetchall()


def encrypt():
    pathlib.Path("key").write_text("ab" * 32)
    os.environ["MANIAC_KEYFILE"] = os.path.abspath("key")


@case
def encrypted_versions():
    """The same holds for an encrypted store, whose log contains no plain text."""
    encrypt()
    versions()
    assert not any(
        b"secret job" in file.read_bytes() for file in pathlib.Path("shop.maniac/log").iterdir()
    )


@case
def corrupt_block():
    """A corrupt block of a compressed segment is reported, and only its versions are lost."""
    db = connect()
    states = {}
    work(db, 700, states)
    db.execute("SELECT maniac_checkpoint()")
    db.close()

    shutil.copytree("shop.maniac", "bad.maniac")
    segment = compressed("bad.maniac")[0]
    data = bytearray(segment.read_bytes())
    data[100] ^= 1
    segment.write_bytes(data)

    assert segment.name in str(
        connect("bad.maniac").execute("SELECT * FROM maniac_fsck").fetchall()
    )
    assert connect("bad.maniac").execute(ROWS).fetchall() == connect().execute(ROWS).fetchall()
    try:
        connect("bad.maniac", "&at=97").execute(ROWS).fetchall()
    except sqlite3.Error:
        return
    raise AssertionError("a version was read from a corrupt block")


@case
def large_values():
    """Updates beside a large value do not store that value again."""
    db = connect()
    values = [random.randbytes(200_000) for _ in range(20)]
    db.execute("CREATE TABLE files(id INTEGER PRIMARY KEY, hits INT, data BLOB)")
    db.executemany("INSERT INTO files VALUES (NULL, 0, ?)", [[value] for value in values])
    db.executemany(
        "UPDATE files SET hits = hits + 2 WHERE id = ?", [[n % 20 + 1] for n in range(20)]
    )
    db.executemany(
        "UPDATE files SET hits = hits + 1 WHERE id = ?", [[n % 20 + 1] for n in range(200)]
    )
    db.execute("DELETE FROM files WHERE id = 3")

    db.execute("SELECT maniac_checkpoint()")
    # The second statement moves each value by one byte, so SQLite writes it again.
    assert size("shop.maniac/log") < 2.2 * 20 * 200_000
    deleted = one(db, "SELECT old FROM maniac_changes(maniac_head() - 1, maniac_head())")
    assert values[2].hex() in deleted.lower()


def restore(name, at=None):
    return one(loader, "SELECT maniac_restore(?, ?, ?)", BUCKET.as_uri(), name, at)


@case
def bucket():
    """A bucket gets the compressed segments, and every version can be restored from them."""
    db = connect()
    states = {}
    work(db, 300, states)
    # The first segment is compressed before its upload, and the later ones after it.
    work(db, 700, states)
    db.execute("SELECT maniac_checkpoint()")
    db.execute("SELECT maniac_remote(?)", [BUCKET.as_uri()])
    for _ in range(2):
        for _ in range(4):
            work(db, 200, states)
            db.execute("SELECT maniac_wait_remote()")
        db.execute("SELECT maniac_checkpoint()")
    work(db, 40, states)
    head = one(db, "SELECT maniac_wait_remote()")
    states[head] = db.execute(ROWS).fetchall()

    eventually(lambda: len(compressed(BUCKET)) == len(compressed("shop.maniac")) >= 3)
    for version in [*list(states)[::17], head]:
        assert restore(f"{version}.maniac", version) == version
        assert connect(f"{version}.maniac").execute(ROWS).fetchall() == states[version]
    time_of = one(db, "SELECT time FROM maniac_log WHERE version = 970")
    assert restore("timed.maniac", time_of) >= 970

    # Verification uploads a lost segment again.
    lost = compressed(BUCKET)[0]
    lost.unlink()
    db.execute("SELECT maniac_remote_verify()")
    assert lost.exists()
    db.close()

    # Without its metadata and the replaced slices, the bucket is reconstructed from a listing.
    for whole in compressed(BUCKET):
        for piece in set(whole.parent.iterdir()) - {whole}:
            piece.unlink()
    shutil.rmtree(BUCKET / "index")
    assert restore("salvaged.maniac") == head
    check("salvaged.maniac", dict(list(states.items())[::7]))


@case
def encrypted_bucket():
    encrypt()
    bucket()


@case
def replica():
    """A replica continues in a segment that has been compressed since it last read it."""
    db = connect()
    states = {}
    work(db, 100, states)
    db.execute("SELECT maniac_remote(?), maniac_wait_remote()", [BUCKET.as_uri()])
    os.environ["XDG_CACHE_HOME"] = os.path.abspath("cache")

    def follow():
        return sqlite3.connect(f"file:{BUCKET.as_uri()}?vfs=maniac&mode=ro", uri=True)

    reader = follow()
    assert reader.execute(ROWS).fetchall() == db.execute(ROWS).fetchall()
    reader.close()

    # The replica has the start of a segment, whose rest the bucket has only in compressed form.
    time.sleep(0.2)
    work(db, 700, states)
    db.execute("SELECT maniac_checkpoint()")
    work(db, 10, states)
    db.execute("SELECT maniac_wait_remote()")
    eventually(lambda: compressed(BUCKET))

    reader = follow()
    eventually(lambda: reader.execute(ROWS).fetchall() == db.execute(ROWS).fetchall())


def churn(db, megabytes):
    """Adds this many megabytes of history, and keeps the database small."""
    db.execute("CREATE TABLE IF NOT EXISTS noise(id INTEGER PRIMARY KEY, data BLOB)")
    for _ in range(megabytes):
        db.executemany(
            "REPLACE INTO noise VALUES (?, randomblob(50000))", [[n % 4] for n in range(20)]
        )
        db.execute("SELECT maniac_checkpoint()")


def status(db):
    """Returns the size of the history in bytes, and its oldest version."""
    return db.execute("SELECT history_bytes, oldest_version FROM maniac_store").fetchone()


@case
def max_size():
    """The history is pruned to its maximum size, apart from tagged versions."""
    db = connect()
    assert one(db, "SELECT max_history_bytes FROM maniac_store") == 10_000_000_000
    churn(db, 12)
    db.execute("SELECT maniac_tag('early', 5)")
    history, oldest = status(db)
    assert history > 12_000_000
    assert oldest <= 1

    assert one(db, "SELECT maniac_retain(NULL, '8 MB')") == "7 days, at most 8 MB"
    churn(db, 6)
    history, oldest = status(db)
    # Compression may shrink the history after the pruning. Until then, 40 versions take over 4 MB.
    assert history <= 8_000_000, (history, oldest)
    assert 100 < oldest <= one(db, "SELECT maniac_head()") - 40, (history, oldest)
    for at in [oldest, "early"]:
        assert one(connect(parameters=f"&at={at}"), "SELECT count(*) FROM noise") == 4

    # The limit is stored, can be reset, and is unchanged by invalid arguments.
    shutil.copytree("shop.maniac", "copy.maniac")
    assert one(connect("copy.maniac"), "SELECT maniac_retain()") == "7 days, at most 8 MB"
    assert one(db, "SELECT maniac_retain('1 hour', 'default')") == "1 hour"
    for arguments, words in [
        ("'5 GB'", "second argument"),
        ("NULL, 'much'", "max_size"),
        ("1, '5 GB', 5", "min_free"),
    ]:
        try:
            db.execute(f"SELECT maniac_retain({arguments})")
        except sqlite3.Error as error:
            assert words in str(error), error
        else:
            raise AssertionError(f"{arguments} was accepted")
        assert one(db, "SELECT maniac_retain()") == "1 hour"


def write_on_branch(db, name, megabytes):
    """Creates a branch, and commits this many megabytes to it at once."""
    one(db, "SELECT maniac_branch_create(?)", name)
    branch = connect(parameters=f"&branch={name}")
    branch.execute(f"""CREATE TABLE noise AS
        WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {10 * megabytes})
        SELECT randomblob(100000) FROM s""")
    branch.close()


def dropped_megabytes(db):
    return one(db, "SELECT dropped_branch_bytes FROM maniac_store") / 1e6


@case
def dropped_branches_in_the_status():
    db = connect()
    db.execute("CREATE TABLE t AS SELECT randomblob(3000000)")
    write_on_branch(db, "first", 2)
    write_on_branch(db, "second", 4)
    assert dropped_megabytes(db) == 0

    one(db, "SELECT maniac_branch_drop('second')")
    # The log has each row twice: in its page, and in the changeset.
    assert 8 <= dropped_megabytes(db) < 8.2
    one(db, "SELECT maniac_branch_drop('first')")
    write_on_branch(db, "third", 1)
    one(db, "SELECT maniac_branch_drop('third')")
    one(db, "SELECT maniac_gc()")
    assert 14 <= dropped_megabytes(db) < 14.4
    text = maniac("status", "shop.maniac")
    assert re.search(r"dropped branches hold 14\.\d MB", text), text

    # A bulk transaction has its pages in packs, and not in the log.
    write_on_branch(db, "large", 80)
    assert one(db, "SELECT log_bytes FROM maniac_store") < 80_000_000
    one(db, "SELECT maniac_branch_drop('large')")
    one(db, "SELECT maniac_gc()")
    assert 94 <= dropped_megabytes(db) < 99, dropped_megabytes(db)

    db.executescript("SELECT maniac_retain(0); DELETE FROM t; SELECT maniac_gc()")
    assert dropped_megabytes(db) == 0


def error_of_version(db, version):
    """Returns the error of opening a version, or None if it can be read."""
    try:
        one(connect(parameters=f"&at={version}&quiet=1"), "SELECT count(*) FROM t")
    except sqlite3.Error:
        return one(db, "SELECT maniac_last_error()")
    return None


def error_after_dropped_branches(db):
    """Returns the error of opening a version of `main` that twelve dropped branches follow."""
    # The version must be a new one, because this process may have cached those of earlier calls.
    one(db, "SELECT maniac_checkpoint()")
    db.execute("INSERT INTO t VALUES (1)")
    version = one(db, "SELECT maniac_head()")
    db.execute("INSERT INTO t VALUES (2)")
    for _ in range(12):
        write_on_branch(db, "test", 2)
        one(db, "SELECT maniac_branch_drop('test')")
        one(db, "SELECT maniac_gc()")
    return error_of_version(db, version)


@case
def a_size_limit_is_named_as_the_cause():
    """The error says which limit has removed a version, and its advice helps."""
    db = connect()
    db.executescript("CREATE TABLE t(x); SELECT maniac_retain(NULL, '8 MB')")
    error = error_after_dropped_branches(db)
    assert "ended the retention early: the history exceeded a max_size of 8 MB" in error, error
    assert "maniac_temporary_branch()" in error

    one(db, "SELECT " + re.search(r"maniac_retain\(.*?\)", error)[0])
    assert error_after_dropped_branches(db) is None

    # Once the retention moves the start of the history, the limits are no longer the cause.
    one(db, "SELECT maniac_retain(0, 'default', 'default')")
    error = error_after_dropped_branches(db)
    assert "early" not in error, error
    assert "maniac_retain('30 days')" in error


@case
@on_disk(64)
def min_free_prunes_only_if_that_helps_in_a_namespace():
    db = connect()
    db.execute("SELECT maniac_retain(NULL, NULL, '1000 TB')")
    churn(db, 8)
    assert status(db)[1] <= 1
    assert one(db, "SELECT warning FROM maniac_store") is None

    db.execute("SELECT maniac_retain(NULL, NULL, '58 MB')")
    churn(db, 2)
    assert shutil.disk_usage(".").free > 56_000_000
    assert "less than a min_free of 58 MB" in error_of_version(db, 3)
    assert "was given up, because less than a min_free of 58 MB" in maniac("status", "shop.maniac")

    # A minimum that is out of reach still leaves room for the commits and their checkpoints.
    db.execute("SELECT maniac_retain(NULL, NULL, '1000 TB')")
    churn(db, 100)
    assert status(db)[0] > 20_000_000


@case
def not_uploaded():
    """History that has not been uploaded is kept even beyond the maximum size."""
    db = connect()
    churn(db, 2)
    db.execute(
        "SELECT maniac_remote(?), maniac_wait_remote(), maniac_retain(NULL, '3 MB')",
        [BUCKET.as_uri()],
    )
    uploaded = one(db, "SELECT maniac_wait_remote()")

    # A file in place of the directory makes every upload fail.
    BUCKET.rename("away")
    BUCKET.write_text("")
    churn(db, 8)
    history, oldest = status(db)
    assert history > 8_000_000, (history, oldest)
    assert oldest <= uploaded, (history, oldest)

    BUCKET.unlink()
    pathlib.Path("away").rename(BUCKET)
    db.execute("SELECT maniac_wait_remote()")
    assert restore("middle.maniac", uploaded + 50) == uploaded + 50


run_case(globals())
