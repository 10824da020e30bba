"""History that only the bucket has is reachable, and erased history is nowhere."""

import contextlib
import ctypes
import itertools
import os
import pathlib
import random
import re
import shutil
import subprocess
import threading

from cases import case, run_case
from following import STORE, catch_up, create, store
from harness import MANIAC, ROOT, Service, connect, fails, maniac, maniac_json, value
from polling import eventually

URL = f"file://{os.getcwd()}/bucket"
MARKER = "made-up-person-made-up-person"
os.environ["MANIAC_CACHE_DIR"] = f"{os.getcwd()}/cache"
ZSTD = ctypes.CDLL("libzstd.so.1")
ZSTD.ZSTD_createDCtx.restype = ctypes.c_void_p
DECODER = ctypes.c_void_p(ZSTD.ZSTD_createDCtx())
BUFFER = ctypes.create_string_buffer(8 << 20)
DICTIONARIES = {b""}


def contains_marker(data):
    """Searches bytes, and every Zstandard frame in them with every dictionary that was ever seen."""
    for match in re.finditer(b"DICT(....)....\0\0\0\0(?=\x37\xa4\x30\xec)", data, re.DOTALL):
        DICTIONARIES.add(data[match.end() :][: int.from_bytes(match[1], "little")])

    if MARKER.encode() in data:
        return True

    size = ctypes.c_size_t
    start = ctypes.cast(data, ctypes.c_void_p).value
    for match in re.finditer(b"\\\x28\xb5\x2f\xfd", data):
        frame = ctypes.c_void_p(start + match.start())
        length = ZSTD.ZSTD_findFrameCompressedSize(frame, size(len(data) - match.start()))
        if length <= 0:
            continue
        for words in list(DICTIONARIES):
            plain = ZSTD.ZSTD_decompress_usingDict(
                DECODER, BUFFER, size(len(BUFFER)), frame, size(length), words, size(len(words))
            )
            if plain > 0 and contains_marker(ctypes.string_at(BUFFER, plain)):
                return True
    return False


def marked():
    """Returns the files with the marker. Another process reads them, so that this one keeps its locks."""
    files = [path for path in sorted(pathlib.Path().glob("*/**/*")) if path.is_file()]
    return [
        str(path)
        for path in files
        if contains_marker(subprocess.run(["cat", path], capture_output=True).stdout)
    ]


def fill(rows, expression):
    """Returns SQL that inserts `rows` values of `expression`, in which `n` is the row's number."""
    return f"WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s LIMIT {rows}) INSERT INTO t(v) SELECT {expression} FROM s"


def sql(script, *options, path=STORE):
    return maniac("sql", path, script, *options)


def state(version, path=STORE):
    """Returns a hash of a version's pages, without SQLite's header."""
    with contextlib.closing(connect(f"{path}?vfs=maniac&mode=ro&at={version}")) as db:
        return hash(db.serialize()[100:])


def history(first, last=None, path=STORE):
    """Returns the pages of each version from `first` on, and the changes between them."""
    with contextlib.closing(connect(f"{path}?vfs=maniac&mode=ro")) as db:
        last = last or value(db, "SELECT maniac_head()")
        changes = db.execute(
            "SELECT * FROM maniac_log WHERE version > ? AND version <= ?", [first, last]
        ).fetchall()
        return last, [state(version, path) for version in range(first, last + 1)], changes


def assert_kept(first, expected):
    """Compares a new copy of the store, and the bucket, with an earlier result of `history`."""
    maniac("fsck", STORE)
    shutil.copytree(STORE, "copy")
    assert history(first, expected[0], "copy") == expected

    shutil.rmtree("copy")
    for version, pages in [(first, expected[1][0]), (expected[0], expected[1][-1])]:
        value(connect(":memory:"), "SELECT maniac_restore(?, 'copy', ?)", URL, version)
        assert state(version, "copy") == pages
        shutil.rmtree("copy")


def remaining(*options, path=STORE):
    """Runs `maniac erase`, and returns the kind and name of each remaining holder of history."""
    return {
        (item["kind"], item["name"]) for item in maniac_json("erase", path, *options)["remaining"]
    }


@case
def smoke_beside_a_service():
    """An erasure beside a writer removes a value from the store, its bucket and their caches."""
    db = create("secure_delete = ON")
    done = threading.Event()
    db.execute(fill(3000, f"iif(n < 400, '{MARKER}', '') || hex(randomblob(200))"))

    def write():
        writer = connect()
        while not done.wait(0.02):
            writer.execute("INSERT INTO t(v) VALUES ('later')")

    with Service("follow", "app.db", "--remote", URL):
        # Spread the marker over the log, the packs, the bucket, the cache and a mirror.
        sql("SELECT maniac_gc()", path="app.db")
        db.executescript("DELETE FROM t WHERE id < 400; VACUUM")
        first = catch_up()
        for _ in range(2):
            db.execute(fill(3000, "hex(randomblob(200))"))
            sql("SELECT maniac_checkpoint(), maniac_wait_remote()", path="app.db")
        sql("SELECT count(*) FROM t", path=URL)
        maniac("query", "app.db", "SELECT count(*) FROM t")

        # Interrupted operations leave files like these.
        identity = next(pathlib.Path(STORE).glob("log/*.wals")).read_bytes()[8:24].hex()
        for name in [
            f"{STORE}/verify-{identity}/a",
            f"{STORE}/log/compressed.new",
            ".app.db.restoring/restore.lock",
            ".app.db.restoring/store/a",
            "bucket/root#9",
        ]:
            pathlib.Path(name).parent.mkdir(exist_ok=True)
            pathlib.Path(name).write_text(MARKER)

        before = marked()
        expected = history(first)
        assert all(
            any(name.startswith(part) for name in before)
            for part in [f"{STORE}/log/0", f"{STORE}/chunks", "bucket/log", "cache"]
        ), before
        assert any(b"made-up" in words for words in DICTIONARIES)

        # Without --yes, nothing is erased.
        assert "--yes" in maniac("erase", "app.db")
        assert state(first - 1)

        writer = threading.Thread(target=write, daemon=True)
        writer.start()
        assert "journal" in dict(remaining("--before", first, "--yes", path="app.db"))

        done.set()
        writer.join()

        # The service continues to upload, and the marker is nowhere.
        db.execute("INSERT INTO t(v) VALUES ('last')")
        eventually(lambda: "last" in sql("SELECT v FROM t ORDER BY id DESC LIMIT 1", path=URL))
        assert not marked(), marked()
        assert not list(pathlib.Path().glob("*-mirrors/*.duckdb*")), marked()
        fails(lambda: state(first - 1))
        maniac("verify", "app.db")
    assert_kept(first, expected)


def small_history():
    """Creates a store whose marker is deleted in the middle of a segment, and returns that version."""
    sql(
        f"""PRAGMA secure_delete = ON; CREATE TABLE t(v); INSERT INTO t VALUES ('{MARKER}');
        SELECT maniac_remote('{URL}'), maniac_checkpoint(); DELETE FROM t; INSERT INTO t VALUES (1);
        SELECT maniac_checkpoint(); INSERT INTO t VALUES (2)""",
        "--create",
    )
    return 3


@case
def an_erasure_keeps_the_store_if_it_is_killed():
    """An erasure that is killed keeps the later versions, and another one completes it."""
    subprocess.run(
        [
            "cc",
            "-shared",
            "-fPIC",
            "-o",
            "kill.so",
            ROOT / "sql-tests/tests/history/kill_at.c",
            "-ldl",
        ],
        check=True,
    )

    stride = int(os.environ.get("MANIAC_STRIDE", 5))
    for step in itertools.count(stride, stride):
        first = small_history()
        expected = history(first)
        killer = {"LD_PRELOAD": "./kill.so", "KILL_AT": str(step)}
        code = subprocess.run(
            [MANIAC, "erase", STORE, "--before", str(first), "--yes"],
            env=os.environ | killer,
            capture_output=True,
        ).returncode

        assert_kept(first, expected)

        sql("INSERT INTO t VALUES (3); SELECT maniac_wait_remote(), maniac_gc()")
        remaining("--before", first, "--yes")
        assert not marked(), (step, marked())
        assert_kept(first, expected)

        if code == 0:
            break
        assert code == -9
        for directory in (STORE, "bucket"):
            shutil.rmtree(directory)
    assert step - stride >= 15, "the erasure was not killed at its later steps"


@case
def smoke_holders_are_named():
    """A tag, a branch or a diverged history refuses an erasure, unless that may keep them."""
    first = small_history()
    maniac("tag", STORE, "old", 2)
    maniac("branch", STORE, "dev", "--at", 2)
    diverged = maniac_json(
        "sql", STORE, f"SELECT _maniac_remote_upload_diverged('{URL}') ->> 'url' AS url"
    )[0]["url"]
    holders = {("tag", "old"), ("branch", "dev"), ("diverged history", diverged)}

    error = maniac("erase", STORE, "--before", first, "--yes", code=1)
    assert all(f"{kind} ({name})" in error for kind, name in holders), error
    assert holders < remaining("--before", first, "--yes", "--keep-holders")
    assert MARKER in sql("SELECT v FROM t", "--at", "old")
    assert MARKER in sql("SELECT v FROM t", "--branch", "dev", path=URL)

    # The diverged history has its own copies of the tag and the branch.
    sql("SELECT maniac_untag('old'), maniac_branch_drop('dev')")
    assert holders < remaining("--before", first, "--yes", "--keep-holders")

    shutil.rmtree("bucket/aside")
    assert not holders & remaining("--yes")
    assert not marked()
    for argument, reason in [
        ("NULL", "needs a version"),
        (999, "newest version"),
        (1, "local history starts"),
    ]:
        fails(lambda argument=argument: value(store(), f"SELECT maniac_erase({argument})"), reason)


@case
def smoke_free_space_is_vacuumed():
    """SQLite leaves deleted rows in free pages, in free blocks, and where it has moved a row from."""
    for rows, deleted in (3, "rowid = 2"), (400, "rowid = 2"), (400, "rowid > 1"):
        sql(
            f"""PRAGMA secure_delete = OFF; CREATE TABLE t(v); CREATE INDEX i ON t(v);
            {fill(rows, f"iif(n = 2, '{MARKER}', 'other') || hex(randomblob(20))")};
            SELECT maniac_remote('{URL}'); DELETE FROM t WHERE {deleted}""",
            "--create",
        )
        maniac("branch", STORE, "dev")
        sql("INSERT INTO t VALUES (1)", "--branch", "dev")
        fails(
            lambda: value(store(), "SELECT maniac_erase('all history', 'keep holders')"),
            "run VACUUM",
        )
        maniac("branch", STORE, "--delete", "dev")
        assert marked()

        remaining("--yes")

        assert not marked(), (rows, deleted)
        for directory in (STORE, "bucket"):
            shutil.rmtree(directory)


@case
def smoke_a_followed_file_must_be_vacuumed_first():
    db = create("secure_delete = OFF")
    db.executescript(
        f"INSERT INTO t(v) VALUES ('a'), ('{MARKER}'), ('b'); DELETE FROM t WHERE id = 2"
    )
    maniac("follow", "app.db", "--once")

    assert "nothing was erased" in maniac("erase", "app.db", "--yes", code=1)
    db.execute("VACUUM")
    maniac("erase", "app.db", "--yes")

    assert not marked()


@case
def an_erasure_keeps_branches_and_a_key():
    """Every version of main survives, also those that were merged from forks of erased versions."""
    os.environ["MANIAC_KEY"] = "ab" * 32
    first = small_history()
    choice = random.Random(1)
    for turn in range(6):
        for name in (f"a{turn}", f"b{turn}"):
            maniac("branch", STORE, name, *choice.choice([[], ["--at", first]]))
            sql(f"CREATE TABLE {name} AS SELECT randomblob(9000)", "--branch", name)
            sql(
                choice.choice(
                    [
                        "SELECT 1",
                        "SELECT maniac_checkpoint()",
                        "SELECT maniac_gc()",
                        "DELETE FROM t; VACUUM",
                        fill(9, "randomblob(3000)"),
                    ]
                )
            )
            sql(
                f"SELECT maniac_merge('{name}'); SELECT maniac_branch_drop('{name}'); INSERT INTO t VALUES (0)"
            )
        later = range(first, history(first)[0] + 1)
        first = choice.choice(
            [n for n in later if "free space" not in dict(remaining("--before", n))]
        )
        expected = history(first)
        remaining("--before", first, "--yes", "--keep-holders")
        assert_kept(first, expected)


@case
def an_erasure_keeps_a_bulk_transaction():
    """An erasure keeps a later transaction of 70 MB."""
    first = small_history()
    sql(
        f"SELECT maniac_compress('zstd'); {fill(70, 'zeroblob(1000000)')}; DELETE FROM t WHERE rowid > 3; VACUUM"
    )
    expected = history(first)

    remaining("--before", first, "--yes")

    assert_kept(first, expected)
    assert not marked()


@case
def smoke_no_retention_reaches_the_bucket():
    """A retention of zero also removes the old versions from the bucket."""
    small_history()

    sql("SELECT maniac_retain(0), maniac_wait_remote(), maniac_gc()")
    maniac("gc", STORE, "--remote")
    # Only an erasure also removes the dead pages of packs.
    assert all(name.endswith(".pack") for name in marked())
    assert "has nothing at version 2" in maniac("restore", URL, "old.db", "--at", 2, code=4)
    assert maniac_json("sql", URL, "SELECT sum(v) AS n FROM t") == [{"n": 3}]


@case
def history_in_the_bucket(*key):
    """The history commands read the versions that a restored store has only in its bucket."""
    sql(
        f"CREATE TABLE t(v); SELECT maniac_remote('{URL}'); {fill(400, 'hex(randomblob(1500))')}",
        "--create",
        *key,
    )
    for turn in range(3):
        # A tag on a version before the bucket's checkpoint, like a bulk transaction, uploads a new one.
        sql(
            f"INSERT INTO t VALUES ('row {turn}'); INSERT INTO t VALUES (0); SELECT maniac_checkpoint()",
            *key,
        )
        if turn:
            sql(f"SELECT maniac_tag('t{turn}', {turn})", *key)
        else:
            sql(f"SELECT maniac_compress('zstd'); {fill(70, 'zeroblob(1000000)')}", *key)
    maniac("restore", URL, "new.maniac", *key)
    sql(f"SELECT maniac_remote('{URL}')", *key, path="new.maniac")

    # The bucket and the restored store answer as the original does.
    log = "SELECT version, time, rows FROM maniac_log"
    time = maniac_json("sql", STORE, log, *key)[2]["time"]
    for path in (URL, "new.maniac"):
        assert maniac_json("status", path, *key)["store"]["oldest_version"] > 6
        for command, *rest in [
            ("sql", log),
            ("diff", 2, 4),
            ("log", "--op", "insert"),
            ("show", 3),
            ("blame", "t", 401),
            ("diff", 6, 10),
            ("sql", "SELECT count(*) FROM t", "--at", time),
        ]:
            actual, expected = (maniac_json(command, store, *rest, *key) for store in (path, STORE))
            assert actual == expected, (command, path, rest, actual, expected)

    # Such a version cannot be erased here, but it can be reverted and branched from.
    assert "local history starts" in maniac(
        "erase", "new.maniac", "--before", 3, "--yes", *key, code=1
    )

    maniac("revert", "new.maniac", 3, "--apply", *key)
    maniac("branch", "new.maniac", "then", "--at", 3, *key)
    assert "row 0" in sql("SELECT v FROM t WHERE rowid = 401", "--branch", "then", *key, path=URL)

    # The branch no longer needs the bucket, whereas a diff of old versions does.
    shutil.rmtree("bucket/log")
    assert "row 0" in sql(
        "SELECT v FROM t WHERE rowid = 401", "--branch", "then", *key, path="new.maniac"
    )

    maniac("fsck", "new.maniac", *key)
    diff = subprocess.run([MANIAC, "diff", "new.maniac", "3", "4", *key], capture_output=True)
    assert b"bucket with the older one" in diff.stderr
    assert not list(pathlib.Path().glob("**/download"))


@case
def history_before_a_restore():
    """A restored store reads its older versions from its source, as long as that exists."""
    sql("CREATE TABLE t AS SELECT 'old' AS v; DELETE FROM t", "--create")
    maniac("backup", STORE, URL)
    # A large transaction gives the bucket a checkpoint, at which a restored store begins.
    sql("SELECT maniac_compress('zstd'), maniac_gc(); CREATE TABLE large AS SELECT zeroblob(7e7)")
    maniac("restore", URL, "b.maniac")

    assert "old" in maniac("show", "b.maniac", 2)
    assert ("source of the restore", URL) in remaining(path="b.maniac")

    shutil.rmtree("bucket")
    assert "has no version 2" in maniac("show", "b.maniac", 2, code=4)


@case
def encrypted_history_in_the_bucket():
    """The history in an encrypted bucket is reachable too."""
    pathlib.Path("key").write_text("ab" * 32)
    history_in_the_bucket("--keyfile", "key")


run_case(globals())
