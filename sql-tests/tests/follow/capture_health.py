"""The capture leaves disk space to its application, and nothing is silently corrupt or stale."""

import contextlib
import json
import os
import pathlib
import random
import shutil
import sqlite3
import subprocess
import sys
import threading

from cases import case, run_case
from following import STORE, assert_equal_to_file, catch_up, create, kinds, store
from harness import DIST, MANIAC, ROOT, Service, connect, duckdb, fails, maniac, value
from hosts import TOOLS
from polling import eventually
from small_disk import on_disk

MB = 1 << 20
OUTSIDE = pathlib.Path.cwd()
# The bucket is behind a symbolic link, which set_bucket_reachable() redirects.
BUCKET = f"file://{OUTSIDE}/link/bucket"


def free():
    return shutil.disk_usage(".").free


def fill_disk():
    """Appends to the file "other" until the disk is full."""
    with contextlib.suppress(OSError), open("other", "ab", buffering=0) as other:
        while True:
            other.write(bytes(4096))


@contextlib.contextmanager
def free_space_stays_above(minimum):
    """Asserts that no sample of the free space during a with block is below `minimum`."""
    samples = []
    is_over = threading.Event()

    def sample():
        while not is_over.wait(0.001):
            samples.append(free())

    threading.Thread(target=sample, daemon=True).start()
    yield
    is_over.set()
    assert min(samples) >= minimum, min(samples)


def set_bucket_reachable(is_reachable):
    (OUTSIDE / "real").mkdir(exist_ok=True)
    (OUTSIDE / "next").symlink_to("real" if is_reachable else "/dev/null")
    (OUTSIDE / "next").rename(OUTSIDE / "link")


def query(sql):
    """Returns the value of a query on a new connection to the store."""
    with contextlib.closing(store()) as db:
        return value(db, sql)


def has_state(db, state):
    """Returns a condition for eventually(), which holds when the capture is in `state`."""
    return lambda: value(db, "SELECT state FROM maniac_capture") == state


def rewrite(app):
    app.execute("REPLACE INTO t VALUES (1, randomblob(100000))")


def read_log_until(process, text):
    assert any(text in line for line in process.stderr), f"no line with {text}"


@case
@on_disk(200)
def a_first_copy_that_does_not_fit_in_a_namespace():
    """The copy would not fit if it were incompressible."""
    create(journal_mode="delete").execute("INSERT INTO t VALUES (1, zeroblob(?))", [100 * MB])
    set_bucket_reachable(True)

    # The capture refuses to begin, and takes no space.
    with free_space_stays_above(free() - MB):
        assert "min_free" in maniac("follow", "app.db", "--once", code=1)
        process = subprocess.Popen(
            [MANIAC, "follow", "app.db", "--remote", BUCKET], stderr=subprocess.PIPE, text=True
        )
        read_log_until(process, "following is paused")

    # It continues by itself when the disk has grown.
    try:
        assert "paused" in maniac("status", "app.db", code=3)
        subprocess.run(
            ["mount", "--options-mode=ignore", "-o", "remount,size=400m", "."], check=True
        )
        read_log_until(process, "recovered")
        assert query("SELECT maniac_wait_remote(NULL, '2 minutes')") == 2
        assert_equal_to_file()
    finally:
        process.kill()


@case
@on_disk(24)
def history_at_the_limit_is_pruned_in_a_namespace():
    app = create("wal_autocheckpoint = 50")
    with Service():
        with free_space_stays_above(24 * MB // 40):
            for version in range(2, 700):
                rewrite(app)
                assert catch_up() >= version
        assert 0 < query("SELECT oldest_version FROM maniac_store") < 650
        assert_equal_to_file()

        # An idle store gives its history to another program.
        fill_disk()
        eventually(lambda: free() >= 24 * MB // 20)


@case
@on_disk(46)
def a_rewrite_that_barely_fits_in_a_namespace():
    """It needs the space of the first copy's log, and leaves none for its changeset."""
    app = create(journal_mode="memory")
    app.execute(
        "INSERT INTO t(v) SELECT randomblob(950) FROM json_each(?)", [json.dumps([0] * 10_000)]
    )

    def is_recorded():
        with contextlib.suppress(sqlite3.OperationalError):
            return catch_up()

    with Service():
        app.execute("UPDATE t SET v = randomblob(950)")
        eventually(is_recorded)
        assert_equal_to_file()


@case
@on_disk(24)
def an_outage_pauses_the_capture_in_a_namespace():
    app = create("wal_autocheckpoint = 50")
    set_bucket_reachable(True)
    with (
        Service("follow", "app.db", "--remote", BUCKET) as service,
        contextlib.closing(store()) as db,
    ):
        set_bucket_reachable(False)

        def write():
            for _ in range(300):
                rewrite(app)
                value(db, "SELECT maniac_follow('app.db') FROM maniac_store")

        with free_space_stays_above(24 * MB // 40):
            fails(write, "full", "min_free")
            read_log_until(service.process, "following is paused")

        # A paused capture locks the WAL only during a retry. The checkpoint waits for that, because
        # this disk's min_free holds only a few milliseconds of commits.
        for _ in range(100):
            rewrite(app)
            assert value(app, "PRAGMA wal_checkpoint(RESTART)") == 0

        # The capture may have found space and caught up, so another commit arrives below min_free.
        fill_disk()
        os.truncate("other", max(os.path.getsize("other") - MB // 2, 0))
        rewrite(app)
        fill_disk()
        eventually(has_state(db, "paused"))

        # The end of the outage lets the capture continue.
        set_bucket_reachable(True)
        eventually(has_state(db, "following"))
        # The commit that resumes may borrow from min_free, until the pruned files are released.
        eventually(lambda: free() >= 24 * MB // 20)
        assert_equal_to_file()


@case
@on_disk(24)
def a_store_records_uploads_on_a_full_disk_in_a_namespace():
    set_bucket_reachable(True)
    db = create(name=f"{STORE}?vfs=maniac")
    value(db, "SELECT maniac_remote(?)", BUCKET)
    set_bucket_reachable(False)
    for _ in range(60):
        rewrite(db)
    value(db, "SELECT maniac_checkpoint()")
    value(db, "SELECT count(*) FROM t")

    fill_disk()
    set_bucket_reachable(True)

    assert value(db, "SELECT maniac_wait_remote(NULL, '2 minutes')") == 61
    eventually(lambda: free() > MB)


def overwrite(page, content, size=4096):
    """Replaces a page of the closed file, and returns the old one."""
    change_counter_offset = 24
    version_valid_for_offset = 92
    with open("app.db", "r+b") as file:
        old = os.pread(file.fileno(), size, (page - 1) * size)
        os.pwrite(file.fileno(), content, (page - 1) * size)

        # Advance the header's change counter, so that readers notice the write.
        counter = int.from_bytes(os.pread(file.fileno(), 4, change_counter_offset), "big") + 2
        for offset in change_counter_offset, version_valid_for_offset:
            os.pwrite(file.fileno(), counter.to_bytes(4, "big"), offset)
    return old


def with_rows(journal_mode="delete"):
    """Returns a connection to a new database with 300 rows in t, and the empty table other."""
    app = create(journal_mode=journal_mode)
    app.execute("CREATE TABLE other(v)")
    app.execute(
        "INSERT INTO t(v) SELECT hex(randomblob(200)) FROM json_each(?)", [json.dumps([0] * 300)]
    )
    return app


def corruption():
    """Returns what the capture reports as corrupt, once it has recorded all commits."""
    catch_up()
    return query("SELECT corruption FROM maniac_capture")


@case
def the_last_sound_version_is_kept():
    app = with_rows()
    set_bucket_reachable(True)

    with Service("follow", "app.db", "--remote", BUCKET, "--retention", "0 seconds") as service:
        sound = overwrite(10, bytes(4096))
        read_log_until(
            service.process,
            "is corrupt (page 10, offset 0: not a b-tree page). The tag last-sound-1",
        )
        # This is enough log for the bucket to get a checkpoint, and to drop what precedes it.
        for size in 70 * MB, 1, 1:
            app.execute("INSERT INTO other VALUES (zeroblob(?))", [size])
            catch_up()
            maniac("gc", STORE)
            query("SELECT maniac_wait_remote(NULL, '2 minutes')")

    # The tagged version can be exported from the store, and from a store that is restored.
    assert "last-sound-1" in maniac("follow", "app.db", "--once", code=3)
    error = maniac("restore", BUCKET, "old.maniac", "--at", "last-sound-1", code=1)
    assert "the log in the bucket begins" in error
    maniac("restore", BUCKET, "restored.maniac")
    for source in STORE, "restored.maniac":
        maniac("export", source, f"{source}.db", "--at", "last-sound-1")
        assert value(connect(f"{source}.db"), "PRAGMA integrity_check") == "ok"
        assert value(connect(f"{source}.db"), "SELECT count(*) FROM t") == 300

    # The status is unhealthy until the file is repaired and the tag is removed.
    with Service():
        assert "(corrupt," in maniac("status", "app.db", code=3)
        assert query("SELECT value FROM maniac_metrics WHERE name = 'maniac_capture_up'") == 0
        overwrite(10, sound)
        eventually(lambda: "was corrupt" in corruption())
        maniac("status", "app.db", code=3)
        query("SELECT maniac_untag('last-sound-1')")
        maniac("status", "app.db")


@case
def corruption_in_a_transaction():
    app = with_rows("wal")
    with Service():
        app.execute("PRAGMA writable_schema = ON")
        app.execute("UPDATE sqlite_schema SET rootpage = 10 WHERE name = 'other'")

        assert "used twice" in corruption()
        assert query("SELECT name FROM maniac_tags") == "last-sound-1"
        assert "resync" not in kinds()


@case
def corruption_without_a_capture():
    with_rows().close()
    maniac("follow", "app.db", "--once")

    overwrite(10, bytes(4096))

    assert "last-sound-1" in maniac("follow", "app.db", "--once", code=3)

    query("SELECT maniac_untag('last-sound-1')")

    assert "no tag keeps a sound version" in corruption()
    error = maniac("follow", "app.db", "--once", "--store", "new.maniac", code=3)
    assert "no tag keeps a sound version" in error


@case
def the_check_follows_each_change():
    """Sound changes never need a full check, and a zeroed page is found after any of them."""
    os.environ["MANIAC_LOG"] = "warn"
    for seed in range(0, 12, int(os.environ.get("MANIAC_STRIDE", 5))):
        os.mkdir(OUTSIDE / str(seed))
        os.chdir(OUTSIDE / str(seed))
        rng = random.Random(seed)
        app = create(
            "page_size = 512",
            f"auto_vacuum = {seed % 3}",
            f"secure_delete = {seed % 2}",
            journal_mode="delete",
        )
        app.execute("PRAGMA synchronous = OFF")

        with Service() as service, contextlib.closing(store()) as db:
            # Random changes leave the file sound.
            for _ in range(100):
                table = rng.choice("abcw")
                size = rng.choice([5, 100, 3000])
                step = rng.randint(1, 9)
                options = "WITHOUT ROWID" if table == "w" else ""
                app.execute(
                    f"CREATE TABLE IF NOT EXISTS {table}(k INTEGER PRIMARY KEY, v /*{'x' * size}*/) {options}"
                )
                insert = f"REPLACE INTO {table} SELECT value, randomblob({size}) FROM json_each('{rng.sample(range(999), 15 * step)}')"
                others = [
                    f"UPDATE {table} SET v = randomblob({size}) WHERE k % {step} = 0",
                    f"DELETE FROM {table} WHERE k % {step} = 0",
                    f"CREATE INDEX IF NOT EXISTS of_{table} ON {table}(v)",
                    f"DROP TABLE {table}",
                    "PRAGMA incremental_vacuum(50)",
                    "VACUUM",
                ]
                app.executescript(rng.choice([insert] * 4 + others))
                value(db, "SELECT maniac_follow('app.db')")
            assert corruption() is None

            # The capture names a page that is zeroed.
            kind = ["leaf", "internal", "overflow"][seed // 4]
            # Nothing reveals that the last page of an overflow chain is zeroed.
            pages = "SELECT pageno FROM dbstat WHERE pagetype = ? AND name != 'sqlite_schema' AND (path NOT LIKE '%+%' OR path LIKE '%+000001')"
            (page,) = rng.choice(app.execute(pages, [kind]).fetchall())
            overwrite(page, bytes(512), size=512)
            assert f"(page {page}," in corruption()
        assert "checked in full" not in service.process.stderr.read()


@case
@on_disk(1)
def a_publisher_waits_for_space_in_a_namespace():
    shop = OUTSIDE / "shop.maniac"
    events = pathlib.Path("events")
    maniac(
        "sql",
        shop,
        "--create",
        "CREATE TABLE t(v); INSERT INTO t VALUES " + ", ".join(["(hex(zeroblob(50000)))"] * 15),
    )
    expected = maniac("publish", shop, "-", "--once")

    # A single run fails on the full disk.
    assert "No space" in maniac("publish", shop, events, "--once", code=1)

    # A service retries, and continues after the last whole line when there is space again.
    with Service("publish", shop, events) as publisher:
        read_log_until(publisher.process, "retrying")
        with publisher.suspended():
            earlier = events.read_text().rpartition("\n")[0] + "\n"
            events.unlink()
        read_log_until(publisher.process, "recovered")
    assert earlier + events.read_text() == expected


@case
def unknown_strict_types_are_refused():
    app = create()
    app.executescript(
        "CREATE TABLE prices(id INTEGER PRIMARY KEY, amount hundredths); INSERT INTO t VALUES (1, 7)"
    )
    app.executescript(
        "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = sql || ' STRICT' WHERE name = 'prices'"
    )

    # The table with known types is mirrored.
    mirror = duckdb("CALL maniac_attach('app.db', tables := ['t'])")
    app.executescript("INSERT INTO prices VALUES (1, 987654); INSERT INTO t VALUES (2, 8)")
    assert mirror("CALL maniac_wait('app'); SELECT count(*) FROM app.t")[-1] == "2"
    assert mirror("SELECT state FROM maniac_capture('app')") == ["following"]

    # Each function that would read the other table refuses, and shows none of its values.
    for call in (
        "maniac_attach('app.db')",
        "maniac_scan('app.db', 'prices')",
        "maniac_changes('app.db')",
        "maniac_diff('app.db', from_version := 1)",
        "maniac_events('app.db', from_version := 1)",
        "maniac_events('app.db')",
    ):
        script = f"LOAD '{DIST}/maniac.duckdb_extension'; FROM {call}"
        done = subprocess.run(
            [TOOLS / "duckdb", "-unsigned", "-csv", "-c", script],
            capture_output=True,
            text=True,
        )
        output = done.stdout + done.stderr
        assert "unknown STRICT type hundredths" in output, (call, output)
        assert "987654" not in output, (call, output)


@case
def connections_stay_current():
    """Readers of a followed file see new commits, or fail, although no service runs."""
    shutil.copytree(
        ROOT / "clients/python/sqlite_maniac", "sqlite_maniac", ignore=shutil.ignore_patterns("lib")
    )
    os.symlink(DIST, "sqlite_maniac/lib")
    sys.path.insert(0, os.getcwd())
    import sqlite_maniac

    def insert():
        subprocess.run(["sqlite3", "app.db", "INSERT INTO t(v) VALUES (1)"], check=True)

    create().close()
    maniac("follow", "app.db", "--once")

    # DuckDB's functions catch up before they read.
    insert()
    assert duckdb("")("SELECT count(*) FROM maniac_scan('app.db', 't')") == ["1"]
    insert()
    assert duckdb("")("SELECT max(version) FROM maniac_log('app.db')") == ["3"]

    # Python's connections see a commit that is made after they were opened.
    for count, options in enumerate([{}, {"mode": "ro"}, {"analytics": "external"}], 3):
        with contextlib.closing(sqlite_maniac.connect("app.db", **options)) as db:
            insert()
            eventually(lambda: value(db, "SELECT count(*) FROM t") == count)

    def is_refused():
        with contextlib.suppress(sqlite3.OperationalError):
            return value(db, "SELECT count(*) FROM t") is None
        return True

    # While the file is missing, reads fail instead of returning stale rows.
    db = sqlite_maniac.connect("app.db")
    os.rename("app.db", "away.db")
    eventually(is_refused)
    assert "the store is not current" in value(db, "SELECT maniac_last_error()")
    fails(lambda: sqlite_maniac.connect("app.db"), "the store is not current", STORE)
    os.rename("away.db", "app.db")
    eventually(lambda: not is_refused())


@case
def idle_stores_share_threads():
    with open("maniac.toml", "w") as config:
        for number in range(40):
            create(name=f"{number}.maniac?vfs=maniac").close()
            print(
                f'[[database]]\nstore = "{number}.maniac"\nremote = "file://{OUTSIDE}/bucket/{number}"',
                file=config,
            )

    with Service("serve", "maniac.toml") as service:
        for _ in range(39):
            read_log_until(service.process, "running at version 1")
        eventually(lambda: len(os.listdir(f"/proc/{service.process.pid}/task")) < 12)

        # The writer is killed, so the service has to upload its commit.
        script = [
            f".load {sys.argv[1]}",
            ".open file:39.maniac?vfs=maniac",
            "INSERT INTO t VALUES (1, 1)",
            ".shell kill -9 $PPID",
        ]
        subprocess.run(["sqlite3", ":memory:", *script])
        eventually(lambda: "version 2\n" in pathlib.Path("39.maniac/SHIPPED").read_text())


@case(torture="needs bindfs and /dev/fuse; make torture runs this")
def a_fuse_mount_is_reported():
    """A file on FUSE is followed with a warning, and is only written to with --assume-locks."""
    os.mkdir("disk")
    os.mkdir("share")
    subprocess.run(["bindfs", "--no-allow-other", "disk", "share"], check=True)
    try:
        with contextlib.closing(create(name="share/app.db")) as app:
            with Service("follow", "share/app.db", prefix=["env"]) as capture:
                assert capture.first_line.startswith("maniac: warning:")
                assert "is on FUSE" in capture.first_line
                assert "is on FUSE" in maniac("status", "share/app.db")

            app.execute("INSERT INTO t VALUES (1, 'mistake')")
            error = maniac("revert", "share/app.db", 2, "--apply", "--yes", code=1)
            assert "--assume-locks" in error
            assert value(app, "SELECT count(*) FROM t") == 1

            maniac("revert", "share/app.db", 2, "--apply", "--yes", "--assume-locks")
            assert value(app, "SELECT count(*) FROM t") == 0
    finally:
        subprocess.run([shutil.which("fusermount3") or "fusermount", "-uz", "share"], check=True)


run_case(globals())
