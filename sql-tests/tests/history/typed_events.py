"""Change events with declared types, for consumers that read nothing but a table's topic."""

import base64
import collections
import contextlib
import ctypes
import json
import pathlib

from cases import case, run_case
from event_consumer import File, Kafka, MockProxy, of_lines, of_sql, tables_of
from events import SEED, SHOP, STEPS, History, assert_rebuilt, filled, head, prune, shop
from harness import ROOT, fails, maniac

UUID = "00112233-4455-6677-8899-aabbccddeeff"
#: A declaration and a value, with the JSON, the type and the logical type that consumers need.
NEEDS = [
    ("BOOLEAN", "TRUE", "true", "boolean", None),
    ("INT", "-9223372036854775808", "-9223372036854775808", "int64", None),
    ("NUMERIC", "2", "2.0", "double", None),
    ("DECIMAL(6,2)", "0.1 + 0.2", "0.30", "bytes", "org.apache.kafka.connect.data.Decimal"),
    (
        "DECIMAL(30,1)",
        "-9007199254740993",
        "-9007199254740993.0",
        "bytes",
        "org.apache.kafka.connect.data.Decimal",
    ),
    ("", "7", '"7"', "string", None),
    ("VARBINARY(8)", "x'00ff'", '"AP8="', "bytes", None),
    ("JSON", "CAST('[1, 2]' AS BLOB)", '"[1, 2]"', "string", "io.debezium.data.Json"),
    ("JSONB", "x'2b1331'", '"[1]"', "string", "io.debezium.data.Json"),
    ("UUID", f"x'{UUID.replace('-', '')}'", f'"{UUID}"', "string", "io.debezium.data.Uuid"),
    ("DATE", "'1969-12-31'", "-1", "int32", "io.debezium.time.Date"),
    ("TIME", "'00:00:01.5'", "1500000", "int64", "io.debezium.time.MicroTime"),
    (
        "DATETIME",
        "'1970-01-01T02:00:01+02:00'",
        "1000000",
        "int64",
        "io.debezium.time.MicroTimestamp",
    ),
]


def check(schema, value):
    """Checks that Connect's converter would neither refuse nor coerce a value."""
    kind = schema["type"]
    if value is None:
        assert schema["optional"], schema
        assert "default" not in schema, schema
    elif kind == "struct":
        assert [field["field"] for field in schema["fields"]] == [
            name for name in value if name != "defaultValue"
        ]
        for field in schema["fields"]:
            check(field, value[field["field"]])
    elif kind == "array":
        for item in value:
            check(schema["items"], item)
    elif "parameters" in schema:
        assert type(value) in (int, float)
    elif kind == "bytes":
        base64.b64decode(value, validate=True)
    else:
        types = {"boolean": bool, "int32": int, "int64": int, "double": float, "string": str}
        assert type(value) is types[kind], schema


def payload(message):
    """Checks a message against its own schema, and returns its payload."""
    assert list(message) == ["schema", "payload"]

    check(message["schema"], message["payload"])
    return message["payload"]


def rebuild(events, rows):
    """Applies events to rows by table and key. Each `before` must be the last `after` of its key."""
    for topic, key, value, _ in events:
        payload(key)
        if not value:
            continue
        change = payload(value)
        if "op" in change:
            assert value["schema"]["name"] == f"{topic}.Envelope"
            place = change["source"]["table"], json.dumps(key)
            assert rows.pop(place, "null") == json.dumps(change["before"]), (SEED, change)
            if change["after"]:
                rows[place] = json.dumps(change["after"])
    return rows


def publish(*options):
    """Returns the table, the operation and the new row of each data event that is added to the file."""
    earlier = len(File().read("shop"))
    maniac("publish", SHOP, File.url, "--once", *options)
    events = File().read("shop")
    rebuild(events, {})
    changes = [event.value["payload"] for event in events[earlier:] if event.value]
    return [
        (change["source"]["table"], change["op"], change["after"])
        for change in changes
        if "op" in change
    ]


@case
def smoke_declared_types():
    """A value has the JSON and the schema that its column's declared type calls for."""
    db = shop()
    for number, (declared, literal, text, kind, name) in enumerate(NEEDS):
        db.executescript(
            f"CREATE TABLE t{number}(v {declared}); INSERT INTO t{number} VALUES ({literal})"
        )

        query = f"SELECT value FROM maniac_events({head(db) - 1}) WHERE op = 'c'"
        [(bare,)] = db.execute(query)
        [(wrapped,)] = db.execute(f"{query} AND format = 'connect'")

        assert f'"v":{text}}}' in bare, bare
        assert payload(json.loads(wrapped)) == json.loads(bare), bare

        field = json.loads(wrapped)["schema"]["fields"][1]["fields"][1]
        assert (field["type"], field.get("name")) == (kind, name), field


@case
def smoke_mismatches():
    """A value of the wrong type stops the publisher, or becomes text or null on request."""
    db = shop()
    db.executescript(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, paid BOOLEAN NOT NULL, x REAL); INSERT INTO t VALUES (1, 1, 0)"
    )
    publish()

    db.execute("UPDATE t SET paid = 2, x = 9e999")
    assert "t.paid that does not fit the type BOOLEAN" in maniac("publish", SHOP, File.url, code=1)
    assert of_sql(db, format="payload", on_mismatch="text")[2].value["after"] == {
        "id": 1,
        "paid": "2",
        "x": "Inf",
    }
    assert publish("--on-mismatch", "null") == [("t", "u", {"id": 1, "paid": None, "x": None})]
    assert "another format or on_mismatch" in maniac(
        "publish", SHOP, File.url, "--on-mismatch", "text", code=4
    )

    # The publisher continues with the choice that it has made.
    db.execute("UPDATE t SET paid = 0")
    assert publish() == [("t", "u", {"id": 1, "paid": False, "x": None})]

    # Keys stay distinct even if their converted values would be equal.
    db.executescript("""CREATE TABLE k(a, b DATETIME, PRIMARY KEY (a, b));
        INSERT INTO k VALUES (1, '2024-01-01 00:00:00'), ('1', '2024-01-01 00:00:00'), (1, '2024-01-01'), (1, 'a'), (1, x'61')""")
    assert len(publish()) == 5
    assert sum("_stored_" in event.key["payload"] for event in File().read("shop")) == 4
    fails(lambda: of_sql(db, format="avro"), "format must be")


@case
def milliseconds():
    """Times may be stored in milliseconds, and an ambiguous column needs `time_unit`."""
    db = shop()
    db.executescript("""CREATE TABLE t(id INTEGER PRIMARY KEY, at DATETIME, day DATE);
        INSERT INTO t VALUES (1, 1709210096500, 1709164800000), (2, '2024-02-29 12:34:56.5', '2024-02-29'),
            (3, -315619200000, -315619200000), (4, 0, 0)""")

    def times(changes):
        return [(row["at"], row["day"]) for _, _, row in changes if row]

    expected = [(1709210096500000, 19782)] * 2 + [(-315619200000000, -3653), (0, 0)]
    assert times(publish()) == expected
    fails(lambda: of_sql(db, format="payload", time_unit="seconds"), "t.at that does not fit")

    # As seconds, this day of January 1970 would be in 2024.
    for statement in (
        "INSERT INTO t VALUES (5, 1728000000, NULL)",
        "UPDATE t SET day = 0 WHERE id = 5",
    ):
        db.execute(statement)
        for start in None, head(db) - 1:
            fails(
                lambda: of_sql(db, start, format="payload"), "t.at seems to have both", "time_unit"
            )

    # Another unit needs a new snapshot.
    assert "time_unit" in maniac("publish", SHOP, File.url, "--time-unit", "milliseconds", code=4)
    assert times(publish("--time-unit", "milliseconds", "--snapshot", "when_needed")) == [
        *expected,
        (1728000000000, 0),
    ]

    db.executescript(
        "CREATE TABLE u(id INTEGER PRIMARY KEY, opens TIME); INSERT INTO u VALUES (1, 45296000)"
    )
    assert publish() == [("u", "c", {"id": 1, "opens": 45296000000})]

    # These numbers are no times or dates in milliseconds.
    for assignment in (
        "at = 1984",
        "at = 1709210096500000",
        "at = 9223372036854775807",
        "at = 0, day = 1709210096500",
    ):
        db.execute(f"UPDATE t SET {assignment}")
        fails(lambda: of_sql(db, tables='["t"]', format="payload"), "does not fit")


@case
def replacements():
    """A new snapshot deletes the old rows one by one, and truncates only on request."""
    db = filled(2)

    def operations(*options):
        return "".join(op for _, op, _ in publish(*options))

    assert operations("--snapshot", "always") == "rr"

    # A snapshot gets past a value that does not fit, and can be resumed at any event.
    db.executescript(
        "CREATE TABLE bad(n INT); INSERT INTO bad VALUES ('x'); DELETE FROM bad; DELETE FROM t WHERE id = 1"
    )
    maniac("publish", SHOP, File.url, code=1)
    earlier = len(File().read("shop"))
    assert operations("--snapshot", "always") == "ddr"

    events = File().read("shop")
    for index in range(earlier, len(events)):
        assert of_sql(db, events[index].position, format="connect") == events[index + 1 :]

    # After pruning, the old rows are unknown.
    db.execute("DELETE FROM t")
    prune(db)
    for mode in "initial", "when_needed", "always":
        assert "--replace-by" in maniac("publish", SHOP, File.url, "--snapshot", mode, code=4)
    assert File().read("shop") == events
    assert operations("--snapshot", "when_needed", "--replace-by", "truncate") == "ttt"

    # A snapshot that has stopped halfway cannot be replaced row by row either.
    db.execute("INSERT INTO bad VALUES ('x')")
    maniac("publish", SHOP, "partial", code=1)
    db.execute("DELETE FROM bad")
    assert "a part of" in maniac("publish", SHOP, "partial", "--snapshot", "always", code=4)


@case
def smoke_other_tables_are_undisturbed():
    """Selecting, altering or deselecting a table causes no events for the other tables."""
    db = filled(1)
    db.executescript("CREATE TABLE u(id TEXT PRIMARY KEY); INSERT INTO u VALUES ('a')")
    publish("--table", "t")
    assert publish("--table", "t", "--table", "U") == [("u", "r", {"id": "a"})]
    # Leaving the selection out must not publish the tables that it has kept back.
    for options in [], ["--snapshot", "always"]:
        assert "--all-tables" in maniac("publish", SHOP, File.url, "--once", *options, code=1)
    assert publish("--all-tables") == []

    db.execute("ALTER TABLE u ADD n INT DEFAULT 5")
    assert publish() == [("u", "u", {"id": "a", "n": 5})]
    assert 'no ordinary table "typo"' in maniac(
        "publish", SHOP, File.url, "--table", "typo", code=1
    )
    assert publish("--table", "u") == [("t", "d", None)]
    assert publish("--all-tables") == [("t", "r", {"id": 1, "v": "row 1"})]


@case
def smoke_stored_position():
    """A file keeps the format that it began with, until a snapshot replaces its rows."""
    db = filled()
    path = pathlib.Path(File.url)
    lines = maniac("publish", SHOP, "-", "--once", "--format", "stored").splitlines(keepends=True)
    path.write_text("".join(lines[:3]))
    db.executescript(
        "UPDATE t SET v = x'00'; ALTER TABLE t ADD paid BOOLEAN DEFAULT 1; DELETE FROM t WHERE id = 1"
    )

    assert "another format" in maniac("publish", SHOP, path, "--format", "connect", code=4)

    for mode in "initial", "when_needed", "always":
        maniac("publish", SHOP, path, "--once", "--snapshot", mode)
        assert assert_rebuilt(File().read("shop"), db).seen["snapshot"] == 1 + (mode == "always")
    maniac("publish", SHOP, path, "--once", "--snapshot", "when_needed", "--format", "connect")
    assert payload(File().read("shop")[-2].value)["after"]["paid"] is True


@case
def random_histories_are_rebuilt_from_topics_alone():
    """The consumer stops at any event, and may come back with another selection or for a snapshot."""
    history = History(SEED)
    rows = {}
    position = None
    tables = None
    db = history.db
    dice = history.random

    def read(start, mode=None):
        return of_sql(
            db,
            start,
            tables=json.dumps(tables) if tables else "*",
            snapshot=mode,
            format="connect",
            on_mismatch="text",
        )

    for step in reversed(range(STEPS)):
        history.step()
        actual = tables_of(db)
        if dice.random() < 0.15 or not set(tables or []) <= set(actual):
            tables = dice.choice([None, dice.sample(sorted(actual), len(actual) // 2) or None])
        events = read(position, "always" if step % 7 == 0 else None)
        if step % 4:
            events = events[: dice.randint(0, len(events))]
        if events:
            position = events[-1].position
        rebuild(events, rows)

        if step % 8 == 0:
            assert rows == rebuild(read(None), {}), (
                f"seed {SEED}: version {head(db)} differs from its snapshot"
            )
            counts = collections.Counter(
                {name: actual[name][1].total() for name in tables or actual}
            )
            assert collections.Counter(table for table, _ in rows) == counts


@case
def kafka_is_retried_from_the_first_request():
    """The publisher retries a first request for offsets that fails with "not leader"."""
    list_offsets = 2
    not_leader = 6
    library = ctypes.CDLL(next(ROOT.glob(".venv/hosts/events/confluent_kafka.libs/librdkafka*")))
    library.rd_kafka_new.restype = library.rd_kafka_mock_cluster_new.restype = ctypes.c_void_p
    library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
    client = ctypes.c_void_p(library.rd_kafka_new(0, None, None, 0))
    cluster = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(client, 1))
    sink = Kafka()
    port = int(library.rd_kafka_mock_cluster_bootstraps(cluster).split(b":")[1])
    sink.servers = f"127.0.0.1:{MockProxy(port).port}"
    sink.is_mock = True
    library.rd_kafka_mock_push_request_errors_array(
        cluster, list_offsets, ctypes.c_size_t(1), (ctypes.c_int * 1)(not_leader)
    )

    with contextlib.closing(filled()):
        maniac("publish", SHOP, f"kafka://{sink.servers}", "--once")
        assert sink.read("shop") == of_lines(maniac("publish", SHOP, "-", "--once"))


run_case(globals())
