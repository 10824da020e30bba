"""Change events: maniac_events and `maniac publish`."""

import contextlib
import os
import pathlib
import random
import shutil
import sqlite3
import subprocess
import time

from cases import case, run_case
from event_consumer import Consumer, File, Kafka, Nats, of_lines, of_sql, tables_of
from following import create
from harness import MANIAC, Service, connect, duckdb, fails, maniac, maniac_json, value
from polling import eventually

SHOP = "shop.maniac"
# Only this format can be compared with SQLite exactly. typed_events.py tests the others.
PUBLISH = "publish", "--format", "stored"
ROWS = "WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {}) SELECT i, 'row ' || i FROM s"
SEED = int(os.environ.get("MANIAC_SEED", 1))
STEPS = int(os.environ.get("MANIAC_STEPS", 90))


def shop(parameters="", path=SHOP):
    """Opens the store, with the collation `reverse` that some of its tables need."""
    db = connect(f"{path}?vfs=maniac{parameters}")
    db.create_collation("reverse", lambda a, b: (a < b) - (a > b))
    return db


def filled(rows=3, parameters=""):
    """Opens the store, and creates the table `t` with `rows` rows."""
    db = shop(parameters)
    db.executescript(
        f"CREATE TABLE t(id INTEGER PRIMARY KEY, v); INSERT INTO t {ROWS.format(rows)}"
    )
    return db


def head(db):
    return value(db, "SELECT maniac_head()")


def assert_rebuilt(events, db, name="shop"):
    """Checks that the events are whole transactions that rebuild `db`. Returns their consumer."""
    consumer = Consumer(name).consume(events)
    assert consumer.open is None, "the rebuilt tables differ"
    assert consumer.contents() == tables_of(db), "the rebuilt tables differ"
    return consumer


def prune(db):
    """Commits and checkpoints until the history up to now is gone."""
    db.execute("SELECT maniac_retain(1)").fetchall()
    db.execute("CREATE TABLE IF NOT EXISTS filler(id INTEGER PRIMARY KEY, v)")
    start = head(db)
    while value(db, "SELECT oldest_version FROM maniac_store") <= start:
        db.executescript("REPLACE INTO filler VALUES (1, randomblob(1200000)); DELETE FROM filler")
        db.executescript("SELECT maniac_checkpoint(); SELECT maniac_gc()")


def has_reached(sink, version, name="shop"):
    """Returns whether the last event in a sink has a position at `version`."""
    events = sink.read(name)
    return events and events[-1].position.split(":")[2:-1] == [str(version)]


@case
def envelope():
    """Events have the documented form, and are the same in SQLite, the command and DuckDB."""
    db = shop()
    db.executescript("""CREATE TABLE "a b.é"(k TEXT, n INT, data BLOB, any, twice AS (n * 2), PRIMARY KEY (n, k));
        INSERT INTO "a b.é" VALUES ('x', 1, x'00ff', 1.5); CREATE VIRTUAL TABLE words USING fts5(word)""")
    position = of_sql(db)[-1].position
    db.executescript(
        """UPDATE "a b.é" SET any = x'41'; INSERT INTO words VALUES ('a'); DELETE FROM "a b.é" """
    )

    events = of_sql(db, position)
    ops = [op for (op,) in db.execute("SELECT op FROM maniac_events(?)", [position])]
    assert ops == ["begin", "u", "end", "heartbeat", "begin", "d", "tombstone", "end"], ops

    time_ms = round(
        value(db, "SELECT (julianday(time) - 2440587.5) * 864e5 FROM maniac_log WHERE version = 4")
    )
    assert events[1][:2] == ("shop.main.a-20b-2E-C3-A9", {"n": 1, "k": "x"})
    assert events[1].value == {
        "before": {"k": "x", "n": 1, "data": "AP8=", "any": 1.5},
        "after": {"k": "x", "n": 1, "data": "AP8=", "any": {"blob": "QQ=="}},
        "source": {
            "version": value(db, "SELECT maniac_version()"),
            "connector": "maniac",
            "name": "shop",
            "ts_ms": time_ms,
            "db": "shop",
            "schema": "main",
            "branch": "main",
            "txId": 4,
            "snapshot": "false",
            "table": "a b.é",
        },
        "op": "u",
        "ts_ms": time_ms,
        "transaction": {"id": "4", "total_order": 1, "data_collection_order": 1},
    }, events[1].value

    # A snapshot marks its last row.
    assert [event.value["source"]["snapshot"] for event in of_sql(db, None, 3)[1:-1]] == [
        "true",
        "last",
    ]

    # A version, a position and the command all give the same events.
    assert of_sql(db, 3) == events
    assert events == of_lines(maniac(*PUBLISH, SHOP, "-", "--once", "--after", position))
    assert_rebuilt(of_sql(db, 0), db)

    # The topics of a branch have its name.
    db.execute("SELECT maniac_branch_create('fix/1')").fetchall()
    on_branch = of_lines(maniac(*PUBLISH, SHOP, "-", "--once", "-b", "fix/1"))
    assert on_branch[0].topic == "shop-fix_1.transaction"

    query = "SELECT version, op, hex(topic || key || coalesce(value, '') || position) FROM maniac_events"
    in_sqlite = [",".join(map(str, row)) for row in db.execute(f"{query}(?)", [events[0].position])]
    assert duckdb("")(f"{query}('{SHOP}', from_version := '{events[0].position}')") == in_sqlite


@case
def options():
    """Options select tables and name the topics, and wrong ones are refused."""
    db = filled()
    db.execute("CREATE TABLE secrets(password)")
    db.execute("INSERT INTO secrets VALUES ('hunter2')")

    # A table that is not selected stays out of the events, even after a rename.
    maniac(*PUBLISH, SHOP, "t.jsonl", "--once", "--table", "T", "--name", "x")
    db.executescript(
        "INSERT INTO secrets VALUES ('hunter3'); ALTER TABLE secrets RENAME TO other; UPDATE t SET v = 1"
    )
    assert maniac_json(*PUBLISH, SHOP, "t.jsonl", "--once", "--table", "t", "--name", "x") == {
        "events": 7,
        "version": 7,
    }

    text = pathlib.Path("t.jsonl").read_text()
    assert "hunter" not in text
    assert Consumer("x").consume(of_lines(text)).contents() == {"t": tables_of(db)["t"]}
    assert [event.topic for event in of_sql(db, None, None, None, "x", '["t"]', "no_data")] == [
        "x.transaction",
        "x",
        "x.transaction",
    ]
    assert 'no ordinary table "none"' in maniac(*PUBLISH, SHOP, "-", "--table", "none", code=1)
    assert "cannot start a topic" in maniac(*PUBLISH, SHOP, "-", "--name", "a.b", code=1)

    # The log does not show the password of a URL.
    with subprocess.Popen(
        [MANIAC, *PUBLISH, SHOP, "nats://user:secret@127.0.0.1:1"],
        stderr=subprocess.PIPE,
        text=True,
    ) as early:
        line = early.stderr.readline()
        early.kill()
    assert "retrying" in line, line
    assert "secret" not in line, line

    fails(lambda: of_sql(db, "e2:1:2"), "is not a position")
    fails(lambda: of_sql(db, of_sql(db)[3].position + "1"), "differs from the store's")
    fails(lambda: of_sql(db, 5, 2), "backwards")
    fails(lambda: of_sql(db, None, None, None, None, "t"), "JSON array")
    fails(lambda: of_sql(db, None, None, None, None, None, "never"), "when_needed")

    # A file with other content is left unchanged.
    for content in "notes", "notes\n", text + "notes":
        pathlib.Path("notes").write_text(content)
        assert "other content" in maniac(*PUBLISH, SHOP, "notes", "--once", code=1)
        assert pathlib.Path("notes").read_text() == content

    assert value(db, "SELECT maniac_wait_commit(7, '1 ms')") == 7
    assert value(db, "SELECT maniac_wait_commit(6)") == 7


@case
def large_tables():
    """The scans are suspended on all levels of both kinds of b-tree."""
    db = shop()
    db.executescript(f"""PRAGMA page_size = 512; CREATE TABLE t(id INTEGER PRIMARY KEY, v); INSERT INTO t {ROWS.format(3000)};
        CREATE TABLE w(id, v TEXT COLLATE reverse PRIMARY KEY, n) WITHOUT ROWID; INSERT INTO w SELECT *, 0 FROM t""")

    events = of_sql(db)
    db.executescript("UPDATE w SET n = 1 WHERE id % 2; ALTER TABLE t RENAME TO u")
    events += of_sql(db, events[-1].position)

    assert assert_rebuilt(events, db).seen["u"] == 1500
    for index in 2500, 5500, 7000, 10000:
        assert of_sql(db, events[index].position) == events[index + 1 :]


@case
def torn_file():
    """A publisher completes a file that is cut anywhere after its first line."""
    db = filled()
    maniac(*PUBLISH, SHOP, File.url, "--once")
    db.execute("DELETE FROM t WHERE id = 1")
    maniac(*PUBLISH, SHOP, File.url, "--once")
    path = pathlib.Path(File.url)
    whole = path.read_bytes()
    assert path.stat().st_mode & 0o077 == 0

    for length in range(whole.index(b"\n") + 1, len(whole), 211):
        path.write_bytes(whole[:length])
        maniac(*PUBLISH, SHOP, File.url, "--once")
        assert path.read_bytes() == whole

    assert "another name" in maniac(*PUBLISH, SHOP, File.url, "--once", "--name", "sho", code=4)
    assert "secret" not in maniac(*PUBLISH, SHOP, "user:secret@localhost:4222", "--once", code=2)
    with Service(*PUBLISH, SHOP, File.url):
        assert "another publisher" in maniac(*PUBLISH, SHOP, File.url, code=5)


@case
def rotated_file():
    """A publisher continues after its file is renamed, removed or emptied."""
    db = filled()
    path = pathlib.Path(File.url)
    events = []
    rotations = [lambda: path.rename("old"), path.unlink, lambda: path.write_text("")]

    for number, rotate in enumerate(rotations, 1):
        with Service(*PUBLISH, SHOP, path):
            eventually(lambda: has_reached(File(), head(db)))
            events += File().read("shop")
            rotate()
            assert "another publisher" in maniac(*PUBLISH, SHOP, path, "--once", code=5)
        db.execute("DELETE FROM t WHERE id = ?", [number])
    maniac(*PUBLISH, SHOP, path, "--once")
    seen = assert_rebuilt(events + File().read("shop"), db).seen
    assert (seen["snapshot"], seen["d"]) == (1, 3), seen

    # Without the file and its position, the publisher starts again.
    path.unlink()
    os.remove(f".{path}.position")
    maniac(*PUBLISH, SHOP, path, "--once")
    assert_rebuilt(File().read("shop"), db)


@case
def pruned_history():
    """A pruned position needs a new snapshot, unless a tag has kept its version."""
    db = filled()
    untagged = of_sql(db)
    db.executescript(
        "UPDATE t SET v = 1; CREATE TABLE gone(x); INSERT INTO gone VALUES (1); SELECT maniac_tag('kept')"
    )
    tagged = of_sql(db)
    db.executescript(
        "DELETE FROM t WHERE id = 1; ALTER TABLE t ADD w DEFAULT 5; UPDATE t SET w = 6 WHERE id = 2; DROP TABLE gone"
    )
    prune(db)

    for delivered in untagged, untagged[:3]:
        fails(lambda: of_sql(db, delivered[-1].position), "pruned", "when_needed")
        again = of_sql(db, delivered[-1].position, None, None, None, None, "when_needed")
        assert assert_rebuilt(delivered + again, db).seen["t"] == 2
    # A tag keeps the version, so one transaction with the difference replaces the pruned ones.
    events = tagged[:4] + of_sql(db, tagged[3].position)
    assert assert_rebuilt(events, db).seen["snapshot"] == 1

    db.execute("SELECT maniac_tag('too')").fetchall()
    db.execute("UPDATE t SET v = 2")
    assert_rebuilt(events[:-3] + of_sql(db, events[-4].position), db)


@case
def restored_store():
    """A position that the restored store lacks stays refused, until a new snapshot is allowed."""
    db = filled()
    db.execute("SELECT maniac_backup('backup.maniac')").fetchall()
    db.execute("UPDATE t SET v = 'lost'")
    maniac(*PUBLISH, SHOP, File.url, "--once")

    db.close()
    shutil.rmtree(SHOP)
    os.rename("backup.maniac", SHOP)
    db = shop()

    for _ in range(3):
        assert "cannot continue" in maniac(*PUBLISH, SHOP, File.url, "--once", code=4)
        db.execute("UPDATE t SET v = random()")

    maniac(*PUBLISH, SHOP, File.url, "--once", "--snapshot", "when_needed")
    assert_rebuilt(File().read("shop"), db)


@case
def unreadable_table():
    """The events stop before a table that cannot be read, and continue after its repair."""
    db = filled()
    events = of_sql(db)
    db.executescript("""UPDATE t SET v = 1; PRAGMA writable_schema = ON;
        BEGIN; DELETE FROM t WHERE id = 1; UPDATE sqlite_schema SET sql = 'CREATE TABLE t(' WHERE name = 't'; COMMIT""")
    fails(lambda: of_sql(db, events[-1].position), "stop before version 4", "table t")

    db.execute(
        "UPDATE sqlite_schema SET sql = 'CREATE TABLE t(id INTEGER PRIMARY KEY, v)' WHERE name = 't'"
    )
    events += of_sql(db, events[-1].position)
    assert_rebuilt(events, shop())
    assert of_sql(db, events[-3].position) == events[-2:]


@case
def encrypted_store():
    """An encrypted store is published only with its key."""
    pathlib.Path("key").write_text("ab" * 32)
    db = filled(parameters="&keyfile=key")

    maniac(*PUBLISH, SHOP, "-", "--once", code=1)
    assert_rebuilt(of_lines(maniac(*PUBLISH, SHOP, "-", "--once", "--keyfile", "key")), db)


@case
def followed_file():
    """A followed file is published, including the commits that no process has followed."""
    db = create()
    sink = File()
    maniac("follow", "app.db", "--once")
    for run in range(2):
        # No process follows this commit, so it arrives as a resync.
        db.execute("INSERT INTO t(v) VALUES (?)", [run])
        with Service(*PUBLISH, "app.db", sink.url):
            db.executescript(
                f"UPDATE t SET v = v + 1; ALTER TABLE t ADD c{run}; VACUUM; INSERT INTO t(v) VALUES (7)"
            )
            eventually(
                lambda: Consumer("app").consume(sink.read("app")).contents() == tables_of(db)
            )


@case
def bucket():
    """A publisher reads a store's commits from its bucket."""
    db = filled()
    sink = File()
    url = f"file://{os.getcwd()}/bucket"
    db.execute("""SELECT maniac_remote(?, '{"upload_interval": "10ms"}')""", [url]).fetchall()
    db.execute("SELECT maniac_wait_remote()").fetchall()

    with Service(*PUBLISH, url, sink.url, "--name", "shop"):
        eventually(lambda: sink.read("shop"))
        db.execute("UPDATE t SET v = 1")
        eventually(lambda: has_reached(sink, head(db)))

    assert_rebuilt(sink.read("shop"), db)


@case
def nats_outage():
    """A publisher retries while the server is down, and then catches up."""
    db = filled()
    sink = Nats("--user", "u", "--pass", "pw", credentials="u:pw@")
    with contextlib.ExitStack() as stack:
        with sink:
            assert "uthorization" in maniac(*PUBLISH, SHOP, f"nats://127.0.0.1:{sink.port}", code=1)
            publisher = stack.enter_context(Service(*PUBLISH, SHOP, sink.url))
            eventually(lambda: has_reached(sink, head(db)))

        db.execute("UPDATE t SET v = 1")
        assert "retrying" in publisher.process.stderr.readline()
        with sink:
            eventually(lambda: has_reached(sink, head(db)))
            assert_rebuilt(sink.read("shop"), db)
            stack.close()


@case
def nats_limits():
    """A purged stream, a foreign stream and an oversized event each have a specific error."""
    db = filled()
    assert "secret" not in maniac(
        *PUBLISH, SHOP, "nats://user:secret@127.0.0.1:1", "--once", code=1
    )
    with Nats() as sink:
        # After a purge, the publisher needs a position or a new snapshot.
        maniac(*PUBLISH, SHOP, sink.url, "--once")
        events = sink.read("shop")
        sink.call(lambda jetstream: jetstream.purge_stream("shop"))
        db.execute("UPDATE t SET v = 1")
        assert "has deleted the last event" in maniac(*PUBLISH, SHOP, sink.url, "--once", code=4)

        maniac(*PUBLISH, SHOP, sink.url, "--once", "--after", events[-1].position)
        assert assert_rebuilt(events + sink.read("shop"), db).seen["snapshot"] == 1

        sink.call(lambda jetstream: jetstream.purge_stream("shop"))
        maniac(*PUBLISH, SHOP, sink.url, "--once", "--snapshot", "when_needed")
        assert assert_rebuilt(sink.read("shop"), db).seen["t"] == 1

        # An event that is too large stops the publisher, which repeats no earlier event.
        db.execute("UPDATE t SET v = iif(id = 2, zeroblob(2000000), 0)")
        for _ in range(2):
            assert "max_payload" in maniac(*PUBLISH, SHOP, sink.url, "--once", code=1)
        assert Consumer("shop").consume(sink.read("shop")).seen["u"] == 1

        # The stream must have only this publisher's subjects.
        sink.call(lambda jetstream: jetstream.add_stream(name="shared", subjects=["x.>", "y"]))
        assert "exactly" in maniac(*PUBLISH, SHOP, sink.url, "--once", "--name", "x", code=1)

        # A long key fits the server's limit, but not that of a small stream.
        db.executescript(
            "CREATE TABLE keys(k TEXT PRIMARY KEY); INSERT INTO keys VALUES (hex(zeroblob(35000)))"
        )
        maniac(*PUBLISH, SHOP, sink.url, "--once", "--name", "large", "--table", "keys")
        sink.call(
            lambda jetstream: jetstream.add_stream(
                name="small", subjects=["small", "small.>"], max_msg_size=5000
            )
        )
        assert "max_msg_size" in maniac(
            *PUBLISH, SHOP, sink.url, "--name", "small", "--table", "keys", code=1
        )


@case
def nats_rivals():
    """Of three publishers to one stream, only one keeps running."""
    db = filled(1500)
    with Nats() as sink:
        command = [MANIAC, *PUBLISH, SHOP, sink.url]
        rivals = [subprocess.Popen(command, stderr=subprocess.PIPE, text=True) for _ in range(3)]
        try:
            while sum(rival.poll() is None for rival in rivals) > 1:
                db.execute("UPDATE t SET v = random() WHERE id % 500 = 0")
                time.sleep(0.05)
            assert {rival.poll() for rival in rivals} == {None, 5}, [
                rival.poll() for rival in rivals
            ]
            eventually(lambda: has_reached(sink, head(db)))
        finally:
            for rival in rivals:
                rival.kill()
        assert assert_rebuilt(sink.read("shop"), db).seen["snapshot"] == 1


@case
def kafka_resumes():
    """A publisher continues from the last event in Kafka."""
    db = filled()
    name = f"shop{os.getpid()}"
    with Kafka() as sink:

        def publish():
            return maniac_json(*PUBLISH, SHOP, sink.url, "--name", name, "--once")["events"]

        assert publish() == 6
        assert publish() == 0

        events = of_sql(db, None, None, None, name)
        db.executescript("DELETE FROM t WHERE id = 2; ALTER TABLE t ADD w")
        assert publish() == 7
        assert sink.read(name) == events + of_sql(db, events[-1].position, None, None, name)

        values = [
            message.value()
            for message in sink.messages(name)
            if message.topic() == f"{name}.main.t"
        ]
        assert len(values) == 5, "a tombstone is null, and not empty"
        assert values.count(None) == 1, "a tombstone is null, and not empty"


@case(
    torture="librdkafka's mock does not fence producers; make torture runs this with another cluster"
)
def kafka_fences_an_earlier_publisher():
    """A new publisher takes over from an earlier one, which exits."""
    db = filled()
    name = f"shop{os.getpid()}"
    with Kafka() as sink:
        with Service(*PUBLISH, SHOP, sink.url, "--name", name) as first:
            eventually(lambda: has_reached(sink, head(db), name))
            with Service(*PUBLISH, SHOP, sink.url, "--name", name):
                db.execute("UPDATE t SET v = 1")
                assert first.process.wait(120) == 5
                assert "taken over" in first.process.stderr.read()
                eventually(lambda: has_reached(sink, head(db), name))
        assert_rebuilt(sink.read(name), db, name)


class History:
    """Random transactions, schema changes, merges and maintenance."""

    SHAPES = [
        "(id INTEGER PRIMARY KEY, a, b TEXT)",
        "(id, a BLOB, b REAL)",
        "(id TEXT PRIMARY KEY COLLATE NOCASE, a, b BLOB)",
        "(a, id, b, PRIMARY KEY (b, id))",
        "(a INT, id PRIMARY KEY DESC, b, g AS (typeof(id)) STORED) WITHOUT ROWID",
        "(id TEXT COLLATE reverse PRIMARY KEY, a, b) WITHOUT ROWID",
        "(id REAL PRIMARY KEY, g AS (1), a, b)",
    ]
    VALUES = [
        "NULL",
        "0",
        "1",
        "1.0",
        "-9223372036854775808",
        "0.1",
        "9e999",
        "''",
        "'a'",
        "'A'",
        "'QQ=='",
        "x'41'",
        "x''",
        """'"\\é' || char(10, 0, 1)""",
        "printf('%.5000c', 'x')",
        "zeroblob(3000)",
    ]

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.db = shop()
        self.names = 0
        self.db.execute(f"PRAGMA page_size = {self.random.choice([512, 4096])}")
        self.db.execute(f"PRAGMA auto_vacuum = {self.random.choice([0, 0, 1])}")
        self.db.execute("PRAGMA synchronous = OFF")
        self.db.execute("CREATE VIRTUAL TABLE not_published USING fts5(v UNINDEXED)")
        for number, shape in enumerate(self.SHAPES):
            self.db.executescript(
                f"CREATE TABLE s{number}{shape}; INSERT INTO s{number}(id, a) {ROWS.format(20)}"
            )

    def name(self):
        """Returns a name that has not been used yet."""
        self.names += 1
        return f"n{self.names}"

    def statements(self, db):
        """Returns the statements of a random change to rows or to the schema."""
        choice = self.random.choice
        tables = [
            name
            for (name,) in db.execute(
                "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB '*_*' ORDER BY 1"
            )
        ]
        if len(tables) < 3:
            return [f"CREATE TABLE {self.name()}{choice(self.SHAPES)}"]
        table, other = self.random.sample(tables, 2)
        columns = [name for (name,) in db.execute("SELECT name FROM pragma_table_info(?)", [table])]
        column = choice(columns)
        listed = ", ".join(columns)
        is_text_key = "reverse" in value(db, "SELECT sql FROM sqlite_schema WHERE name = ?", table)
        invalid_text = [] if is_text_key else ["CAST(x'ff' AS TEXT)"]

        def literal():
            return choice([str(self.random.randrange(60)), choice(self.VALUES + invalid_text)])

        some = f"length(hex({column})) % 2 = {choice([0, 1])} OR {choice(columns)} % 4 = {self.random.randrange(4)}"
        if self.random.random() < 0.7:
            rows = ", ".join(
                f"({', '.join(literal() for _ in columns)})" for _ in range(choice([1, 1, 8]))
            )
            insert = f"REPLACE INTO {table}({listed}) VALUES {rows}"
            update = f"UPDATE OR IGNORE {table} SET {choice(columns)} = {literal()} WHERE {some}"
            delete = f"DELETE FROM {table} WHERE {choice(columns)} % 4 = 1"
            return [choice([insert, insert, update, update, delete])]

        new = self.name()
        three = ", ".join((columns * 3)[:3])
        return choice(
            [
                [f"CREATE TABLE {new}{choice(self.SHAPES)}"],
                [f"DROP TABLE {table}"],
                [f"ALTER TABLE {table} RENAME TO {new}"],
                [f"ALTER TABLE {table} ADD {new} {self.added_column()}"],
                [f"ALTER TABLE {table} DROP {column}"],
                [f"ALTER TABLE {table} RENAME {column} TO {new}"],
                [
                    f"ALTER TABLE {table} RENAME {a} TO {b}"
                    for a, b in [(columns[0], new), (column, columns[0]), (new, column)]
                ],
                [
                    f"ALTER TABLE {a} RENAME TO {b}"
                    for a, b in [(table, new), (other, table), (new, other)]
                ],
                [f"CREATE INDEX {new} ON {table}({column})"],
                [
                    f"CREATE TABLE {new}{choice(self.SHAPES[:5])}",
                    f"INSERT OR IGNORE INTO {new}(id, a, b) SELECT {three} FROM {table}",
                    f"DROP TABLE {table}",
                    f"ALTER TABLE {new} RENAME TO {table}",
                ],
            ]
        )

    def added_column(self):
        """Returns the type and the default of a new column."""
        kind = self.random.choice(["", "REAL", "TEXT", "BLOB"])
        default = self.random.choice(self.VALUES[:13])
        # SQLite 3.40 is no oracle here: it reads 1 in older rows, and 3.54 reads 1.0
        # (docs/reference/types.md).
        if kind in ("", "BLOB") and default == "1.0":
            default = "1.5"
        return f"{kind} DEFAULT {default}"

    def transaction(self, db):
        db.execute("BEGIN")
        for _ in range(self.random.choice([1, 1, 2, 5])):
            # SQLite refuses some of the statements, such as dropping a key column.
            with contextlib.suppress(sqlite3.IntegrityError, sqlite3.OperationalError):
                for statement in self.statements(db):
                    db.execute(statement)
        db.execute("COMMIT")

    def step(self):
        """Runs one random transaction or operation of the store."""
        kind = self.random.choices(
            ["write", "vacuum", "checkpoint", "fast-forward", "reset", "migration"],
            [30, 1, 1, 2, 1, 1],
        )[0]
        db = self.db
        name = self.name()
        if kind == "write":
            self.transaction(db)
        elif kind == "vacuum":
            db.execute("VACUUM")
        elif kind == "checkpoint":
            db.executescript("SELECT maniac_checkpoint(); SELECT maniac_gc()")
        elif kind == "reset":
            with contextlib.closing(
                shop(f"&at={max(head(db) - self.random.randrange(6), 1)}")
            ) as past:
                db.execute("SELECT maniac_reset(?)", [head(past)]).fetchall()
        elif kind == "fast-forward":
            db.execute("SELECT maniac_branch_create(?)", [name]).fetchall()
            with contextlib.closing(shop(f"&branch={name}")) as branch:
                for _ in range(3):
                    self.transaction(branch)
                # Only a difference of many pages is merged by a fast-forward.
                branch.execute(
                    "REPLACE INTO not_published(rowid, v) VALUES (1, hex(randomblob(200000)))"
                )
            try:
                assert value(db, "SELECT maniac_merge(?) ->> 'rows'", name) is None
            except sqlite3.OperationalError as error:
                assert "do not prove that a branch renamed" in str(error), error
            db.execute("SELECT maniac_branch_drop(?)", [name]).fetchall()
        else:
            db.executescript(
                f"CREATE TABLE {name}(id INTEGER PRIMARY KEY, a); INSERT INTO {name} {ROWS.format(9)}"
            )
            script = f"ALTER TABLE {name} ADD b; UPDATE {name} SET b = id * 2"
            db.execute("SELECT maniac_migration_start(?, ?)", [name, script]).fetchall()
            db.execute(f"DELETE FROM {name} WHERE id = 1")
            db.execute("SELECT maniac_migration_cutover(?)", [name]).fetchall()


def check_version(consumer):
    """Checks that a consumer has the content of the store at the version that it has reached."""
    with contextlib.closing(shop(f"&at={consumer.version}")) as past:
        assert consumer.contents() == tables_of(past), (
            f"seed {SEED}: version {consumer.version} differs"
        )


@case
def random_positions():
    """The events from any position are the rest of those from the start."""
    history = History(SEED)
    events = of_sql(history.db)
    for _ in range(STEPS):
        history.step()
    events += of_sql(history.db, events[-1].position)

    consumer = Consumer("shop", check_version).consume(events)
    assert consumer.version == head(history.db), consumer.seen
    assert consumer.seen.keys() >= set("rcud"), consumer.seen
    for index in history.random.sample(range(len(events)), 30):
        rows = history.db.execute(
            "SELECT position FROM maniac_events(?) LIMIT 200", [events[index].position]
        )
        assert [position for (position,) in rows] == [
            event.position for event in events[index + 1 :][:200]
        ]


def random_kills(sink, steps=STEPS):
    """Kills the publisher at random, and checks that the sink still has each event once."""
    history = History(SEED + 1)
    name = f"shop{os.getpid()}"
    publisher = None
    create = f"""CREATE TABLE large_table(id INTEGER PRIMARY KEY, v);
        INSERT INTO large_table {ROWS.format(30)}"""
    history.db.executescript(create)
    with sink:
        if isinstance(sink, Kafka) and sink.is_mock:
            # The mock would deliver an aborted snapshot, and its newer replacement too.
            maniac(*PUBLISH, SHOP, sink.url, "--name", name, "--once")
        try:
            for step in range(steps):
                if publisher is None:
                    publisher = Service(*PUBLISH, SHOP, sink.url, "--name", name)
                history.step()
                if history.random.random() < 0.1 or step == steps // 2:
                    # A reset may have gone back to a version without that table.
                    if not value(
                        history.db, "SELECT count(*) FROM pragma_table_info('large_table')"
                    ):
                        history.db.executescript(create)
                    history.db.execute("UPDATE large_table SET v = random()")
                    time.sleep(history.random.random() * 0.03)
                    assert publisher.process.poll() is None, publisher.process.stderr.read()

                    publisher.kill()
                    publisher = None
        finally:
            if publisher:
                publisher.kill()

        maniac(*PUBLISH, SHOP, sink.url, "--name", name, "--once")
        consumer = Consumer(name, check_version).consume(sink.read(name))

        assert consumer.version == head(history.db)
        assert consumer.open is None
        assert consumer.seen["snapshot"] == 1


@case
def random_file():
    random_kills(File())


@case
def random_kafka():
    random_kills(Kafka(), STEPS // 3)


@case
def random_histories_are_rebuilt_from_nats():
    random_kills(Nats())


if __name__ == "__main__":
    run_case(globals())
