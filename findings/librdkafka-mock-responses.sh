#!/bin/sh
# librdkafka 2.16.0 (in confluent-kafka 2.16.1): the mock broker sends two malformed responses.
# - It supports ApiVersions up to version 2. KIP-511 prescribes a version 0 response to refuse a
#   newer request, whose array has a 32-bit length. The mock writes the length as one byte, so a
#   client that reads the supported versions from the refusal sees 16,781,824 of them.
# - Its commit markers have the checksum 0, which librdkafka's own consumer rejects with check.crcs.
# The tests of change events put a proxy before the mock, which repairs both.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check confluent-kafka==2.16.1
venv/bin/python - >seen <<'END'
import socket, struct
import confluent_kafka

mock = confluent_kafka.Producer({"test.mock.num.brokers": 1, "log_level": 0})
[broker] = mock.list_topics(timeout=60).brokers.values()
connection = socket.create_connection((broker.host, broker.port))
# The header with the client id "x", then the software's name "a" and its version "1".
request = struct.pack(">hhih", 18, 3, 1, 1) + b"x\x00" + b"\x02a" + b"\x021" + b"\x00"
connection.sendall(struct.pack(">i", len(request)) + request)
responses = connection.makefile("rb")
body = responses.read(int.from_bytes(responses.read(4), "big"))[4:]
print(confluent_kafka.libversion()[0], body.hex())
print("error %d, %d versions" % struct.unpack_from(">hi", body))

settings = {"bootstrap.servers": f"{broker.host}:{broker.port}", "log_level": 0}
producer = confluent_kafka.Producer(settings | {"transactional.id": "t"})
producer.init_transactions()
producer.begin_transaction()
producer.produce("t", b"committed", partition=0)
producer.commit_transaction()
consumer = confluent_kafka.Consumer(settings | {"group.id": "g", "check.crcs": True})
consumer.assign([confluent_kafka.TopicPartition("t", 0, 0)])
messages = [consumer.poll(60) for _ in range(2)]
print(*(message.error().str().split(" !=")[0] for message in messages if message.error()))
END
diff - seen <<'END'
2.16.0 00230100120000000200000000
error 35, 16781824 versions
MessageSet at offset 1 (66 bytes) failed CRC32C check (original 0x0
END
