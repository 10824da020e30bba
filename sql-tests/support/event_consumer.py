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

from following import ROOT
from polling import eventually

sys.path.insert(0, str(ROOT / ".venv/hosts/events"))

Event = collections.namedtuple("Event", "topic key value position")


def event(topic, key, value, position):
    return Event(topic, json.loads(key), json.loads(value) if value else None, position)


def of_lines(text):
    return [Event(**json.loads(line)) for line in text.split("\n")[:-1]]


def of_sql(db, *arguments, **options):
    options = {"format": "stored"} | options
    sql = (
        f"SELECT topic, key, value, position FROM maniac_events({', '.join('?' * len(arguments))})"
    )
    sql += " WHERE " + " AND ".join(f"{name} = ?" for name in options)
    return [event(*row) for row in db.execute(sql, [*arguments, *options.values()])]


def typed(value, column):
    """Returns a JSON value as SQLite's type name and a value that compares exactly."""
    if isinstance(value, dict):
        [(kind, text)] = value.items()
        decode = {"text": str.encode, "real": lambda text: repr(float(text))}.get(
            kind, base64.b64decode
        )
        return kind.removesuffix("_base64"), decode(text)
    if isinstance(value, str):
        return (
            ("blob", base64.b64decode(value))
            if "BLOB" in column["typeName"].upper()
            else ("text", value.encode())
        )
    return {int: ("integer", value), float: ("real", repr(value)), type(None): ("null", None)}[
        type(value)
    ]


def topic_of(name, table):
    escaped = "".join(
        chr(byte) if bytes([byte]).isalnum() or byte == 95 else f"-{byte:02X}"
        for byte in table.encode()
    )
    return f"{name}.main.{escaped or '-'}"


class Table:
    def __init__(self, definition):
        self.columns, self.key, self.rows = (
            definition["columns"],
            definition["primaryKeyColumnNames"],
            {},
        )

    def alter(self, definition):
        assert definition["primaryKeyColumnNames"] == self.key
        for key, row in self.rows.items():
            by_rowid = {name: row[name] for name in json.loads(key) if name not in self.key}
            self.rows[key] = by_rowid | {
                column["name"]: column["defaultValue"]
                if column["previousName"] is None
                else row[column["previousName"]]
                for column in definition["columns"]
            }
        self.columns = definition["columns"]

    def apply(self, key, op, before, after):
        """Checks that the event fits the rows, so that a gap or a repetition fails at once."""
        if op == "t":
            return self.rows.clear()
        assert (before is None, after is None) == (op in "rc", op == "d") and json.dumps(
            before
        ) != json.dumps(after)
        assert all(
            json.dumps((after or before)[name]) == json.dumps(value) for name, value in key.items()
        )
        assert json.dumps(self.rows.pop(json.dumps(key), None)) == json.dumps(before), (
            key,
            op,
            before,
        )
        if after:
            self.rows[json.dumps(key)] = after

    def contents(self):
        return collections.Counter(
            tuple(typed(row[c["name"]], c) for c in self.columns) for row in self.rows.values()
        )


def tables_of(db):
    """Returns the column names and the rows of each ordinary table, as SQLite reads them."""
    tables = {}
    for _, name, kind, *_ in db.execute("PRAGMA main.table_list").fetchall():
        if kind != "table" or name.startswith("sqlite_"):
            continue
        info = db.execute(
            "SELECT name, pk FROM pragma_table_xinfo(?) WHERE NOT hidden", [name]
        ).fetchall()
        names = ([] if any(pk for _, pk in info) else ["_rowid_"]) + [column for column, _ in info]
        quoted = ['"' + column.replace('"', '""') + '"' for column in names]
        select = ", ".join(f"typeof({column}), {column}" for column in quoted)
        db.text_factory = bytes
        rows = db.execute(f'SELECT {select} FROM "{name}" NOT INDEXED').fetchall()
        db.text_factory = str
        exact = lambda kind, value: (kind.decode(), repr(value) if kind == b"real" else value)
        tables[name] = (
            names,
            collections.Counter(tuple(map(exact, row[::2], row[1::2])) for row in rows),
        )
    return tables


class Consumer:
    """Rebuilds the tables. `on_version` is called after each complete transaction or snapshot."""

    def __init__(self, name, on_version=lambda consumer: None):
        self.name, self.on_version = name, on_version
        self.tables, self.version, self.open, self.deleted = {}, -1, None, None
        self.seen = collections.Counter()

    def contents(self):
        return {
            name: ([c["name"] for c in table.columns], table.contents())
            for name, table in self.tables.items()
        }

    def consume(self, events):
        for topic, key, value, position in events:
            version = int(position.split(":")[2])
            deleted, self.deleted = self.deleted, None
            if deleted or value is None:
                assert (value, deleted) == (None, (topic, key)), (
                    "a tombstone follows each delete, and nothing else"
                )
            elif topic == f"{self.name}.heartbeat":
                assert self.open is None and version > self.version
                self.finish(version)
            elif topic == f"{self.name}.transaction":
                self.boundary(version, value)
            else:
                assert value["source"]["txId"] == self.open == version
                self.define(value) if topic == self.name else self.change(topic, key, value)
        return self

    def finish(self, version):
        self.version, self.open = version, None
        self.on_version(self)

    def boundary(self, version, value):
        assert value["id"] == str(version)
        if value["status"] == "END":
            counts = {
                entry["data_collection"]: entry["event_count"]
                for entry in value["data_collections"]
            }
            assert (self.open, value["event_count"], counts) == (
                version,
                self.counts.total(),
                dict(self.counts),
            )
            return self.finish(version)
        if value["snapshot"]:
            self.tables.clear()
            self.seen["snapshot"] += 1
        else:
            assert self.open is None and version > self.version
        self.open, self.counts = version, collections.Counter()

    def define(self, value):
        [change] = value["tableChanges"]
        self.seen[change["type"]] += 1
        if change["type"] == "CREATE":
            assert change["id"] not in self.tables
            self.tables[change["id"]] = Table(change["table"])
        elif change["type"] == "ALTER":
            self.tables[change["id"]].alter(change["table"])
        else:
            assert not self.tables.pop(change["id"]).rows, (
                "the rows of a dropped table are deleted first"
            )

    def change(self, topic, key, value):
        table, op = value["source"]["table"], value["op"]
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
        self.url, self.options = f"nats://{credentials}127.0.0.1:{self.port}", options

    def __enter__(self):
        program, log = os.environ.get("MANIAC_NATS_SERVER", "nats-server"), pathlib.Path("nats.log")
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
            if not streams or not (count := streams[0].state.messages):
                return []
            subscription, messages = (
                await jetstream.pull_subscribe("", stream=streams[0].config.name),
                [],
            )
            while len(messages) < count:
                for message in await subscription.fetch(
                    min(500, count - len(messages)), timeout=60
                ):
                    messages.append(message)
                    await message.ack()
            return [
                event(m.subject, m.headers["Maniac-Key"], m.data, m.headers["Maniac-Position"])
                for m in messages
            ]

        return self.call(read)


def with_marker_checksums(response):
    """Fills in the CRC-32C of each batch with the magic byte 2, no checksum and the control flag."""
    response = bytearray(response)
    for marker in re.finditer(rb"\x02\0{5}\x30", bytes(response)):
        at, crc = marker.start(), 0xFFFFFFFF
        for byte in response[at + 5 : at - 4 + int.from_bytes(response[at - 8 : at - 4], "big")]:
            crc ^= byte
            for _ in range(8):
                crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
        response[at + 1 : at + 5] = struct.pack(">I", crc ^ 0xFFFFFFFF)
    return response


class MockProxy:
    """Forwards connections to librdkafka's mock broker, and repairs two kinds of its responses
    (findings/librdkafka-mock-responses.sh)."""

    API_VERSIONS, FETCH, METADATA, FIND_COORDINATOR, UNSUPPORTED_VERSION = 18, 1, 3, 10, 35

    def __init__(self, port):
        self.listener, self.broker_port = socket.create_server(("127.0.0.1", 0)), port
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            threading.Thread(
                target=self.forward, args=[self.listener.accept()[0]], daemon=True
            ).start()

    def forward(self, client):
        def frame(file):
            length = file.read(4)
            return length + file.read(int.from_bytes(length, "big"))

        own, brokers = (
            b"127.0.0.1" + struct.pack(">i", port) for port in (self.port, self.broker_port)
        )
        with (
            client,
            socket.create_connection(("127.0.0.1", self.broker_port)) as broker,
            contextlib.suppress(OSError),
        ):
            requests, responses = client.makefile("rb"), broker.makefile("rb")
            while len(request := frame(requests)) >= 12:
                length, key, version, number = struct.unpack_from(">ihhi", request)
                if len(request) < 4 + length:
                    return
                if key == self.API_VERSIONS and version > 2:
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
                client.sendall(
                    response.replace(brokers, own)
                    if key in (self.METADATA, self.FIND_COORDINATOR)
                    else response
                )


class Kafka:
    """A cluster that librdkafka's consumer reads: the servers in MANIAC_KAFKA, those that the
    command in MANIAC_KAFKA_CLUSTER prints, or else librdkafka's mock."""

    def __enter__(self):
        import confluent_kafka

        self.servers, command, self.process = (
            os.environ.get("MANIAC_KAFKA"),
            os.environ.get("MANIAC_KAFKA_CLUSTER"),
            None,
        )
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

        partitions, homes = collections.defaultdict(list), {}
        for message in self.messages(name):
            if message.topic() != f"{name}.offsets":
                position = dict(message.headers())["Maniac-Position"].decode()
                partitions[message.topic(), message.partition()].append(
                    event(message.topic(), message.key(), message.value(), position)
                )
                assert (
                    homes.setdefault((message.topic(), message.key()), message.partition())
                    == message.partition()
                )
        if self.is_mock:
            # The mock delivers aborted transactions too, so the events of a killed publisher repeat.
            partitions = {
                name: list({e.position: e for e in events}.values())
                for name, events in partitions.items()
            }
        for events in partitions.values():
            assert events == sorted(events, key=order), "a partition is out of order"
        return sorted((event for events in partitions.values() for event in events), key=order)
