"""What a capture reads after a restart, how it shows long work, and what its history costs."""

import concurrent.futures
import contextlib
import fcntl
import itertools
import mmap
import os
import pathlib
import random
import shutil
import subprocess
import sys
import time

from cases import case, run_case
from following import STORE, assert_equal_to_file, catch_up, create, kinds, store
from harness import MANIAC, ROOT, Service, connect, duckdb, maniac, value
from polling import eventually

RESUME = pathlib.Path(STORE, "RESUME")
# These ranges of the store's LOCK file are pairs of a length and a start.
CHECKPOINT_LOCK = (1, 4)
PACK_NUMBER_LOCKS = (1000, 1 << 43)


def fill(db, megabytes):
    """Adds rows that fill about `megabytes` of pages, and returns the connection."""
    db.execute(
        "INSERT INTO t(v) SELECT randomblob(3000) FROM json_each(?)", [str([0] * 256 * megabytes)]
    )
    return db


def resumes(prefix=()):
    """Follows the file once, and returns true if that has skipped the comparison."""
    command = [*prefix, MANIAC, "follow", "app.db", "--once"]
    log = subprocess.run(
        command, env=os.environ | {"MANIAC_LOG": "info"}, check=True, capture_output=True, text=True
    ).stderr
    assert "warn" not in log.lower(), log
    return "resuming" in log


@case
def an_unchanged_file_is_not_read():
    def bytes_read():
        return int(pathlib.Path("/proc/self/io").read_text().split()[1])

    for journal_mode in "wal", "delete", "persist":
        fill(create(journal_mode=journal_mode), 20).close()
        assert not resumes()

        before = bytes_read()
        maniac("sql", "app.db", "SELECT 1")
        assert bytes_read() - before < 10 << 20
        assert resumes()
        assert RESUME.stat().st_size < 20 * 256

        # A change while no capture runs costs one comparison.
        connect().execute("UPDATE t SET v = 1 WHERE id = 700").connection.close()
        assert not resumes()
        assert resumes()

        # A change that a capture has recorded costs none.
        with Service():
            connect().execute("UPDATE t SET v = 1 WHERE id = 900").connection.close()
        assert resumes()
        assert_equal_to_file()
        subprocess.run("rm -r app.db*", shell=True, check=True)


@case
def only_the_wal_is_read():
    fill(create(), 2).close()
    db = connect()
    assert not resumes()

    # Commits that are still in the WAL need no comparison.
    for sql in (
        "UPDATE t SET v = 1 WHERE id = 7",
        "CREATE TABLE u AS SELECT zeroblob(99999)",
        "DELETE FROM t WHERE id > 400",
        "VACUUM",
    ):
        db.execute(sql)
        assert resumes()
        assert_equal_to_file()

    # A checkpoint changes the file, so it is compared once.
    for mode in "PASSIVE", "TRUNCATE":
        db.executescript(
            f"UPDATE t SET v = random() WHERE id = 100; PRAGMA wal_checkpoint({mode}); UPDATE t SET v = random() WHERE id = 300"
        )
        assert not resumes()
        assert resumes()
        assert_equal_to_file()


@case
def a_lost_wal_takes_its_commits_back():
    fill(create("auto_vacuum = 1"), 2).close()
    for sql in (
        "UPDATE t SET v = 1 WHERE id % 3",
        "DELETE FROM t WHERE id > 9",
        "INSERT INTO t(v) VALUES (zeroblob(99999))",
    ):
        subprocess.run(
            [
                sys.executable,
                "-c",
                f"import os, sqlite3; db = sqlite3.connect('app.db'); db.executescript('{sql}'); os._exit(0)",
            ],
            check=True,
        )
        resumes()

        os.remove("app.db-wal")

        assert resumes()
        assert_equal_to_file()


@case
def another_head_is_compared():
    """The store loses its last commit, or has another one with the same number."""
    fill(create(), 2).close()
    db = connect()
    resumes()
    shutil.copytree(STORE, "older")
    for row in 100, 200:
        if row == 100:
            shutil.rmtree(STORE)
        else:
            os.rename(STORE, "diverged")
        shutil.copytree("older", STORE)
        db.executescript(
            f"UPDATE t SET v = randomblob(3000) WHERE id = {row}; PRAGMA wal_checkpoint(TRUNCATE)"
        )
        resumes()
    proof = RESUME.read_bytes()

    # The RESUME file of one history does not count for another.
    for other in "older", "diverged":
        shutil.rmtree(STORE)
        os.rename(other, STORE)
        RESUME.write_bytes(proof)
        assert not resumes()
        assert_equal_to_file()

    # A truncated, empty or damaged RESUME file does not count either.
    for edit in (
        lambda data: data[:-1],
        lambda data: b"",
        lambda data: data[:200] + b"\xff" + data[201:],
    ):
        assert resumes()
        RESUME.write_bytes(edit(RESUME.read_bytes()))
        assert not resumes()


@case
def a_reboot_is_compared_in_a_namespace():
    fill(create(), 2).close()
    pathlib.Path("boot_id").write_text("1" * 32)
    rebooted = [
        "unshare",
        "-rm",
        "sh",
        "-c",
        'mount --bind boot_id /proc/sys/kernel/random/boot_id && exec "$@"',
        "-",
    ]

    assert not resumes()
    assert resumes()

    assert not resumes(rebooted)
    assert resumes(rebooted)


@case
def a_write_through_a_mapping_is_found():
    """Only the first write to a mapped page changes the file's time."""
    for journal_mode in "wal", "delete":
        fill(create(journal_mode=journal_mode), 3).execute(
            "INSERT INTO t VALUES (9999, 'needle 0')"
        ).connection.close()

        with open("app.db", "r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
            digit = pages.find(b"needle 0") + 7
            pages[digit] = ord("1")
            resumes()
            pages[digit] = ord("2")

        with Service(), contextlib.closing(store()) as db:
            eventually(lambda: value(db, "SELECT v FROM t WHERE id = 9999") == "needle 2")
        subprocess.run("rm -r app.db*", shell=True, check=True)


@case
def the_background_comparison_survives_commits():
    for journal_mode in "wal", "delete":
        fill(create(journal_mode=journal_mode), 5).close()
        resumes()
        db = connect()
        log = pathlib.Path("log")
        value(db, "SELECT count(*) FROM t")

        with (
            log.open("w") as file,
            subprocess.Popen(
                [MANIAC, "follow", "app.db"], stderr=file, env=os.environ | {"MANIAC_LOG": "info"}
            ) as process,
        ):
            try:
                eventually(lambda: "at version" in log.read_text())
                while "background comparison finished" not in log.read_text():
                    db.executescript(
                        "BEGIN; UPDATE t SET v = randomblob(3000) WHERE random() % 200 = 0"
                    )
                    catch_up()
                    db.execute("COMMIT")
                    assert "resuming" in log.read_text()
                    assert "resync" not in kinds()
                assert_equal_to_file()
            finally:
                process.kill()
        db.close()
        subprocess.run("rm -r app.db*", shell=True, check=True)


@case
def corruption_is_found_after_a_restart():
    fill(create(), 2).execute("CREATE TABLE other(v)").connection.close()
    resumes()
    db = connect()
    db.executescript(
        "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET rootpage = 10 WHERE name = 'other'"
    )

    for _ in range(2):
        assert "last-sound-1" in maniac("follow", "app.db", "--once", code=3)


@contextlib.contextmanager
def locked(length, start):
    """Locks bytes of the store in another process, because any close here would release them."""
    program = f"import fcntl; file = open('{STORE}/LOCK', 'r+'); fcntl.lockf(file, {fcntl.LOCK_EX}, {length}, {start}); print(flush=True); open(0).read()"
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        process.stdout.readline()
        yield


@case
def a_long_step_is_no_hang():
    """The wait is longer than the caller's timeout, and than that of the heartbeat."""
    db = create()
    with Service(), concurrent.futures.ThreadPoolExecutor() as pool:
        run = duckdb("CALL maniac_attach('app.db', tables := ['t'])")

        with locked(*CHECKPOINT_LOCK):
            db.execute("CREATE TABLE large AS SELECT zeroblob(20000000)")
            waiter = pool.submit(run, "CALL maniac_wait('app', timeout := '15 seconds')")
            time.sleep(18)

            assert not waiter.done()
            assert value(store(), "SELECT state FROM maniac_capture") in ("following", "waiting")
            eventually(lambda: value(store(), "SELECT state FROM maniac_capture") == "waiting")
            maniac("status", "app.db", code=3)

        assert_equal_to_file()
        assert value(store(), "SELECT state FROM maniac_capture") == "following"


@case
def a_stuck_step_is_reported():
    db = create()
    with Service(), contextlib.closing(store()) as reader:
        with locked(*PACK_NUMBER_LOCKS):
            fill(db, 20)
            eventually(lambda: value(reader, "SELECT state FROM maniac_capture") == "unresponsive")
        assert_equal_to_file()


@case
def an_interrupted_first_copy_leaves_no_waste():
    """The process is killed, or fails, at the renames that make the first copy visible."""
    fill(create(), 18).close()
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", "renames.so", ROOT / "sql-tests/support/renames.c"],
        check=True,
    )

    for fault, step in (
        ("KILL_AT_RENAME", int(os.environ.get("MANIAC_STRIDE", 3))),
        ("FAIL_FROM_RENAME", 3),
    ):
        for number in itertools.count(4, step):
            environment = os.environ | {"LD_PRELOAD": "./renames.so", fault: str(number)}
            code = subprocess.run(
                [MANIAC, "follow", "app.db", "--once"], env=environment, capture_output=True
            ).returncode
            assert code <= 0 or not os.path.exists(f"{STORE}/SOURCE"), (
                f"failure {number} has left a store"
            )

            # The next run completes the copy, and leaves nothing of the interrupted one.
            maniac("follow", "app.db", "--once")
            assert_equal_to_file()
            assert "resync" not in kinds()
            assert not list(pathlib.Path(STORE).glob("chunks/*.bulk"))
            maniac("gc", STORE)
            assert size("chunks") < os.path.getsize("app.db"), (fault, number)
            for command in "export", "restore":
                assert "no transaction" in maniac(command, STORE, "empty.db", "--at", 1, code=4)

            shutil.rmtree(STORE)
            if code == 0:
                assert number > 7
                break


def size(directory):
    """Returns the bytes that the files in a directory of the store occupy on the disk."""
    return sum(path.stat().st_blocks * 512 for path in pathlib.Path(STORE, directory).iterdir())


@case
def history_of_many_indexes():
    """The manual's rule is 100 to 200 bytes for each row or index entry that a commit writes."""
    db = create()
    dice = random.Random(1)
    db.execute("CREATE TABLE r(a, b, c, d, e)")
    db.executescript("".join(f"CREATE INDEX {column} ON r({column});" for column in "abcde"))

    def record(commits):
        for _ in range(commits):
            db.execute(
                "INSERT INTO r VALUES "
                + ",".join(str(tuple(dice.sample(range(10**6), 5))) for _ in range(10))
            )

    record(1000)

    with Service():
        for _ in range(10):
            record(30)
            catch_up()
    maniac("gc", STORE)

    commits = 10 * 30
    entries_per_commit = 10 * 6  # Each of ten rows is in the table and in five indexes.
    assert size("log") / commits < entries_per_commit * 200, size("log")


@case
def commands_compress_the_history():
    db = create()

    for letter in "abcdefg":
        db.execute("REPLACE INTO t VALUES (1, ?)", [letter * 9_000_000])
        maniac("follow", "app.db", "--once")

    assert size("log") < 30_000_000


def wakeups(process):
    """Returns the number of times that the present threads of a process have gone to sleep."""
    total = 0
    for status in pathlib.Path(f"/proc/{process.pid}/task").glob("*/status"):
        with contextlib.suppress(OSError):
            total += int(status.read_text().split("voluntary_ctxt_switches:")[1].split()[0])
    return total


def commit_steadily(db, commits):
    for _ in range(commits):
        db.execute("INSERT INTO t(v) VALUES (randomblob(100))")
        time.sleep(0.01)


def commit_until_read_in_batches(db, service):
    """Commits until the capture wakes up less often than the application commits.

    Returns the number of commits.
    """
    commits = 0

    def is_batching():
        nonlocal commits
        before = wakeups(service.process)
        commit_steadily(db, 50)
        commits += 50
        return wakeups(service.process) - before < 50

    eventually(is_batching)
    return commits


@case
def each_commit_of_a_batch_is_a_version():
    db = create()
    with Service() as service:
        start = catch_up()

        commits = commit_until_read_in_batches(db, service)

        assert kinds(after=start) == ["transaction"] * commits
        assert_equal_to_file()


@case
def a_command_on_the_store_ends_a_batch():
    db = create()
    with Service() as service:
        for _ in range(5):
            commit_until_read_in_batches(db, service)
            newest = db.execute("INSERT INTO t(v) VALUES (1)").lastrowid

            assert maniac("sql", STORE, "SELECT max(id) FROM t").split()[1] == str(newest)

    db.execute("INSERT INTO t(v) VALUES (1)")
    answer = maniac("sql", STORE, "SELECT max(id) FROM t").split()[1]
    assert answer == str(newest), "without a capture, the store is read as it is"


@case
def a_checkpoint_ends_a_batch():
    db = create()
    with Service() as service:
        start = catch_up()
        commits = 0

        for mode in "TRUNCATE", "RESTART", "TRUNCATE":
            commits += commit_until_read_in_batches(db, service)
            is_busy = value(db, f"PRAGMA wal_checkpoint({mode})")
            assert not is_busy, mode

        assert kinds(after=start) == ["transaction"] * commits
        assert_equal_to_file()


@case
def the_last_close_ends_a_batch():
    create().close()
    with Service() as service:
        start = catch_up()
        commits = 0

        for _ in range(3):
            with contextlib.closing(connect()) as db:
                commits += commit_until_read_in_batches(db, service)

        assert kinds(after=start) == ["transaction"] * commits
        assert_equal_to_file()


run_case(globals())
