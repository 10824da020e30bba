"""A strict consumer of change events, written from docs/guides/events.md, and the sinks that it reads."""

import asyncio
import base64
import collections
import contextlib
import json
import os
import pathlib
import re
import shlex
import socket
import struct
import subprocess
import sys
import threading

from harness import ROOT
from polling import eventually

sys.path.insert(0, str(ROOT / ".venv/hosts/events"))

Event = collections.namedtuple("Event", "topic key value position")


def event(topic, key, value, position):
    """Returns an event whose key and value are parsed from JSON. A tombstone has no value."""
    return Event(topic, json.loads(key), json.loads(value) if value else None, position)


def of_lines(text):
    """Parses the events of a JSON Lines text, and ignores an incomplete last line."""
    return [Event(**json.loads(line)) for line in text.split("\n")[:-1]]


def of_sql(db, *arguments, **options):
    """Returns the events of maniac_events(). Each option becomes a condition of the query."""
    options = {"format": "stored"} | options
    placeholders = ", ".join("?" * len(arguments))
    sql = f"SELECT topic, key, value, position FROM maniac_events({placeholders})"
    sql += " WHERE " + " AND ".join(f"{name} = ?" for name in options)
    return [event(*row) for row in db.execute(sql, [*arguments, *options.values()])]


def typed(value, column):
    """Returns a JSON value as SQLite's type name and a value that compares exactly."""
    if isinstance(value, dict):
        [(kind, text)] = value.items()
        if kind == "text":
            return "text", text.encode()
        if kind == "real":
            return "real", repr(float(text))
        return kind.removesuffix("_base64"), base64.b64decode(text)
    if isinstance(value, str):
        if "BLOB" in column["typeName"].upper():
            return "blob", base64.b64decode(value)
        return "text", value.encode()
    if value is None:
        return "null", None
    if type(value) is float:
        return "real", repr(value)
    assert type(value) is int, value
    return "integer", value


def topic_of(name, table):
    """Returns a table's topic, in which only letters, digits and underscores are not escaped."""
    escaped = "".join(
        chr(byte) if bytes([byte]).isalnum() or byte == ord("_") else f"-{byte:02X}"
        for byte in table.encode()
    )
    return f"{name}.main.{escaped or '-'}"


class Table:
    """The consumer's copy of a table. Its rows are stored under the JSON text of their keys."""

    def __init__(self, definition):
        self.columns = definition["columns"]
        self.key = definition["primaryKeyColumnNames"]
        self.rows = {}

    def alter(self, definition):
        """Gives each row the new columns: a renamed one keeps its value, a new one its default."""
        assert definition["primaryKeyColumnNames"] == self.key
        for key, row in self.rows.items():
            # A rowid is part of the key without being a column, so it is carried over separately.
            altered = {name: row[name] for name in json.loads(key) if name not in self.key}
            for column in definition["columns"]:
                if column["previousName"] is None:
                    altered[column["name"]] = column["defaultValue"]
                else:
                    altered[column["name"]] = row[column["previousName"]]
            self.rows[key] = altered
        self.columns = definition["columns"]

    def apply(self, key, op, before, after):
        """Checks that the event fits the rows, so that a gap or a repetition fails at once."""
        if op == "t":
            self.rows.clear()
            return

        # Values are compared as JSON texts, because Python finds 1 and 1.0 equal.
        assert (before is None) == (op in "rc")
        assert (after is None) == (op == "d")
        assert json.dumps(before) != json.dumps(after)
        for name, value in key.items():
            assert json.dumps((after or before)[name]) == json.dumps(value)

        previous = self.rows.pop(json.dumps(key), None)
        assert json.dumps(previous) == json.dumps(before), (key, op, before)
        if after:
            self.rows[json.dumps(key)] = after

    def contents(self):
        return collections.Counter(
            tuple(typed(row[c["name"]], c) for c in self.columns) for row in self.rows.values()
        )


def tables_of(db):
    """Returns the column names and the rows of each ordinary table, as SQLite reads them."""

    def exact(kind, value):
        return kind.decode(), repr(value) if kind == b"real" else value

    tables = {}
    for _, name, kind, *_ in db.execute("PRAGMA main.table_list").fetchall():
        if kind != "table" or name.startswith("sqlite_"):
            continue
        info = db.execute(
            "SELECT name, pk FROM pragma_table_xinfo(?) WHERE NOT hidden", [name]
        ).fetchall()
        names = [column for column, _ in info]
        if not any(pk for _, pk in info):
            names.insert(0, "_rowid_")
        quoted = ['"' + column.replace('"', '""') + '"' for column in names]
        select = ", ".join(f"typeof({column}), {column}" for column in quoted)
        db.text_factory = bytes
        rows = db.execute(f'SELECT {select} FROM "{name}" NOT INDEXED').fetchall()
        db.text_factory = str
        tables[name] = (
            names,
            collections.Counter(tuple(map(exact, row[::2], row[1::2])) for row in rows),
        )
    return tables


class Consumer:
    """Rebuilds the tables. `on_version` is called after each complete transaction or snapshot."""

    def __init__(self, name, on_version=lambda consumer: None):
        self.name = name
        self.on_version = on_version
        self.tables = {}
        #: This is the last complete version.
        self.version = -1
        #: This is the version of a transaction that has begun and not ended.
        self.open = None
        #: This is the topic and the key of a delete whose tombstone must come next.
        self.deleted = None
        self.seen = collections.Counter()

    def contents(self):
        return {
            name: ([c["name"] for c in table.columns], table.contents())
            for name, table in self.tables.items()
        }

    def consume(self, events):
        for topic, key, value, position in events:
            version = int(position.split(":")[2])
            deleted = self.deleted
            self.deleted = None
            if deleted or value is None:
                assert (value, deleted) == (None, (topic, key)), (
                    "a tombstone follows each delete, and nothing else"
                )
            elif topic == f"{self.name}.heartbeat":
                assert self.open is None
                assert version > self.version
                self.finish(version)
            elif topic == f"{self.name}.transaction":
                self.boundary(version, value)
            else:
                assert value["source"]["txId"] == self.open == version
                if topic == self.name:
                    self.define(value)
                else:
                    self.change(topic, key, value)
        return self

    def finish(self, version):
        self.version = version
        self.open = None
        self.on_version(self)

    def boundary(self, version, value):
        """Begins or ends a transaction. Its end must count exactly the events that have arrived."""
        assert value["id"] == str(version)
        if value["status"] == "END":
            counts = {
                entry["data_collection"]: entry["event_count"]
                for entry in value["data_collections"]
            }
            assert self.open == version
            assert value["event_count"] == self.counts.total()
            assert counts == dict(self.counts)
            self.finish(version)
            return

        if value["snapshot"]:
            self.tables.clear()
            self.seen["snapshot"] += 1
        else:
            assert self.open is None
            assert version > self.version
        self.open = version
        self.counts = collections.Counter()

    def define(self, value):
        """Applies an event that creates, alters or drops a table."""
        [change] = value["tableChanges"]
        self.seen[change["type"]] += 1
        if change["type"] == "CREATE":
            assert change["id"] not in self.tables
            self.tables[change["id"]] = Table(change["table"])
        elif change["type"] == "ALTER":
            self.tables[change["id"]].alter(change["table"])
        else:
            dropped = self.tables.pop(change["id"])
            assert not dropped.rows, "the rows of a dropped table are deleted first"

    def change(self, topic, key, value):
        """Applies an event that changes rows, and checks its topic and its place in the order."""
        table = value["source"]["table"]
        op = value["op"]
        assert topic == topic_of(self.name, table)
        self.seen[op] += 1
        self.counts[f"main.{table}"] += 1
        order = {
            "total_order": self.counts.total(),
            "data_collection_order": self.counts[f"main.{table}"],
        }
        assert value["transaction"] == {"id": str(self.open)} | order
        self.tables[table].apply(key, op, value["before"], value["after"])
        self.deleted = (topic, key) if op == "d" else None


class File(contextlib.nullcontext):
    """A file of events, with the same interface as the brokers."""

    url = "events.jsonl"

    def __enter__(self):
        return self

    def read(self, name):
        path = pathlib.Path(self.url)
        return of_lines(path.read_bytes().decode(errors="ignore")) if path.exists() else []


class Nats:
    """A real server, which nats-py reads. MANIAC_NATS_SERVER names another program than Debian's."""

    def __init__(self, *options, credentials=""):
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.url = f"nats://{credentials}127.0.0.1:{self.port}"
        self.options = options

    def __enter__(self):
        program = os.environ.get("MANIAC_NATS_SERVER", "nats-server")
        log = pathlib.Path("nats.log")
        log.write_text("")
        command = [
            program,
            "-js",
            "-sd",
            "nats",
            "-a",
            "127.0.0.1",
            "-p",
            str(self.port),
            "-l",
            log,
            *self.options,
        ]
        self.process = subprocess.Popen(
            command, env=os.environ | {"PATH": os.environ["PATH"] + ":/usr/sbin"}
        )
        eventually(lambda: "Server is ready" in log.read_text() or self.process.poll() is not None)
        assert self.process.poll() is None, log.read_text()
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def call(self, function):
        """Returns the result of an async function of a JetStream context."""
        import nats

        async def run():
            client = await nats.connect(self.url, connect_timeout=60)
            try:
                return await function(client.jetstream(timeout=60))
            finally:
                await client.close()

        return asyncio.run(run())

    def read(self, name):
        async def read(jetstream):
            streams = [
                info for info in await jetstream.streams_info() if name in info.config.subjects
            ]
            count = streams[0].state.messages if streams else 0
            if not count:
                return []

            subscription = await jetstream.pull_subscribe("", stream=streams[0].config.name)
            messages = []
            while len(messages) < count:
                batch = await subscription.fetch(min(500, count - len(messages)), timeout=60)
                for message in batch:
                    messages.append(message)
                    await message.ack()
            return [
                event(m.subject, m.headers["Maniac-Key"], m.data, m.headers["Maniac-Position"])
                for m in messages
            ]

        return self.call(read)


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 * (crc & 1))
    return crc ^ 0xFFFFFFFF


def with_marker_checksums(response):
    """Fills in the CRC-32C of each batch with the magic byte 2, no checksum and the control flag."""
    response = bytearray(response)
    for marker in re.finditer(rb"\x02\0{5}\x30", bytes(response)):
        # The magic byte follows the batch's length and the leader's epoch, and precedes the CRC.
        at = marker.start()
        length = int.from_bytes(response[at - 8 : at - 4], "big")
        covered = response[at + 5 : at - 4 + length]
        response[at + 1 : at + 5] = struct.pack(">I", crc32c(covered))
    return response


class MockProxy:
    """Forwards connections to librdkafka's mock broker, and repairs two kinds of its responses
    (findings/librdkafka-mock-responses.sh)."""

    # These are API keys of Kafka's protocol.
    FETCH = 1
    METADATA = 3
    FIND_COORDINATOR = 10
    API_VERSIONS = 18
    # This is an error code.
    UNSUPPORTED_VERSION = 35

    def __init__(self, port):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.broker_port = port
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            client, _ = self.listener.accept()
            threading.Thread(target=self.forward, args=[client], daemon=True).start()

    def forward(self, client):
        def frame(file):
            length = file.read(4)
            return length + file.read(int.from_bytes(length, "big"))

        proxy_address = b"127.0.0.1" + struct.pack(">i", self.port)
        broker_address = b"127.0.0.1" + struct.pack(">i", self.broker_port)
        with (
            client,
            socket.create_connection(("127.0.0.1", self.broker_port)) as broker,
            contextlib.suppress(OSError),
        ):
            requests = client.makefile("rb")
            responses = broker.makefile("rb")
            while len(request := frame(requests)) >= 12:
                length, key, version, number = struct.unpack_from(">ihhi", request)
                if len(request) < 4 + length:
                    return
                if key == self.API_VERSIONS and version > 2:
                    # Answer in the broker's place, and offer only the versions 0 to 2.
                    client.sendall(
                        struct.pack(">iihihhh", 16, number, self.UNSUPPORTED_VERSION, 1, key, 0, 2)
                    )
                    continue
                if key == self.METADATA and version >= 11:
                    # The mock lacks CreateTopics, so this sets AllowAutoTopicCreation.
                    request = request[:-3] + b"\1" + request[-2:]
                broker.sendall(request)

                response = frame(responses)
                if key == self.FETCH:
                    response = with_marker_checksums(response)
                if key in (self.METADATA, self.FIND_COORDINATOR):
                    # Clients connect to the address in these responses, so it must be the proxy's.
                    response = response.replace(broker_address, proxy_address)
                client.sendall(response)


class Kafka:
    """A cluster that librdkafka's consumer reads: the servers in MANIAC_KAFKA, those that the
    command in MANIAC_KAFKA_CLUSTER prints, or else librdkafka's mock."""

    def __enter__(self):
        import confluent_kafka

        self.servers = os.environ.get("MANIAC_KAFKA")
        command = os.environ.get("MANIAC_KAFKA_CLUSTER")
        self.process = None
        self.is_mock = not self.servers and not command
        if command:
            self.process = subprocess.Popen(
                shlex.split(command), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            self.servers = self.process.stdout.readline().strip()
        elif self.is_mock:
            self.mock = confluent_kafka.Producer({"test.mock.num.brokers": 1, "log_level": 0})
            [broker] = self.mock.list_topics(timeout=60).brokers.values()
            self.servers = f"127.0.0.1:{MockProxy(broker.port).port}"
        self.url = f"kafka://{self.servers}"
        return self

    def __exit__(self, *_):
        if self.process:
            self.process.communicate()

    def messages(self, name):
        """Returns the messages in all partitions of the topics of the publisher `name`."""
        import confluent_kafka as kafka

        settings = {
            "bootstrap.servers": self.servers,
            "group.id": "test",
            "enable.auto.commit": False,
        }
        consumer = kafka.Consumer(
            settings | {"enable.partition.eof": True, "check.crcs": True, "fetch.wait.max.ms": 10}
        )
        topics = [
            topic
            for topic in consumer.list_topics(timeout=60).topics.values()
            if topic.topic.split(".")[0] == name
        ]
        unread = {(topic.topic, partition) for topic in topics for partition in topic.partitions}
        consumer.assign(
            [kafka.TopicPartition(*partition, kafka.OFFSET_BEGINNING) for partition in unread]
        )

        messages = []
        while unread:
            message = consumer.poll(60)
            if not message.error():
                messages.append(message)
                continue
            assert message.error().code() == kafka.KafkaError._PARTITION_EOF, message.error()
            unread.discard((message.topic(), message.partition()))
        consumer.close()
        return messages

    def read(self, name):
        """Returns the events of all partitions in the order of their positions."""

        def order(event):
            fields = event.position.split(":")
            return int(fields[2]), int(fields[5]) if len(fields) > 4 else sys.maxsize

        partitions = collections.defaultdict(list)
        partition_of_key = {}
        for message in self.messages(name):
            topic = message.topic()
            if topic == f"{name}.offsets":
                continue
            partition = message.partition()
            position = dict(message.headers())["Maniac-Position"].decode()
            partitions[topic, partition].append(
                event(topic, message.key(), message.value(), position)
            )
            # All events of a key must be in one partition.
            first_partition = partition_of_key.setdefault((topic, message.key()), partition)
            assert partition == first_partition

        if self.is_mock:
            # The mock delivers aborted transactions too, so the events of a killed publisher repeat.
            partitions = {
                name: list({e.position: e for e in events}.values())
                for name, events in partitions.items()
            }
        for events in partitions.values():
            assert events == sorted(events, key=order), "a partition is out of order"
        return sorted((event for events in partitions.values() for event in events), key=order)
