"""An online migration gives what its script gives on a plain copy of the source at the cutover."""

import contextlib
import itertools
import os
import pathlib
import random
import signal
import socket
import sqlite3
import subprocess
import sys
import threading

from branching import (
    SCALE,
    SEED,
    assert_mirrored,
    assert_same,
    assert_sound,
    call,
    dump,
    numbers,
    open_store,
    rows,
)
from cases import case, run_case
from harness import MANIAC, ROOT, Service, duckdb, fails, maniac, value

SETUP = f"""
CREATE TABLE users(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, price, score INTEGER);
CREATE TABLE notes(key TEXT PRIMARY KEY, name TEXT COLLATE NOCASE, price, score INTEGER);
CREATE TABLE events(name TEXT, price, score INTEGER);
CREATE TABLE pairs(name TEXT, price, score INTEGER, PRIMARY KEY (score, name)) WITHOUT ROWID;
CREATE TABLE versions(id INTEGER PRIMARY KEY, name TEXT);
CREATE VIRTUAL TABLE search USING fts5(name);
CREATE INDEX users_score ON users(score);
INSERT INTO users(name, price, score) SELECT 'n' || i % 40, i * 0.5, i FROM {numbers(300)};
INSERT INTO notes SELECT 'k' || id, name, price, score FROM users;
INSERT INTO events SELECT name, score % 3, score % 5 FROM users;
INSERT INTO pairs SELECT name, price, score FROM users;
"""
KEYS = {
    "users": "id INTEGER PRIMARY KEY AUTOINCREMENT",
    "notes": "key TEXT PRIMARY KEY",
    "events": None,
    "pairs": None,
}
REBUILD = """CREATE TABLE new(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT NOT NULL, cents INTEGER, score INTEGER UNIQUE);
INSERT INTO new SELECT id, name, price * 100, score FROM users; DROP TABLE users; ALTER TABLE new RENAME TO users;"""


def create(name="s", parameters=""):
    """Returns a connection to a new store with the tables of `SETUP`."""
    db = open_store(name, parameters=parameters)
    db.executescript(SETUP)
    return db


def random_script(rng):
    """Returns a script that changes from one to four tables in random ways."""
    steps = []
    for n, table in enumerate(rng.sample(sorted(KEYS), rng.randint(1, 4))):
        key = KEYS[table]
        declared = f"{key}, " if key else ""
        copied = f"{key.split()[0]}, " if key else ""
        expression = rng.choice(
            [
                "price",
                "CAST(price AS TEXT)",
                "coalesce(price, 0) * 100",
                "iif(score % 2, NULL, upper(name))",
            ]
        )
        where = rng.choice(["", " WHERE score % 7 != 0", " ORDER BY name"])
        choices = [
            f"CREATE TABLE new({declared}name TEXT, price {rng.choice(['TEXT', 'INTEGER', ''])}, score, twice AS (score * 2));"
            f"INSERT INTO new SELECT {copied}name, {expression}, score FROM {table}{where}; DROP TABLE {table}; ALTER TABLE new RENAME TO {table}",
            f"ALTER TABLE {table} ADD extra DEFAULT 7; UPDATE {table} SET extra = {expression} WHERE score % 3",
            f"UPDATE {table} SET price = length(name) + score",
            f"CREATE INDEX i{n} ON {table}(lower(name), price)",
            f"CREATE TABLE archive{n} AS SELECT name, score FROM {table} WHERE score < 100",
            f"CREATE VIEW v{n} AS SELECT count(*) FROM versions; CREATE TRIGGER t{n} AFTER DELETE ON versions BEGIN SELECT 1; END",
            f"INSERT INTO versions(name) VALUES ('m{n}'); PRAGMA user_version = {n + 1}",
        ]
        steps += rng.choice([[], [f"DELETE FROM {table} WHERE score % 11 = 0"]])
        steps += rng.sample(choices, rng.randint(1, 3))
        steps += rng.choice(
            [
                [],
                [],
                [f"ALTER TABLE {table} RENAME name TO title"],
                [f"ALTER TABLE {table} RENAME TO renamed{n}"],
                [f"DROP TABLE {table}"],
            ]
        )
    return ";\n".join(steps)


def write(db, rng):
    """Runs one random statement of the application."""
    table = rng.choice(sorted(KEYS))
    score = rng.randrange(330)
    name = rng.choice(["n1", "N1", f"x{score}"])
    price = rng.choice([None, 1, 1.0, "1", 2.5, b"\0" * 5000, score])
    key_column = "key, " if table == "notes" else ""
    key_value = f"'k{score}', " if table == "notes" else ""

    # Each candidate is a statement and its parameters.
    replace = (
        f"REPLACE INTO {table}({key_column}name, price, score) VALUES ({key_value}?, ?, ?)",
        name,
        price,
        score,
    )
    update = (
        f"UPDATE OR REPLACE {table} SET name = ?, price = ? WHERE score = ?",
        name,
        price,
        score % rng.choice([5, 330]),
    )
    delete = (f"DELETE FROM {table} WHERE score = ?", score)
    maintenance = [
        "VACUUM",
        "ANALYZE",
        f"PRAGMA user_version = {score}",
        "SELECT maniac_checkpoint()",
    ]
    rare = [
        ("DELETE FROM users WHERE id = (SELECT max(id) FROM users)",),
        ("UPDATE OR REPLACE users SET id = ? WHERE score = ?", score + 400, score),
        ("INSERT INTO search VALUES (?)", name),
        ("INSERT INTO versions(name) VALUES (?)", name),
        (rng.choice(maintenance),),
    ]

    sql, *parameters = rng.choice(4 * [replace] + 4 * [update] + 3 * [delete] + rare)
    db.execute(sql, parameters).fetchall()


def assert_equals_offline(db, name, script, store="s"):
    """Compares the version of the cutover with the script on a plain copy of the version before."""
    version = value(db, "SELECT cutover_version FROM maniac_migrations WHERE name = ?", name)
    plain = sqlite3.connect(":memory:", isolation_level=None)
    with contextlib.closing(open_store(store, parameters=f"&at=maniac/migration/{name}")) as before:
        versions_between = rows(
            db,
            "SELECT version FROM maniac_log WHERE version > ? AND version < ?",
            call(before, "head"),
            version,
        )
        assert versions_between == []
        before.backup(plain)

    plain.executescript(script)
    with contextlib.closing(open_store(store, parameters=f"&at={version}")) as after:
        assert_same(after, plain, script)


@contextlib.contextmanager
def writer(step, name="s"):
    """Calls `step` in a thread until the block ends. It may fail once the schema has changed."""
    stop = threading.Event()
    errors = []

    def run():
        db = open_store(name)
        rng = random.Random(SEED)
        while not stop.wait(0.002):
            try:
                step(db, rng)
            except sqlite3.Error as error:
                if not rows(db, "SELECT 1 FROM maniac_migrations WHERE state = 'Completed'"):
                    errors.append(error)
                return

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    assert not errors, errors


@case
def random_scripts_equal_offline_migrations():
    """Random scripts beside random writes have the result of an offline migration."""
    for seed in range(SEED * 1000, SEED * 1000 + 10 * SCALE):
        rng = random.Random(seed)
        store = f"s{seed}"
        db = create(store)
        script = random_script(rng)

        try:
            with writer(write, store):
                assert call(db, "migration_start", "m", script) == "ReadyForCutover"
                for _ in range(2):
                    for _ in range(40):
                        write(db, rng)
                    call(db, "migration_start", "m", script)
                call(db, "migration_cutover", "m")
        except sqlite3.Error as error:
            raise AssertionError(f"seed {seed}: {script}") from error

        assert_equals_offline(db, "m", script, store)
        assert_sound(db)
        db.close()


@case
def many_changes_without_history():
    """A migration catches up with large changes and rolls back, although the log is pruned."""
    db = create()
    call(db, "retain", 0)
    script = REBUILD.replace(" UNIQUE", "")
    call(db, "migration_start", "m", script)
    for sql in (
        f"INSERT INTO users(name, price) SELECT 'n', i FROM {numbers(12000)}",
        "UPDATE users SET price = price + 1",
    ):
        db.executescript(f"{sql}; SELECT maniac_gc()")
        call(db, "migration_start", "m", script)
        call(db, "gc")

    before = dump(db)
    call(db, "migration_cutover", "m")
    assert_equals_offline(db, "m", script)

    call(db, "gc")
    call(db, "migration_rollback", "m")
    assert_same(db, before)


def kill_in(state, db, store):
    """Runs the command in short slices between writes, and kills it in a state. Returns false if it missed that."""
    process = subprocess.Popen(
        [MANIAC, "migrate", f"{store}.maniac", "m.sql"], stdout=subprocess.DEVNULL
    )

    def is_reached():
        return rows(db, "SELECT state FROM maniac_migrations") == [(state,)]

    while process.poll() is None:
        process.send_signal(signal.SIGSTOP)
        # A reader waits for a commit that is being synced, so the slice ends on a timer.
        timer = threading.Timer(0.005, process.send_signal, [signal.SIGCONT])
        timer.start()
        if is_reached():
            process.kill()
        timer.join()
        db.execute("INSERT INTO events VALUES (1, 2, 3)")
    return is_reached()


@case
def a_killed_migration_resumes_or_rolls_back():
    """The command is killed in each state. The migration then resumes, or is rolled back."""
    script = REBUILD.replace(" UNIQUE", "") + "CREATE INDEX users_name ON users(name)"
    names = itertools.count()
    pathlib.Path("m.sql").write_text(script)
    states = [
        "Created",
        "ApplyingDDL",
        "ReplayingChangesets",
        "ReadyForCutover",
        "Cutover",
        "Completed",
    ]
    for state, resumes in list(itertools.product(states, [True, False])) * SCALE:
        for _ in range(100):
            store = f"s{next(names)}"
            db = create(store)
            schema = dump(db)["schema"]
            if kill_in(state, db, store):
                break
            db.close()
        else:
            raise AssertionError(f"the command was never seen in the state {state}")

        if resumes:
            with writer(lambda db, rng: db.execute("INSERT INTO events VALUES (1, 2, 3)"), store):
                maniac("migrate", f"{store}.maniac", "m.sql")
            assert_equals_offline(db, "m", script, store)
        else:
            events = value(db, "SELECT count(*) FROM events")
            maniac("migrate", f"{store}.maniac", "--rollback", "m")
            assert dump(db)["schema"] == schema
            assert value(db, "SELECT count(*) FROM events") == events
            assert rows(db, "SELECT name FROM maniac_branches") == [("main",)]
            assert not rows(db, "SELECT * FROM maniac_tags")
        assert_sound(db)


@case
def refusals():
    """A script that cannot run online is refused with its reason, and commits nothing."""
    db = create()
    db.executescript(f"""CREATE TRIGGER audit AFTER UPDATE ON notes BEGIN INSERT INTO events VALUES (1, 1, 1); END;
        INSERT INTO users(name) SELECT i FROM {numbers(10001)}; INSERT INTO events(name) SELECT name FROM users""")
    head = value(db, "SELECT version FROM maniac_store")

    for script, reason in {
        "DELETE FROM users WHERE name IN search": "virtual",
        "UPDATE notes SET score = 1": "trigger",
        "INSERT INTO users(id) VALUES (0)": "10000 rows",
        "DELETE FROM search": "virtual",
        "CREATE TABLE x AS SELECT DISTINCT score FROM users": "value is NULL",
        "VACUUM": "can only have",
    }.items():
        fails(lambda: call(db, "migration_start", "m", script), reason)
    assert value(db, "SELECT version FROM maniac_store") == head


@case
def holds_and_failures():
    """A rejected row holds a migration until it is repaired, and a schema change fails it."""
    db = create()

    def state():
        return rows(db, "SELECT state, lag_versions FROM maniac_migrations")

    call(db, "migration_start", "m", REBUILD)
    fails(lambda: open_store(branch="maniac/migration/m").execute("DELETE FROM users"), "readonly")
    fails(lambda: call(db, "migration_start", "m", "DROP TABLE users"), "another script")

    # A row that violates the new schema holds the cutover.
    for values, constraint in ("NULL, 1, 1000", "NOT NULL"), ("'x', 1, 7", "UNIQUE"):
        db.executescript(f"UPDATE users SET price = 2; REPLACE INTO users VALUES (900, {values})")
        fails(lambda: call(db, "migration_cutover", "m"), "held", '{"id":900}', constraint)
    assert state() == [("ReplayingChangesets", 4)]
    assert "900" in value(db, "SELECT error FROM maniac_migrations")

    # Without that row, the cutover succeeds, and can be repeated.
    db.execute("DELETE FROM users WHERE id = 900")
    assert call(db, "migration_cutover", "m") == call(db, "migration_cutover", "m")
    assert_equals_offline(db, "m", REBUILD)

    call(db, "migration_drop", "m")

    # A migration that has failed can be rolled back.
    call(db, "migration_start", "m", "ALTER TABLE users ADD x")
    db.execute("CREATE TABLE other(x)")
    before = dump(db)
    fails(lambda: call(db, "migration_cutover", "m"), "schema of the source has changed")
    fails(
        lambda: call(db, "migration_start", "m", "CREATE UNIQUE INDEX u ON users(name)"),
        "has failed",
        "UNIQUE",
    )
    assert state() == [("Failed", None)]

    call(db, "migration_rollback", "m")
    assert_same(db, before)
    assert state() == []


@case
def new_foreign_keys_and_statistics():
    """An orphan of a new foreign key holds the cutover, which keeps the latest statistics."""
    db = create()
    script = (
        "ALTER TABLE events ADD user REFERENCES users; UPDATE events SET user = nullif(score, 0)"
    )
    call(db, "migration_start", "m", script)

    db.executescript("INSERT INTO events VALUES ('orphan', 1, 999); ANALYZE")
    fails(lambda: call(db, "migration_cutover", "m"), "held", "orphan", "no row of users")

    db.execute("INSERT INTO users(id) VALUES (999)")
    statistics = sorted(rows(db, "SELECT tbl, ifnull(idx, ''), stat FROM sqlite_stat1"))
    call(db, "migration_cutover", "m")
    assert_equals_offline(db, "m", script)
    assert sorted(rows(db, "SELECT tbl, ifnull(idx, ''), stat FROM sqlite_stat1")) == statistics


@case
def removed_parents():
    """A reference is compared with the affinity and the collation of its parent."""
    kinds = [
        ("INTEGER", "1", "INT", "1"),
        ("INTEGER", "1", "", "'1'"),
        ("INT", "1", "TEXT", "'01'"),
        ("TEXT", "'1'", "", "1"),
    ]
    kinds += [("TEXT COLLATE NOCASE", "'a'", "TEXT", "'A'")]
    ways = [("DELETE FROM p", "a", ""), ("UPDATE p SET a = 5", "b, a", "ALTER TABLE p ADD x")]
    for n, (kind, way) in enumerate(itertools.product(kinds, ways)):
        parent, key, child, reference = kind
        removal, columns, more = way
        db = open_store(f"s{n}")
        db.executescript(f"""CREATE TABLE p(a {parent} PRIMARY KEY, b, UNIQUE (b, a)); INSERT INTO p VALUES ({key}, 0), (8, 0);
            CREATE TABLE old(id, a, b); INSERT INTO old VALUES (7, {reference}, 0), (9, 'an older orphan', 0)""")
        script = f"""CREATE TABLE c(id PRIMARY KEY, a {child}, b, FOREIGN KEY ({columns}) REFERENCES p({columns}));
            INSERT INTO c SELECT * FROM old; CREATE INDEX c_key ON c({columns}); {more}"""
        for statement in "SELECT 1", "DELETE FROM p WHERE a = 8":
            db.executescript(statement)
            call(db, "migration_start", "m", script)

        db.execute(removal)
        fails(lambda: call(db, "migration_cutover", "m"), "held", '{"id":7} of c', "no row of p")

        db.execute("DELETE FROM old WHERE id = 7")
        call(db, "migration_cutover", "m")
        assert_equals_offline(db, "m", script, f"s{n}")


@case
def a_rollback_makes_no_orphans():
    """A rollback that would restore a row without its parent waits until the parent exists."""
    db = create()
    db.executescript(
        "CREATE TABLE c(id INTEGER PRIMARY KEY, user REFERENCES users); INSERT INTO c VALUES (1, 2)"
    )
    without_key = "CREATE TABLE n(id INTEGER PRIMARY KEY, user); INSERT INTO n SELECT * FROM c; DROP TABLE c; ALTER TABLE n RENAME TO c"
    delete = "DELETE FROM users WHERE id = 2"
    for script, statement, user in (
        ("DELETE FROM c", delete, 2),
        ("DROP TABLE c", delete, 2),
        (without_key, "UPDATE c SET user = 900", 900),
    ):
        call(db, "migration_start", "m", script)
        call(db, "migration_cutover", "m")
        db.execute(statement)
        fails(lambda: call(db, "migration_rollback", "m"), "cannot hold 1")
        assert rows(db, "SELECT table_name, key FROM maniac_conflicts") == [("c", '{"id":1}')]

        db.execute("INSERT INTO users(id) VALUES (?)", [user])
        call(db, "migration_rollback", "m")
        assert rows(db, "PRAGMA foreign_key_check") == []
    # An application that does not enforce its keys keeps its own orphans.
    call(db, "migration_start", "m", "ALTER TABLE c ADD x")
    call(db, "migration_cutover", "m")
    db.execute("DELETE FROM users WHERE id = 900")
    call(db, "migration_rollback", "m")
    # The connection knows at once that the column is gone.
    db.execute("ALTER TABLE c ADD x")


@case
def lookups_in_large_tables():
    """The changes need several runs, which share parents and produce equal rows without a key."""
    db = create()
    db.execute(f"INSERT INTO events SELECT 'e', i % 2, i % 300 FROM {numbers(12000)}")
    script = """CREATE TABLE log(name); INSERT INTO log VALUES ('n1'); INSERT INTO log SELECT name FROM users;
        UPDATE events SET name = (SELECT name FROM users WHERE id = events.score)"""
    call(db, "migration_start", "m", script)
    db.executescript(
        "UPDATE users SET name = 'n' || id % 3; DELETE FROM users WHERE id = 7; DELETE FROM events WHERE score = 8"
    )

    call(db, "migration_cutover", "m")
    assert_equals_offline(db, "m", script)


@case
def enforced_foreign_keys():
    """A script cascades and is checked as on the connection that started it."""
    db = create()

    def warnings(name):
        return value(db, "SELECT warnings FROM maniac_migrations WHERE name = ?", name)

    db.executescript("""PRAGMA foreign_keys = ON; CREATE TABLE kept(user REFERENCES users);
        CREATE TABLE child(user REFERENCES users ON DELETE CASCADE); INSERT INTO child VALUES (1), (20)""")
    script = "DELETE FROM users WHERE score < 10"
    call(db, "migration_start", "m", script)
    fails(lambda: call(open_store(), "migration_start", "m", script), "setting of foreign_keys")

    # A row that refers to a deleted user holds the cutover, whichever of the two changed last.
    db.executescript("INSERT INTO child VALUES (2), (21); INSERT INTO kept VALUES (3)")
    fails(lambda: call(db, "migration_cutover", "m"), "held", "no row of users")

    db.execute("UPDATE kept SET user = 20")
    call(db, "migration_start", "m", script)
    db.execute("UPDATE users SET score = 0 WHERE id = 20")
    fails(
        lambda: call(db, "migration_cutover", "m"), "held", "of kept is rejected", "no row of users"
    )

    # The deletion cascades even if a connection without foreign keys cuts over.
    db.execute("DELETE FROM kept")
    call(open_store(), "migration_cutover", "m")
    assert rows(db, "SELECT * FROM child") == [(21,)]
    assert warnings("m") is None

    # A rebuild cascades too, as it does offline, and the migration warns about it.
    call(db, "migration_start", "rebuild", REBUILD)
    assert "statement 3 (DROP TABLE users) cascades" in warnings("rebuild")
    assert "child" in warnings("rebuild")

    db.execute("INSERT INTO child VALUES (22)")
    call(db, "migration_cutover", "rebuild")
    assert_equals_offline(db, "rebuild", "PRAGMA foreign_keys = ON;" + REBUILD)


@case
def scripts_of_the_command():
    """`maniac migrate` reads standard input or a file, and cascades only with --foreign-keys."""
    db = create()
    db.executescript(
        "CREATE TABLE child(user REFERENCES users ON DELETE CASCADE); INSERT INTO child VALUES (1), (2)"
    )

    for script, *flags in (
        ("-- nothing",),
        ("DELETE FROM users WHERE id = 1",),
        ("DELETE FROM users WHERE id = 2", "--foreign-keys"),
    ):
        subprocess.run(
            [MANIAC, "migrate", "s.maniac", "-", *flags],
            input=script,
            text=True,
            check=True,
            stdout=subprocess.DEVNULL,
        )
    assert rows(db, "SELECT * FROM child") == [(1,)]

    # A file named migration.sql takes the name of its folder.
    os.mkdir("001_init")
    pathlib.Path("001_init/migration.sql").write_text("DROP TABLE child")
    maniac("migrate", "s.maniac", "001_init/migration.sql")
    assert value(db, "SELECT state FROM maniac_migrations WHERE name = '001_init'") == "Completed"


@case
def smoke_a_rollback_of_a_lookup():
    """A rollback drops a looked-up column only if the script would compute the same values."""
    db = create()
    call(
        db,
        "migration_start",
        "m",
        "ALTER TABLE notes ADD owner; UPDATE notes SET owner = (SELECT name FROM users WHERE id = notes.score)",
    )
    call(db, "migration_cutover", "m")

    db.executescript(
        "INSERT INTO users(id, name) VALUES (900, 'kim'); INSERT INTO notes VALUES ('new', 1, 1, 900, 'other')"
    )
    fails(lambda: call(db, "migration_rollback", "m"), "cannot hold 1")

    db.execute("UPDATE notes SET owner = 'kim' WHERE key = 'new'")
    call(db, "migration_rollback", "m")
    assert rows(db, "SELECT n.*, u.name FROM notes n, users u WHERE key = 'new' AND id = 900") == [
        ("new", "1", 1, 900, "kim")
    ]


@case
def smoke_rollbacks():
    """A rollback keeps the writes since the cutover, or lists those that it cannot keep."""
    db = create()
    other = open_store()
    schema = dump(db)["schema"]
    call(
        db,
        "migration_start",
        "m",
        "ALTER TABLE users ADD x DEFAULT 1; ALTER TABLE users RENAME name TO title; ALTER TABLE notes DROP price",
    )
    call(db, "migration_cutover", "m")
    call(db, "migration_rollback", "m")
    assert dump(other)["schema"] == schema

    # The old schema cannot hold a value that was written to the new column.
    call(
        db,
        "migration_start",
        "m",
        "ALTER TABLE users ADD x DEFAULT 1; ALTER TABLE events RENAME name TO title; ALTER TABLE notes DROP price",
    )
    call(db, "migration_cutover", "m")
    other.executescript("""INSERT INTO users(id, name) VALUES (500, 'kept'); DELETE FROM users WHERE id = 2; DELETE FROM pairs;
        UPDATE notes SET score = -1 WHERE key = 'k3'; INSERT INTO events VALUES ('kept', 1, 1); UPDATE users SET x = 2 WHERE id = 9""")
    fails(lambda: call(db, "migration_rollback", "m"), "cannot hold 1")
    assert rows(db, "SELECT table_name, key FROM maniac_conflicts") == [("users", '{"id":9}')]

    # Without that value, the rollback keeps all other writes.
    other.execute("UPDATE users SET x = 1")
    call(db, "migration_rollback", "m")
    assert dump(other)["schema"] == schema
    assert rows(other, "SELECT * FROM pairs") == []
    assert rows(other, "SELECT id, name FROM users WHERE id IN (2, 500)") == [(500, "kept")]
    assert rows(other, "SELECT price, score FROM notes WHERE key = 'k3'") == [(1.5, -1)]
    assert value(other, "SELECT count(*) FROM events WHERE name = 'kept'") == 1


@case
def smoke_a_rollback_after_vacuum():
    """A rollback is refused after VACUUM has renumbered rows that lost a column."""
    db = open_store()
    db.executescript(
        "CREATE TABLE t(name, secret); INSERT INTO t VALUES ('a', 1), ('b', 2), ('c', 3); DELETE FROM t WHERE name = 'a'"
    )
    call(db, "migration_start", "m", "ALTER TABLE t DROP secret")
    call(db, "migration_cutover", "m")
    db.execute("VACUUM")

    fails(lambda: call(db, "migration_rollback", "m"), "cannot hold 2")


@case
def history_mirrors_and_buckets():
    """A cutover works with encryption, mirrors, old versions, buckets and backups."""
    pathlib.Path("key").write_bytes(os.urandom(32))
    os.environ["MANIAC_KEYFILE"] = "key"
    db = create()
    bucket = f"file://{os.getcwd()}/bucket"
    call(db, "remote", bucket)
    run = duckdb("CALL maniac_attach('s.maniac', schema := 'm')")
    old = dump(db)
    version = call(db, "head")
    script = REBUILD.replace(" UNIQUE", "") + "UPDATE users SET name = 'secret'"

    with writer(lambda db, rng: db.execute("INSERT INTO users(name) VALUES ('x')")):
        call(db, "migration_start", "m", script)
        call(db, "checkpoint")
        call(db, "migration_cutover", "m")

    assert_equals_offline(db, "m", script)
    assert_mirrored(run, db, "users", "cents")
    assert_same(open_store(parameters=f"&at={version}"), old)

    # Copies are equal to the store, both before and after the migration is dropped.
    for copy in "one", "two":
        call(db, "wait_remote")
        call(db, "restore", bucket, f"{copy}.maniac")
        call(db, "backup", f"{copy}-backup.maniac")
        assert_same(open_store(copy), db)
        assert_same(open_store(f"{copy}-backup"), db)
        if copy == "one":
            db.executescript(
                "SELECT maniac_migration_drop('m'); SELECT maniac_checkpoint(); SELECT maniac_gc()"
            )

    assert not any(
        b"secret" in file.read_bytes() for file in pathlib.Path().rglob("*") if file.is_file()
    )


@case
def cluster():
    """A migration starts on the leader, and is cut over through a follower."""
    # The probes stay open until both ports are known, so that the ports differ.
    addresses = []
    with contextlib.ExitStack() as probes:
        for _ in range(2):
            probe = probes.enter_context(socket.create_server(("127.0.0.1", 0)))
            addresses.append(f"127.0.0.1:{probe.getsockname()[1]}")
    one, two = addresses
    slow = ["--options", '{"election_timeout": "20 seconds", "timeout": "60 seconds"}']
    script = REBUILD.replace(" UNIQUE", "")
    create("one").close()

    with Service("cluster", "create", "one.maniac", "--id", "1", "--listen", one, *slow):
        with Service(
            "cluster", "start", "two.maniac", "--id", "2", "--listen", two, "--join", one, *slow
        ):
            maniac("cluster", "add", "one.maniac", 2, two)
            leader = open_store("one")
            follower = open_store("two")
            for db in leader, follower:
                db.execute("PRAGMA maniac_read = linearizable")

            with writer(lambda db, rng: db.execute("INSERT INTO users(name) VALUES ('x')"), "one"):
                call(leader, "migration_start", "m", script)
                assert value(follower, "SELECT count(*) FROM users") >= 300
                call(follower, "migration_cutover", "m")

            assert_same(leader, follower)
            assert_equals_offline(leader, "m", script, "one")


@case
def scripts_of_django_alembic_and_rails_equal_offline_migrations():
    """Django, Alembic and Rails each create a table, and then emit a migration of it."""
    here = pathlib.Path(__file__).parent
    environment = {**os.environ, "PYTHONPATH": ROOT / ".venv/hosts/orms"}
    for name, command in {
        "django": [sys.executable, here / "emit_migration.py", "django"],
        "alembic": [sys.executable, here / "emit_migration.py", "alembic"],
        "rails": ["/usr/bin/ruby", here / "emit_migration.rb"],
    }.items():
        setup, script = subprocess.run(
            command, env=environment, stdout=subprocess.PIPE, text=True, check=True
        ).stdout.split("-- next\n")
        assert "DROP TABLE" in script, script
        assert "UPDATE" in script, script
        assert "INDEX" in script, script

        db = open_store(name)
        db.executescript(
            setup
            + f"INSERT INTO books(title, price) SELECT 't' || i, nullif(i % 9, 0) FROM {numbers(2000)}"
        )
        changes = [
            "INSERT INTO books(title, price) VALUES (random(), NULL)",
            "UPDATE books SET price = '3' WHERE id = {}",
            "DELETE FROM books WHERE id = {}",
        ]

        def change(db, rng):
            db.execute(rng.choice(changes).format(rng.randrange(2000)))

        with writer(change, name):
            call(db, "migration_start", "m", script)
            for seed in range(50):
                change(db, random.Random(seed))
            call(db, "migration_cutover", "m")

        assert_equals_offline(db, "m", script, name)


run_case(globals())
