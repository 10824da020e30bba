"""The ways in which a capture could miss a commit, invent one, or harm the application."""

import concurrent.futures
import contextlib
import os
import pathlib
import shutil
import subprocess
import sys

from cases import case, run_case
from descriptors import open_paths
from following import STORE, WITHOUT_INOTIFY, assert_equal_to_file, catch_up, create, kinds, store
from harness import MANIAC, Service, connect, contents, fails, maniac, maniac_json, value
from polling import eventually

WAL = pathlib.Path("app.db-wal")
SHM = pathlib.Path("app.db-shm")
# A frame of the WAL is a header and a page.
FRAME = 24 + 4096
# The WAL index begins with two copies of its header.
INDEX_HEADER = 48


def fill(rows, size=900):
    """Returns a statement that inserts `rows` rows of `size` random bytes."""
    return (
        f"WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {rows}) "
        f"INSERT INTO t(v) SELECT randomblob({size}) FROM s"
    )


def elsewhere(program):
    """Runs Python in another process, because closing a file here would release SQLite's locks."""
    preamble = "import os, sqlite3, struct; db = lambda: sqlite3.connect('app.db', isolation_level=None, timeout=0)\n"
    return subprocess.run([sys.executable, "-c", preamble + program], capture_output=True)


def read(path):
    """Reads a file in another process, so that this one keeps its locks."""
    return subprocess.run(["cat", path], capture_output=True, check=True).stdout


def overwrite(path, data, offset=0):
    """Writes into a file from another process, so that this one keeps its locks."""
    subprocess.run(
        ["dd", f"of={path}", "bs=1", f"seek={offset}", "conv=notrunc", "status=none"],
        input=data,
        check=True,
    )


def invalidate_frame(offset):
    """Zeroes the salts and the checksum of the frame at `offset` in the WAL."""
    overwrite(WAL, bytes(16), offset + 8)


@case
def checkpoints():
    """No kind of checkpoint is blocked by the capture, or makes it miss a commit."""
    db = create()
    with Service():
        for mode in ["PASSIVE", "FULL", "RESTART", "TRUNCATE"] * 5:
            db.execute(fill(1))
            db.execute(fill(1))
            assert db.execute(f"PRAGMA wal_checkpoint({mode})").fetchone()[0] == 0, mode

        assert kinds(1) == ["transaction"] * 40
        assert_equal_to_file()


@case
def the_wal_restarts():
    db = create()
    db.execute("PRAGMA busy_timeout = 0")
    with Service(), contextlib.closing(store()) as waiter:
        for _ in range(400):
            db.execute(fill(10, 3000))
            value(waiter, "SELECT maniac_follow('app.db')")

        assert WAL.stat().st_size < 1100 * FRAME, "4,000 pages were written"
        assert kinds(1) == ["transaction"] * 400


@case
def a_long_reader():
    """Each commit is a version, although a reader keeps the WAL from restarting."""
    db, reader = create(), connect()
    with Service():
        reader.execute("BEGIN")
        value(reader, "SELECT count(*) FROM t")
        for _ in range(30):
            db.execute(fill(50, 3000))

        reader.execute("COMMIT")
        assert db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0] == 0
        db.execute(fill(1))

        assert kinds(1) == ["transaction"] * 31
        assert_equal_to_file()


@case
def a_connection_per_request():
    """The WAL still disappears at each last close, and the store misses no change."""
    create().close()
    with Service():
        assert not WAL.exists() and not SHM.exists(), (
            "the capture creates none of the application's files"
        )

        for _ in range(300):
            with contextlib.closing(connect()) as db:
                db.execute(fill(10, 3000))
            assert not WAL.exists()
            assert not SHM.exists()

        assert_equal_to_file()


@case
def a_deleted_wal_is_read():
    create().close()
    with Service() as capture:
        for locking_mode in ["NORMAL", "EXCLUSIVE"] * 5:
            db = connect()
            db.executescript(f"PRAGMA locking_mode = {locking_mode}; SELECT count(*) FROM t")
            catch_up()

            with capture.suspended():
                db.executescript(f"{fill(1)}; {fill(1)}; PRAGMA cache_size = 5; BEGIN; {fill(100)}")
                db.close()
                assert not WAL.exists()
                assert not SHM.exists()

        assert kinds(1) == ["transaction"] * 20
        assert_equal_to_file()


@case
def a_wal_without_an_index():
    """In exclusive locking mode, the capture records commits and ignores spilled pages."""
    for vfs in "unix", "unix-dotfile", "unix-excl":
        db = create("locking_mode = EXCLUSIVE", "cache_size = 5", name=f"app.db?vfs={vfs}")
        with Service():
            for mode in "PASSIVE", "TRUNCATE", "RESTART":
                db.executescript(f"{fill(1)}; {fill(1)}; BEGIN; {fill(100)}")
                catch_up()
                db.execute("ROLLBACK")
                assert contents(store()) == contents(db)
                assert not SHM.exists()

                db.execute(f"PRAGMA wal_checkpoint({mode})")
                catch_up()

            assert kinds(1) == ["transaction"] * 6
        db.close()
        subprocess.run("rm -r app.db*", shell=True, check=True)


@case
def an_invalid_commit_without_an_index():
    """Frames that nothing proves are an error, until a checkpoint allows a comparison."""
    db = create("locking_mode = EXCLUSIVE")
    with Service() as capture:
        with capture.suspended():
            end = WAL.stat().st_size
            db.execute(fill(10))
            invalidate_frame(end)

        fails(catch_up, "without valid checksums")

        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")

        assert kinds(1) == ["resync"]
        assert contents(store()) == contents(db)


@case
def a_wal_that_is_deleted_in_use():
    """The capture reports a deleted WAL, and recovers when the application closes the file."""
    db = create()
    with Service():
        WAL.unlink()
        SHM.unlink()
        db.execute(fill(1))

        fails(catch_up, "its WAL has been deleted")

        db.close()
        assert_equal_to_file()


@case
def the_closed_file_is_the_applications():
    """A suspended capture does not keep the application from replacing or locking its file."""

    def use():
        db = connect(timeout=0)
        db.executescript(
            f"PRAGMA journal_mode = wal; CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v); {fill(50)}"
        )
        catch_up()
        return db

    create().close()
    with Service() as capture:
        for step in (
            "db().execute(\"VACUUM INTO 'new.db'\"); os.rename('new.db', 'app.db')",
            "os.remove('app.db'); db().executescript('PRAGMA journal_mode = wal; CREATE TABLE u(v)')",
            "assert db().execute('PRAGMA journal_mode = delete').fetchall() == [('delete',)]",
            "db().executescript('PRAGMA locking_mode = EXCLUSIVE; DELETE FROM t')",
        ):
            db = use()

            with capture.suspended():
                db.close()
                assert sorted(pathlib.Path().glob("app.db-*")) == []
                assert elsewhere(step).stderr == b""

            assert_equal_to_file()


@case
def a_comparison_survives_commits():
    """The writer never pauses for as long as a comparison takes."""
    for journal_mode in "wal", "delete":
        with contextlib.closing(create(journal_mode=journal_mode)) as db:
            db.executescript(f"{fill(12_000, 3000)}; UPDATE t SET v = 0 WHERE id IN (1, 12000)")
        program = "import time\nwhile not os.path.exists('stop'): c = db(); "
        program += "c.executescript('BEGIN; UPDATE t SET v = v + 1 WHERE id IN (1, 12000)'); time.sleep(0.005); c.commit(); c.close()"

        with concurrent.futures.ThreadPoolExecutor() as pool:
            writer = pool.submit(elsewhere, program)
            try:
                with Service():
                    eventually(lambda: kinds().count("transaction") > 20)
            finally:
                pathlib.Path("stop").touch()
            assert writer.result().stderr == b""

        # Each version has both updates of a transaction. A large first copy is version 2.
        distinct_values = "SELECT count(DISTINCT v) FROM t WHERE id IN (1, 12000)"
        for version in range(2, 22):
            assert value(connect(f"{STORE}?vfs=maniac&at={version}"), distinct_values) == 1
        assert_equal_to_file()
        subprocess.run("rm -r app.db* stop", shell=True, check=True)


@case
def a_commit_whose_fsync_failed():
    """Such a commit leaves valid frames that the index does not list."""
    db = create()
    with Service() as capture:
        with capture.suspended():
            header = read(SHM)[: 2 * INDEX_HEADER]
            elsewhere("db().execute(\"INSERT INTO t VALUES (1, 'failed')\")")
            overwrite(SHM, header)
        assert kinds(1) == []

        db.execute("INSERT INTO t VALUES (2, 'committed')")

        assert kinds(1) == ["transaction"]
        assert store().execute("SELECT v FROM t").fetchall() == [("committed",)]


@case
def a_reset_index_without_events_in_a_namespace():
    """The commit counter starts again at 0, and then seems to account for every commit."""
    create().executescript("CREATE TABLE missed(v)").connection.close()
    reader = subprocess.Popen(
        ["sqlite3", "app.db"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    print("SELECT count(*) FROM t;", file=reader.stdin, flush=True)
    reader.stdout.readline()

    with Service(prefix=WITHOUT_INOTIFY) as capture:
        assert "maniac: info:" in capture.first_line or any(
            "maniac: info:" in line for line in capture.process.stderr
        )
        catch_up()

        with capture.suspended():
            reader.kill()
            reader.wait()
            script = "PRAGMA locking_mode = EXCLUSIVE; INSERT INTO missed VALUES (1); PRAGMA wal_checkpoint(TRUNCATE)"
            elsewhere(f"c = db(); c.executescript('{script}'); os._exit(0)").check_returncode()
            db = connect()
            db.execute("INSERT INTO t VALUES (1, 'read')")

        assert_equal_to_file()


@case
def spills_and_savepoints():
    """Frames of a transaction or a savepoint that is rolled back never reach the store."""
    db = create("cache_size = 20")
    with Service():
        db.executescript(f"BEGIN; {fill(500)}; UPDATE t SET v = randomblob(900)")

        assert WAL.stat().st_size > 100 * FRAME
        assert kinds(1) == [], "spilled frames are not committed"

        db.execute("ROLLBACK")
        db.executescript(
            f"BEGIN; {fill(2500)}; SAVEPOINT s; {fill(300)}; UPDATE t SET v = randomblob(900) WHERE id > 2600; "
            "ROLLBACK TO s; UPDATE t SET v = 1 WHERE id = 1; COMMIT"
        )

        assert kinds(1) == ["transaction"]
        assert value(store(), "SELECT count(*) FROM t") == 2500
        assert_equal_to_file()


@case
def frames_without_a_checksum():
    """SQLite before 3.50.2 can commit frames whose salt and checksum are zero."""
    db = create()
    with Service() as capture:
        with capture.suspended():
            end = WAL.stat().st_size
            db.execute(fill(10))
            invalidate_frame(end)

        assert kinds(1) == ["transaction"]
        assert_equal_to_file()


@case
def a_shrinking_file():
    """Deletions, VACUUM and a backup into the file are followed without a comparison."""
    db = create("auto_vacuum = 1")
    other = create("auto_vacuum = 1", name="other.db")
    other.execute("CREATE TABLE u AS SELECT 'restored' AS v")
    with Service():
        for sql in [
            fill(500),
            "DELETE FROM t WHERE id > 3",
            f"BEGIN; {fill(300)}; DELETE FROM t; COMMIT",
            fill(50),
            "VACUUM",
        ]:
            db.executescript(sql)
            assert_equal_to_file()

        other.backup(db)
        assert_equal_to_file()

        assert "resync" not in kinds()


@case
def commits_that_change_nothing():
    """Neither a repeated commit frame nor a commit without a change makes a version."""
    create().close()
    db = connect("app.db?psow=0")
    db.executescript("PRAGMA synchronous = FULL; INSERT INTO t VALUES (1, 1)")
    with Service():
        size = WAL.stat().st_size
        db.execute("INSERT INTO t VALUES (2, 2)")
        assert WAL.stat().st_size - size > FRAME, "the commit frame is repeated"

        db.executescript(
            "UPDATE t SET v = v; BEGIN; SAVEPOINT s; UPDATE t SET v = 7; ROLLBACK TO s; COMMIT"
        )

        assert kinds(1) == ["transaction"]


@case
def page_sizes():
    """The smallest and the largest page size are followed."""
    for size in 512, 65536:
        with contextlib.closing(create(f"page_size = {size}")) as db, Service():
            db.execute(fill(100))
            assert_equal_to_file()
        subprocess.run("rm -r app.db*", shell=True, check=True)


@case
def commits_while_the_capture_is_down():
    """The commits that a capture has missed become one version of the kind resync."""
    db = create()
    with Service() as capture:
        capture.kill()

    db.executescript(
        "INSERT INTO t VALUES (1, 1); PRAGMA wal_checkpoint(TRUNCATE); INSERT INTO t VALUES (2, 2)"
    )

    with Service():
        assert kinds() == ["schema", "resync"]
        assert store().execute("SELECT op, key FROM maniac_changes(1)").fetchall() == [
            ("INSERT", '{"id":1}'),
            ("INSERT", '{"id":2}'),
        ]

    db.close()
    with Service():
        assert kinds() == ["schema", "resync"], "an unchanged file makes no version"


@case
def a_suspended_capture():
    """The application does not wait for a suspended capture, which catches up afterwards."""
    for journal_mode, expected in ("wal", ["transaction"] * 150), ("delete", ["resync"]):
        with contextlib.closing(create(journal_mode=journal_mode)) as db, Service() as capture:
            db.execute("PRAGMA busy_timeout = 0")
            with capture.suspended():
                for _ in range(150):
                    db.execute(fill(10, 3000))

            assert kinds(1) == expected
            assert_equal_to_file()
        subprocess.run("rm -r app.db*", shell=True, check=True)


@case
def a_replaced_file():
    """Each file has the same schema cookie, so an open reader must get another one from the store."""

    def prepare(table):
        with contextlib.closing(connect("new.db")) as db:
            db.executescript(
                f"PRAGMA journal_mode = wal; CREATE TABLE {table} AS SELECT '{table}' AS v"
            )

    create().close()
    with Service() as capture, contextlib.closing(store()) as reader:
        assert value(reader, "SELECT count(*) FROM t") == 0

        # The last replacement leaves the WAL and its index in place.
        for table in "renamed", "overwritten", "in_place":
            prepare(table)

            with capture.suspended():
                if table != "in_place":
                    subprocess.run("rm -f app.db-wal app.db-shm", shell=True, check=True)
                if table == "renamed":
                    subprocess.run("mv new.db app.db", shell=True, check=True)
                else:
                    subprocess.run("cp new.db app.db; rm new.db", shell=True, check=True)

            assert kinds()[-1] == "resync"
            assert value(reader, f"SELECT v FROM {table}") == table
            assert_equal_to_file()

        # Later commits are followed as usual.
        with contextlib.closing(connect()) as db:
            db.execute("CREATE TABLE later AS SELECT 1 AS v")
        assert kinds()[-1] == "schema"
        assert value(reader, "SELECT v FROM later") == 1


@case
def an_overwrite_after_a_checkpoint():
    """An old copy that is written over the file is not mistaken for the preceding checkpoint."""
    with contextlib.closing(create()) as db:
        db.execute("INSERT INTO t VALUES (1, 'old')")
    shutil.copy("app.db", "old.db")
    with Service():
        for _ in range(5):
            with contextlib.closing(connect()) as db:
                db.execute("UPDATE t SET v = 'new'")
                catch_up()
                assert db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0] == 0

            shutil.copyfile("old.db", "app.db")

            assert_equal_to_file()
            assert value(store(), "SELECT v FROM t") == "old"


@case
def an_overwrite_beside_a_checkpointed_wal():
    """The capture sees the checkpoint and the overwrite as one change of the file."""
    with contextlib.closing(create()) as db:
        db.executescript("INSERT INTO t VALUES (1, 'old'); CREATE TABLE u(v)")
    shutil.copy("app.db", "old.db")
    db = connect()
    value(db, "SELECT count(*) FROM t")
    with Service() as capture:
        for writes_again in (False, True, False):
            elsewhere("db().execute('UPDATE t SET v = random()')")
            assert value(db, "SELECT v FROM t") != "old"
            catch_up()

            with capture.suspended():
                _, frames, checkpointed = db.execute("PRAGMA wal_checkpoint").fetchone()
                assert frames == checkpointed > 0
                subprocess.run(["cp", "old.db", "app.db"], check=True)
                if writes_again:
                    elsewhere("db().execute('INSERT INTO u VALUES (1)')")

            assert_equal_to_file()
            assert value(store(), "SELECT v FROM t") == "old"


@case
def overlapping_writers():
    """Three writers never pause at the same time. The WAL must restart anyway. They do not sync,
    because with a slow disk, their WAL would not restart without Maniac either."""
    keeps_the_wal = create()
    generations = set()

    def restarts():
        generations.add(subprocess.run(["head", "-c", "24", WAL], capture_output=True).stdout)
        return len(generations) - 1

    program = "c = db(); c.executescript('PRAGMA busy_timeout = 100000; PRAGMA synchronous = OFF')\nwhile not os.path.exists('stop'): "
    program += "c.execute('REPLACE INTO t VALUES (abs(random() % 50), randomblob(9000))')"
    max_wal_size = 1 << 30

    def is_decided():
        return restarts() >= 6 or (WAL.exists() and WAL.stat().st_size > max_wal_size)

    with Service(), concurrent.futures.ThreadPoolExecutor() as pool:
        writers = [pool.submit(elsewhere, program) for _ in range(3)]
        try:
            eventually(is_decided)
        finally:
            pathlib.Path("stop").touch()

        assert [writer.result().stderr for writer in writers] == [b""] * 3
        assert os.path.getsize(WAL) <= max_wal_size
        keeps_the_wal.close()
        assert_equal_to_file()


@case
def an_unfinished_copy():
    """A file that is shorter than its header says is refused, and no store is created."""
    with contextlib.closing(create(name="whole.db")) as db:
        db.execute(fill(100))
    pathlib.Path("app.db").write_bytes(pathlib.Path("whole.db").read_bytes()[: 5 * 4096])

    error = maniac("follow", "app.db", "--once", code=5)

    assert "shorter than its header says" in error
    assert not os.path.exists(STORE)


@case
def smoke_a_crashed_application():
    """The files have no user, and the index is older than the WAL, as after a power loss."""
    create().close()
    elsewhere(
        "c = db(); c.execute('INSERT INTO t VALUES (1, 1)'); os.system('cp app.db-shm old')\n"
        "c.execute('INSERT INTO t VALUES (2, 2)'); c.execute('PRAGMA cache_size = 5'); c.execute('BEGIN')\n"
        f"c.execute('{fill(500)}'); os._exit(0)"
    )
    os.rename("old", SHM)

    with Service():
        assert value(store(), "SELECT count(*) FROM t") == 2
        db = connect()
        assert value(db, "SELECT count(*) FROM t") == 2, (
            "the capture must not make SQLite trust the old index"
        )

        db.execute(fill(1))
        assert kinds(1) == ["transaction"]
        assert_equal_to_file()


@case
def smoke_a_torn_index_header():
    """A writer has died between the two copies of the header, so the next connection recovers."""
    db = create()
    with Service() as capture:
        with capture.suspended():
            db.execute(fill(1))
            header = read(SHM)[:INDEX_HEADER]
            elsewhere(f"db().execute('{fill(1)}')")
            overwrite(SHM, header)
        assert kinds(1) == ["transaction"]

        db.execute(fill(1))

        assert kinds(1) == ["transaction"] * 3
        assert_equal_to_file()


@case
def a_recovery_that_takes_commits_back():
    """If SQLite's recovery drops a commit that the store has, the store drops its rows too."""
    db = create()
    with Service() as capture:
        end = WAL.stat().st_size
        db.execute("INSERT INTO t VALUES (1, 'lost')")
        catch_up()

        with capture.suspended():
            invalidate_frame(end)
            overwrite(SHM, bytes(2 * INDEX_HEADER))
            elsewhere(
                "c = db(); c.execute('INSERT INTO t VALUES (2, 2)'); c.execute('INSERT INTO t VALUES (3, 3)')"
            )

        assert kinds(1) == ["transaction", "resync"]
        assert store().execute("SELECT id FROM t").fetchall() == [(2,), (3,)]


@case
def the_same_process_has_the_file_open():
    """A capture in the application's process neither releases its locks nor leaks descriptors."""
    for journal_mode in "wal", "delete":
        db = create(journal_mode=journal_mode)
        db.executescript("BEGIN IMMEDIATE; INSERT INTO t VALUES (1, 1)")

        for _ in range(20):
            with contextlib.closing(connect(f"{STORE}?vfs=maniac")) as capture:
                value(capture, "SELECT maniac_follow('app.db')")

        assert b"locked" in elsewhere("db().execute('BEGIN IMMEDIATE')").stderr, (
            "this process has kept its locks"
        )
        assert open_paths().count(os.path.realpath("app.db")) <= 3, "descriptors are reused"

        db.execute("COMMIT")
        db.close()
        assert not WAL.exists(), "a capture that has stopped holds no lock"
        assert_equal_to_file()
        subprocess.run("rm -r app.db*", shell=True, check=True)


@case
def nothing_is_written():
    db = create()
    db.execute(fill(100))
    os.chmod("app.db", 0o640)
    before = [(read(name), os.stat(name).st_mtime_ns) for name in ("app.db", WAL, SHM)]

    with Service() as capture:
        catch_up()
        written = set(map(os.path.basename, open_paths(capture.process.pid, writable=True)))
        assert written
        assert not written & {"app.db", WAL.name, SHM.name}, (
            f"these are open for writing: {written}"
        )

    assert before == [(read(name), os.stat(name).st_mtime_ns) for name in ("app.db", WAL, SHM)]
    assert os.stat(STORE).st_mode & 0o027 == 0, "the store is as private as the file"


@case
def smoke_a_rollback_journal():
    """With a rollback journal, only committed pages reach the store, even after a crash."""
    db = create("cache_size = 20", journal_mode="delete")
    with Service():
        for _ in range(3):
            db.execute(fill(1))
            catch_up()
        db.executescript(f"BEGIN; {fill(500)}; UPDATE t SET v = 0")
        assert kinds(1) == ["transaction"] * 3, "spilled pages are not committed"
        db.execute("ROLLBACK")

        # A crash leaves a hot journal. A capture reads around it, and does not roll it back.
        elsewhere(
            f"c = db(); c.executescript('PRAGMA cache_size = 20; BEGIN; UPDATE t SET v = 0; {fill(500)}'); os._exit(0)"
        )
        assert kinds(1) == ["transaction"] * 3
        maniac("follow", "app.db", "--once", "--store", "new.maniac")
        assert contents(connect("new.maniac?vfs=maniac")) == contents(store())
        assert os.path.exists("app.db-journal")

        # The application's own rollback makes no version.
        assert value(db, "SELECT count(*) FROM t") == 3
        assert kinds(1) == ["transaction"] * 3

        # The capture follows a change of the journal mode.
        db.executescript(f"PRAGMA journal_mode = wal; {fill(1)}")
        assert_equal_to_file()
        assert value(store(), "SELECT journal_mode FROM maniac_capture") == "wal"


@case
def smoke_a_journal_says_what_to_read():
    def bytes_read():
        return int(pathlib.Path(f"/proc/{capture.process.pid}/io").read_text().split()[1])

    for auto_vacuum in 0, 1:
        db = create("secure_delete = OFF", f"auto_vacuum = {auto_vacuum}", journal_mode="delete")
        db.executescript(f"{fill(4000, 3000)}; DELETE FROM t WHERE id > 3000")
        with Service() as capture:
            before = bytes_read()

            for sql in [
                fill(2, 20_000),
                "DELETE FROM t WHERE id >= (SELECT max(id) - 2 FROM t)",
            ] * 10:
                db.executescript(f"BEGIN; {sql}")
                catch_up()
                db.execute("COMMIT")

            assert kinds(1) == ["transaction"] * 20
            assert bytes_read() - before < os.path.getsize("app.db") / 2
            assert_equal_to_file()
        db.close()
        subprocess.run("rm -r app.db*", shell=True, check=True)


@case
def smoke_exclusive_locking_with_a_journal():
    """The capture reads the committed state of a file that the application never unlocks."""
    for journal_mode in "delete", "truncate", "persist":
        db = create("locking_mode = EXCLUSIVE", "cache_size = 5", journal_mode=journal_mode)
        with Service():
            for _ in range(3):
                db.execute(fill(30))
                committed = contents(db)
                db.executescript("BEGIN; UPDATE t SET v = randomblob(900)")
                assert catch_up()
                assert contents(store()) == committed

                db.execute("COMMIT")
                assert catch_up()
                assert contents(store()) == contents(db)
        db.close()
        subprocess.run("rm -r app.db*", shell=True, check=True)


@case
def an_unprovable_state():
    """With the journal in memory, a locked file may hold uncommitted pages, so it is not read."""
    db = create("cache_size = 5", name="app.db?vfs=unix-dotfile", journal_mode="memory")
    db.execute(fill(100))
    with Service():
        db.executescript("BEGIN; UPDATE t SET v = zeroblob(900)")
        fails(catch_up, "--enable-wal")
        assert maniac_json("status", "app.db", code=3)["capture"]["state"] == "error"
        assert "lock" in maniac("follow", "app.db", "--once", "--enable-wal", code=1)

        db.execute("ROLLBACK")
        assert kinds(1) == []

        # The remedy that the error names works once the application has closed the file.
        db.close()
        maniac("follow", "app.db", "--once", "--enable-wal")
        assert maniac_json("status", "app.db")["capture"]["journal_mode"] == "wal"
        assert_equal_to_file()


@case
def the_checks_are_repeated():
    """A file that becomes unfit to follow is reported, and followed again when it is repaired."""
    create().close()
    original = read("app.db")
    os.symlink("app.db", "link.db")
    with Service("follow", "link.db"), contextlib.closing(store()) as db:
        for change, text in [
            (": >app.db", "it is empty"),
            ("touch app.db-tshm", "Turso"),
            ("yes | dd of=app.db bs=32 seek=1 count=9 conv=notrunc status=none", "encrypted"),
            ("cp app.db other.db; ln -sf other.db link.db", "now leads to"),
        ]:
            subprocess.run(change, shell=True, check=True)

            eventually(lambda: text in (value(db, "SELECT last_error FROM maniac_capture") or ""))
            maniac("status", STORE, code=3)

            subprocess.run(
                "rm -f app.db-tshm; ln -sf app.db link.db; cat >app.db",
                shell=True,
                input=original,
                check=True,
            )
            assert kinds(1) == []


@case
def a_write_without_an_event():
    """A write through a hard link raises no event in the file's directory, but is still found."""
    create(journal_mode="delete").close()
    os.mkdir("elsewhere")
    os.link("app.db", "elsewhere/app.db")
    with Service():
        for rows in 1, 2:
            connect("elsewhere/app.db").execute(fill(1))
            eventually(lambda: value(store(), "SELECT count(*) FROM t") == rows)


@case
def another_mount_point_in_a_namespace():
    """The file is recognized under another mount point, but a copy of it is not."""
    create().close()
    os.mkdir("mount")
    with Service():
        script = f"mount --bind . mount && {MANIAC} log mount/app.db && {MANIAC} follow mount/app.db --once"
        subprocess.run(["unshare", "-rm", "sh", "-c", script], check=True)

        shutil.copy("app.db", "mount/app.db")
        assert "another file" in maniac("follow", "mount/app.db", "--store", STORE, code=1)


@case
def refusals():
    """A file that cannot be followed is refused with the reason, and no store is created."""

    def refused(text, code=1):
        assert text in maniac("follow", "app.db", "--once", code=code), text
        assert not os.path.exists(STORE)
        subprocess.run("rm -f app.db*", shell=True, check=True)

    refused("No such file", code=4)

    pathlib.Path("app.db").write_text("not a database")
    refused("not an SQLite database")

    create().close()
    pathlib.Path("app.db-tshm").touch()
    refused("Turso")

    create().close()
    overwrite("app.db", bytes([255, 255]), 18)
    refused("MVCC")

    create().close()
    overwrite("app.db", bytes(range(100, 200)), 32)
    refused("encrypted")

    db = create("locking_mode = EXCLUSIVE", journal_mode="memory")
    refused("locked exclusively", code=5)
    db.close()


@case
def another_page_size():
    """A change of the page size is an error until the application changes it back."""
    db = create(journal_mode="delete")
    with Service():
        db.executescript("PRAGMA page_size = 8192; VACUUM")

        fails(catch_up, "Follow it into a new store")
        assert maniac_json("status", "app.db", code=3)["capture"]["state"] == "error"

        db.executescript(f"PRAGMA page_size = 4096; VACUUM; {fill(1)}")

        assert_equal_to_file()
        assert maniac_json("status", "app.db")["capture"]["state"] == "following"


@case
def an_unrecorded_last_commit():
    """A capture that is stopped before it could record the last commit exits with an error."""
    db = create(journal_mode="delete")
    with Service() as capture:
        db.executescript("PRAGMA page_size = 8192; VACUUM")

        capture.process.terminate()

        assert capture.process.wait() == 1


@case
def a_suspended_capture_is_reported():
    """The status shows a suspended capture as unresponsive, until it continues."""
    create().close()
    with Service() as capture, contextlib.closing(store()) as db:
        with capture.suspended():
            eventually(lambda: value(db, "SELECT state FROM maniac_capture") == "unresponsive")
            maniac("status", "app.db", code=3)
        eventually(lambda: value(db, "SELECT state FROM maniac_capture") == "following")


@case
def a_standby_takes_over():
    db = create()
    with Service() as first, Service():
        first.kill()
        db.execute(fill(1))

        eventually(lambda: value(store(), "SELECT count(*) FROM t") == 1)


@case
def a_replaced_directory():
    """The capture exits when its directory is replaced by a copy."""
    os.mkdir("data")
    create(name="data/app.db").close()
    with Service("follow", "data/app.db") as capture:
        with capture.suspended():
            subprocess.run("mv data old && cp -a old data", shell=True, check=True)

        assert capture.process.wait() == 4, capture.process.stderr.read()


@case
def a_deleted_store():
    """The capture exits when its store is deleted, and releases the application's WAL."""
    db = create()
    with Service() as capture:
        shutil.rmtree(STORE)

        assert capture.process.wait() != 0
    db.close()
    assert not WAL.exists()


run_case(globals())
