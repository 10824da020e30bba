"""A temporary branch behaves like a copy of the database, and leaves nothing in its store."""

import concurrent.futures
import contextlib
import itertools
import os
import pathlib
import random
import secrets
import shutil
import sqlite3
import subprocess
import sys
import threading

import following
from branching import SCALE, SEED, assert_same, assert_sound, call, dump, numbers, open_store, rows
from cases import case, run_case
from descriptors import open_paths
from example_cluster import Cluster, commit, open_node, query
from harness import Service, connect, duckdb, fails, maniac, value
from polling import eventually

QUIET = "&quiet=1"
#: These rows exceed the memory of a temporary branch, so that it spills.
LARGE_INSERT = f"INSERT INTO t(v) SELECT printf('%.1000c', 'z') FROM {numbers(8000)}"


def shop(name="s", parameters=""):
    db = open_store(name, parameters=QUIET + parameters)
    db.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
    db.execute(f"INSERT INTO t SELECT i, i FROM {numbers(100)}")
    return db


def open_temporary(owner, store="s", parameters=""):
    """Creates a temporary branch, and returns its name and a connection to it."""
    name = call(owner, "temporary_branch")
    return name, open_store(store, name, QUIET + parameters)


def count(db):
    return value(db, "SELECT count(*) FROM t")


def fails_with(db, sql, text):
    """Asserts that a statement fails in the VFS, and that the reason has `text`."""
    fails(lambda: rows(db, sql))
    assert text in call(db, "last_error"), call(db, "last_error")


def fails_to_open(name, text, store="s", parameters=""):
    fails(lambda: open_store(store, name, QUIET + parameters), "unable to open")
    assert text in call(sqlite3.connect(":memory:"), "last_error")


def removed_files():
    """Returns the files without a name that this process has open in the test's directory."""
    return [path for path in open_paths() if path.startswith(os.getcwd()) and "(deleted)" in path]


def stored_files(store="s.maniac"):
    paths = pathlib.Path(store).glob("*/*")
    return {path: path.read_bytes() for path in paths}


def advance_and_prune(store="s.maniac"):
    """Makes another process replace all of main's files."""
    for _ in range(3):
        maniac("sql", store, "SELECT maniac_retain(0); UPDATE t SET v = v + 1 WHERE id <= 50")
        maniac("sql", store, "SELECT maniac_checkpoint(); SELECT maniac_gc()")


@case
def smoke_commits_stay_out_of_the_store():
    owner = shop()
    before = stored_files()
    name, db = open_temporary(owner)
    assert call(db, "branch") == name
    db.execute(LARGE_INSERT)
    db.execute("DELETE FROM t WHERE id <= 100")
    db.close()

    # The commits outlive the connection that has made them.
    db = open_store(branch=name, parameters=QUIET)
    assert count(db) == 8000
    assert value(db, "PRAGMA integrity_check") == "ok"
    assert count(owner) == 100
    assert rows(owner, "SELECT name FROM maniac_branches") == [("main",)]
    assert stored_files() == before
    assert removed_files()

    # Even an open transaction keeps nothing once the creator has closed.
    db.execute("BEGIN")
    db.execute("INSERT INTO t(v) VALUES (1)")
    owner.close()
    assert not removed_files()
    fails_with(db, "COMMIT", "the connection that created it was closed")
    fails_with(db, "SELECT * FROM t", "has ended")
    fails_to_open(name, "until the creating connection is closed")


@case
def smoke_transactions_are_those_of_wal_mode():
    owner = shop()
    name, writer = open_temporary(owner)
    reader = open_store(branch=name, parameters=QUIET)
    reader.execute("PRAGMA busy_timeout = 0")
    assert value(reader, "PRAGMA journal_mode") == "wal"

    writer.execute("BEGIN")
    writer.execute(LARGE_INSERT)
    fails(lambda: reader.execute("DELETE FROM t"), "locked")
    reader.execute("BEGIN")
    assert count(reader) == 100
    writer.execute("COMMIT")
    assert count(reader) == 100
    fails_with(reader, "DELETE FROM t", "has changed since this transaction began")
    reader.execute("ROLLBACK")
    assert count(reader) == 8100

    writer.execute("BEGIN")
    writer.execute("UPDATE t SET v = v || 'x'")
    writer.execute("ROLLBACK")
    assert value(reader, "SELECT count(*) FROM t WHERE v LIKE '%x'") == 0

    read_only = open_store(branch=name, parameters="&mode=ro")
    fails(lambda: read_only.execute("DELETE FROM t"), "readonly")
    unchanging = open_store(branch=name, parameters="&immutable=1")
    writer.execute("DELETE FROM t")
    writer.execute("VACUUM")
    assert (count(read_only), count(unchanging)) == (0, 8100)
    fails_to_open(name, "has no earlier versions", parameters="&at=1")


@case
def a_writer_in_exclusive_mode_does_not_leave_stale_caches():
    owner = shop()
    name, reader = open_temporary(owner)
    writer = sqlite3.connect(":memory:", uri=True, isolation_level=None)
    writer.execute("PRAGMA locking_mode = exclusive")
    writer.execute("ATTACH ? AS s", [f"file:s.maniac?vfs=maniac&branch={name}"])
    for number in range(3):
        writer.execute("UPDATE t SET v = ?", [number])
        assert value(reader, "SELECT max(v) FROM t") == number
        writer.executescript("BEGIN; UPDATE t SET v = 99; ROLLBACK")


@case
def smoke_no_function_changes_the_store():
    owner = shop()
    call(owner, "branch_create", "other")
    name, db = open_temporary(owner)
    before = stored_files()
    db.execute("ATTACH 'file:s.maniac?vfs=maniac' AS real")
    for statement in [
        "SELECT maniac_branch_drop('other')",
        "SELECT maniac_branch_create('new')",
        f"SELECT maniac_branch_keep('{name}', 'new')",
        "SELECT maniac_tag('t')",
        "SELECT maniac_merge('other')",
        "SELECT maniac_reset(1)",
        "SELECT maniac_retain(0)",
        "SELECT maniac_gc()",
        "SELECT maniac_erase('all history')",
        "SELECT maniac_rebuild('s.maniac')",
        "SELECT maniac_undo('{}')",
        "SELECT maniac_head()",
        "SELECT * FROM maniac_log",
    ]:
        fails(lambda statement=statement: rows(db, statement), "is on a temporary branch")
    assert stored_files() == before
    fails(lambda: call(owner, "merge", name), "keep it first")
    fails(lambda: rows(owner, "SELECT * FROM maniac_diff('main', ?)", name), "keep it first")
    assert "keep it first" in maniac("sql", "s.maniac", "--branch", name, "SELECT 1", code=4)
    shop("another")
    fails_to_open(name, "another.maniac has no temporary branch", store="another")


@case
def smoke_a_kept_branch_can_be_compared_mirrored_and_merged():
    owner = shop()
    name, db = open_temporary(owner)
    db.execute("UPDATE t SET v = 0 WHERE id = 1")
    db.execute("ALTER TABLE t ADD COLUMN note")
    owner.execute("UPDATE t SET v = 0 WHERE id = 2")

    # A refusal leaves the temporary branch as it is.
    fails(lambda: call(owner, "branch_keep", name, "main"), "exists already")
    fails(lambda: call(owner, "branch_keep", "main", name), "is not a temporary branch")
    db.execute("BEGIN IMMEDIATE")
    owner.execute("PRAGMA busy_timeout = 10")
    fails(lambda: call(owner, "branch_keep", name, "kept"), "another connection is writing")
    db.execute("ROLLBACK")
    owner.execute("ATTACH ? AS review", [f"file:s.maniac?vfs=maniac&branch={name}"])
    fails(lambda: call(owner, "branch_keep", name, "kept"), 'DETACH "review"')
    owner.execute('DETACH "review"')

    expected = dump(db)
    call(owner, "branch_keep", name, "kept")
    fails_with(db, "DELETE FROM t", 'it was kept as the branch "kept"')
    assert_same(open_store(branch="kept"), expected)
    changed = "SELECT key FROM maniac_diff('main...kept') WHERE table_name = 't'"
    assert rows(owner, changed) == [('{"id":1}',)]
    run = duckdb("CALL maniac_attach('s.maniac', branch := 'kept', schema := 'm')")
    assert run("SELECT id FROM m.t WHERE v::INTEGER = 0") == ["1"]
    call(owner, "merge", "kept")
    assert rows(owner, "SELECT id, note FROM t WHERE v = 0") == [(1, None), (2, None)]
    assert_sound(owner)


@case
def smoke_the_base_outlives_its_pruning():
    owner = shop()
    name, db = open_temporary(owner)
    base = call(owner, "head")
    advance_and_prune()
    fails_to_open("main", "no longer retained", parameters=f"&at={base}")
    assert value(db, "SELECT sum(v) FROM t") == 5050
    db.execute("UPDATE t SET v = 0 WHERE id = 100")

    # The merge needs the true base, or it would undo main's updates.
    call(owner, "branch_keep", name, "kept")
    advance_and_prune()
    maniac("merge", "s.maniac", "kept")
    assert value(owner, "SELECT sum(v) FROM t") == 5050 + 6 * 50 - 100
    assert_sound(owner)


@case
def any_version_or_temporary_branch_can_be_the_parent():
    owner = shop()
    call(owner, "tag", "full")
    call(owner, "branch_create", "dev")
    owner.execute("DELETE FROM t WHERE id > 10")
    for arguments, expected in ((), 10), (("dev",), 100), ((None, "full"), 100):
        assert count(open_store(branch=call(owner, "temporary_branch", *arguments))) == expected
    past = open_store(parameters="&at=full")
    parent, db = open_temporary(past)
    db.execute(LARGE_INSERT)

    child = open_store(branch=call(past, "temporary_branch", parent))
    db.execute("DELETE FROM t")
    call(past, "branch_drop", parent)
    fails_with(db, "SELECT * FROM t", "it was dropped")
    child.execute(LARGE_INSERT)
    assert count(child) == 16100
    fails(lambda: call(past, "branch_drop", "dev"), "read-only")

    owner.execute("BEGIN")
    owner.execute("DELETE FROM t")
    fails(lambda: call(owner, "temporary_branch"), "commit or roll back first")


@case
def an_empty_store_takes_the_page_size_of_the_kept_branch():
    owner = open_store()
    unused, _ = open_temporary(owner)
    call(owner, "branch_keep", unused, "empty")
    name, db = open_temporary(owner)
    db.executescript("PRAGMA page_size = 8192; CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
    db.execute(LARGE_INSERT)
    other_name, other = open_temporary(owner)
    other.execute("CREATE TABLE u(a)")

    call(owner, "branch_keep", name, "kept")
    kept = open_store(branch="kept")
    assert (count(kept), value(kept, "PRAGMA page_size")) == (8000, 8192)
    fails(lambda: call(owner, "branch_keep", other_name, "other"), "8192 bytes, not 4096")
    assert rows(owner, "SELECT name FROM maniac_branches") == [("main",), ("empty",), ("kept",)]


@case
def smoke_an_erasure_in_any_process_ends_the_branch():
    owner = shop()
    _, db = open_temporary(owner)
    db.execute("BEGIN")
    assert count(db) == 100
    call(owner, "erase", "all history")
    fails_with(db, "DELETE FROM t", "history was erased")

    name, db = open_temporary(owner)
    assert count(db) == 100
    maniac("sql", "s.maniac", "SELECT maniac_erase('all history')")
    fails_with(db, "SELECT * FROM t", "history was erased")
    fails(lambda: call(owner, "branch_keep", name, "kept"), "history was erased")


@case
def an_idle_branch_closes_erased_files():
    owner = shop()
    _, db = open_temporary(owner)
    db.execute(LARGE_INSERT)
    maniac("sql", "s.maniac", "SELECT maniac_erase('all history')")
    assert removed_files()
    eventually(lambda: not removed_files())


@case
def the_store_wins_when_space_is_short():
    owner = shop()
    _, small = open_temporary(owner)
    _, large = open_temporary(owner)
    large.execute(LARGE_INSERT)
    call(owner, "retain", None, None, "1000 TB")
    eventually(lambda: not removed_files())
    fails_with(large, "SELECT * FROM t", "less than its min_free")

    # A branch that holds no disk space goes on, but cannot take any.
    _, small = open_temporary(owner)
    small.execute("DELETE FROM t WHERE id > 10")
    assert count(small) == 10
    _, refused = open_temporary(owner)
    fails_with(refused, LARGE_INSERT, "min_free")
    call(owner, "retain", None, None, "0 MB")
    _, large = open_temporary(owner)
    large.execute(LARGE_INSERT)


@case
def spilled_pages_of_an_encrypted_store_are_encrypted():
    def has_plain_text():
        descriptors = pathlib.Path("/proc/self/fd").iterdir()
        spilled = [path for path in descriptors if "(deleted)" in os.path.realpath(path)]
        assert spilled
        return any(b"z" * 100 in path.read_bytes() for path in spilled)

    pathlib.Path("key").write_text(secrets.token_hex(32))
    for store, parameters, expected in ("plain", "", True), ("safe", "&keyfile=key", False):
        with contextlib.closing(shop(store, parameters)) as owner:
            _, db = open_temporary(owner, store, parameters)
            db.execute(LARGE_INSERT)
            assert has_plain_text() == expected
            assert count(db) == 8100


@case
def a_followed_file_is_not_touched():
    application = following.create()
    with Service():
        following.catch_up()
        owner = following.store("&follow=app.db")
        application.execute("INSERT INTO t VALUES (1, 1)")
        following.catch_up()
        name, db = open_temporary(owner, "app.db", "&follow=app.db")
        db.execute("INSERT INTO t VALUES (2, 2)")
        application.execute("INSERT INTO t VALUES (3, 3)")
        following.assert_equal_to_file()
        call(owner, "branch_keep", name, "kept")
        assert rows(open_store("app.db", "kept"), "SELECT id FROM t") == [(1,), (2,)]
        following.assert_equal_to_file()
        owner.close()


@case
def nothing_is_uploaded_and_a_bucket_can_be_branched():
    url = f"file://{os.getcwd()}/bucket"
    owner = shop()
    call(owner, "remote", url)
    uploaded = call(owner, "wait_remote")
    _, db = open_temporary(owner)
    db.execute(LARGE_INSERT)
    assert call(owner, "wait_remote") == uploaded

    call(owner, "checkpoint")
    call(owner, "restore", url, "lazy.maniac", None, '{"fetch": "on_demand"}')
    lazy = open_store("lazy")
    _, db = open_temporary(lazy, "lazy")
    db.execute("DELETE FROM t WHERE id > 10")
    assert (count(db), count(lazy)) == (10, 100)

    bucket = f"{url.replace(':', '%3A').replace('/', '%2F')}?vfs=maniac&cache_dir=cache"
    reader = connect(f"{bucket}&mode=ro")
    db = connect(f"{bucket}&branch={call(reader, 'temporary_branch')}")
    db.execute(LARGE_INSERT)
    assert (count(db), count(reader)) == (8100, 100)


@case
def a_node_replicates_only_what_is_kept():
    cluster = Cluster()
    cluster.start()
    cluster.await_health()
    level = "&maniac_read=linearizable"
    commit("a", "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v)")
    follower = next(name for name in "abc" if name != cluster.leader())
    owner = open_node(follower, level)
    name = call(owner, "temporary_branch")
    db = open_node(follower, f"&branch={name}")
    db.execute(LARGE_INSERT)
    call(owner, "branch_keep", name, "kept")
    for node in "abc":
        assert query(node, "SELECT count(*) FROM t", f"{level}&branch=kept") == [(8000,)]
        assert query(node, "SELECT count(*) FROM t", level) == [(0,)]


@case
def another_user_needs_no_write_permission_as_root():
    shop().close()
    for path in [".", *pathlib.Path().rglob("*")]:
        os.chmod(path, 0o755)
    subprocess.run(["cp", "-r", "s.maniac", "copy.maniac"], check=True)
    os.setuid(65534)
    owner = open_store("copy")
    _, db = open_temporary(owner, "copy")
    for _ in range(3):
        db.execute(LARGE_INSERT)
    # The journal of this statement spills too.
    db.execute("UPDATE t SET v = upper(v)")
    assert count(db) == 24100


def random_statement(dice):
    """Returns a statement whose effect depends only on the database."""
    table = dice.choice("ab")
    some = f"id % {dice.randrange(2, 30)} = {dice.randrange(2)}"
    text = f"printf('%.{dice.choice([1, 50, 900, 9000])}c', '{dice.choice('xyz')}')"
    return dice.choice(
        [
            f"INSERT INTO {table}(v) SELECT {text} || i FROM {numbers(dice.choice([1, 40, 400]))}",
            f"UPDATE {table} SET v = {text} || id WHERE {some} AND id % 7 = 0",
            f"DELETE FROM {table} WHERE {some}",
            f"DELETE FROM {table} WHERE id < (SELECT max(id) - 600 FROM {table})",
            f"CREATE INDEX IF NOT EXISTS {table}_v ON {table}(substr(v, -20))",
            f"DROP INDEX IF EXISTS {table}_v",
            "PRAGMA incremental_vacuum",
        ]
    )


def summary(db):
    """Returns the number of the last transaction, and a digest of the rows."""
    tables = [rows(db, f"SELECT id, length(v), substr(v, -8) FROM {table}") for table in "ab"]
    return value(db, "PRAGMA user_version"), hash(repr(tables))


def write_both(db, dice, summaries):
    """Runs a transaction on the branch, whose write lock also orders those of the plain copy."""
    db.execute("BEGIN IMMEDIATE")
    statements = ["SAVEPOINT inner"]
    for _ in range(dice.randrange(1, 5)):
        statements.append(dice.choice([random_statement(dice)] * 5 + ["ROLLBACK TO inner"]))
    statements.append(f"PRAGMA user_version = {value(db, 'PRAGMA user_version') + 1}")
    end = dice.choice(["COMMIT"] * 4 + ["ROLLBACK"])
    with contextlib.closing(connect("copy.db")) as copy:
        for statement in ["PRAGMA synchronous = OFF", "BEGIN", *statements, end]:
            rows(copy, statement)
        number, digest = summary(copy)
    summaries[number] = digest
    for statement in [*statements, end]:
        rows(db, statement)


def use_branch(name, dice, summaries):
    """Reads and writes through connections that come and go."""
    for _ in range(5):
        with contextlib.closing(open_store(branch=name)) as db:
            # A small cache makes SQLite write pages before the commit.
            db.execute(f"PRAGMA cache_size = {dice.choice([5, 2000])}")
            for _ in range(4):
                write_both(db, dice, summaries)
                db.execute("BEGIN")
                number, digest = summary(db)
                db.execute("COMMIT")
                assert summaries[number] == digest, number


def disturb():
    """Commits to main, checkpoints, prunes and fills temporary branches, until it is killed."""
    owner = open_store()
    for round in itertools.count():
        owner.execute("UPDATE t SET v = v + 1")
        _, db = open_temporary(owner)
        db.execute("DELETE FROM a")
        db.execute(LARGE_INSERT)
        call(owner, "checkpoint")
        call(owner, "gc")
        print(round, flush=True)
        call(owner, "branch_drop", call(db, "branch"))


def kill_disturbers(dice, is_done):
    while not is_done.is_set():
        command = [sys.executable, "-B", *sys.argv[:2], "disturb"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            for _ in range(3):
                assert process.stdout.readline(), "the other process has failed"
            is_done.wait(dice.random() / 10)
            process.kill()


@case
def random_statements_agree_with_a_plain_copy():
    """MANIAC_SEED selects the statements, and MANIAC_SCALE multiplies the rounds."""
    for round in range(2 * SCALE):
        dice = random.Random(f"{SEED} {round}")
        owner = open_store()
        owner.execute(f"PRAGMA page_size = {dice.choice([1024, 4096, 16384])}")
        owner.execute(f"PRAGMA auto_vacuum = {dice.randrange(3)}")
        for table in "abt":
            owner.execute(f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, v)")
            owner.execute(f"INSERT INTO {table} SELECT i, 0 FROM {numbers(300)}")
        call(owner, "retain", 0)
        call(owner, "export", "copy.db")
        base = call(owner, "head")
        original = summary(owner)
        name, db = open_temporary(owner)

        summaries = dict([original])
        is_done = threading.Event()
        with concurrent.futures.ThreadPoolExecutor(5) as pool:
            killer = pool.submit(kill_disturbers, random.Random(dice.random()), is_done)
            users = [
                pool.submit(use_branch, name, random.Random(dice.random()), summaries)
                for _ in range(4)
            ]
            concurrent.futures.wait(users)
            is_done.set()
            for future in [*users, killer]:
                future.result()

        fails_to_open("main", "no longer retained", parameters=f"&at={base}")
        with contextlib.closing(connect("copy.db")) as copy:
            expected = dump(copy)
        assert_same(db, expected)
        assert summary(owner) == original
        assert value(owner, "SELECT count(*) FROM t") == 300
        assert rows(owner, "SELECT name FROM maniac_branches") == [("main",)]
        call(owner, "branch_keep", name, "kept")
        with contextlib.closing(open_store(branch="kept")) as kept:
            assert_same(kept, expected)

        # Only the base and the pages of the kept branch may remain.
        call(owner, "branch_drop", "kept")
        advance_and_prune()
        assert_sound(owner)
        assert sum(map(len, stored_files().values())) < 1_000_000
        db.close()
        owner.close()
        shutil.rmtree("s.maniac")
        os.remove("copy.db")


if __name__ == "__main__":
    run_case(globals())
