#!/bin/sh
# Pathway 0.33.0: pw.io.debezium.read skips a row that has null in an optional column. It logs
# 'failed to create a field "v" with type Any from json payload: null', and continues.
# The history that Pathway rebuilds in our tests therefore has no NULL.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check --no-compile \
    pathway==0.33.0 opentelemetry-sdk==1.42.1 confluent-kafka==2.16.1
venv/bin/python - >seen <<'END'
import json, os, confluent_kafka, pathway as pw

producer = confluent_kafka.Producer({"test.mock.num.brokers": 1, "log_level": 0})
[broker] = producer.list_topics(timeout=60).brokers.values()
for k, v in (1, None), (2, 7):
    change = {"op": "c", "before": None, "after": {"k": k, "v": v}}
    producer.produce("t", json.dumps({"payload": change}), json.dumps({"payload": {"k": k}}), partition=0)
producer.flush()

class Row(pw.Schema):
    k: int = pw.column_definition(primary_key=True)
    v: int | None

def finish(time):
    if 2 in keys:
        print("keys:", sorted(keys), "- expected: [1, 2]", flush=True)
        os._exit(0)

keys = []
settings = {"bootstrap.servers": f"{broker.host}:{broker.port}", "group.id": "g", "auto.offset.reset": "earliest"}
table = pw.io.debezium.read(settings, "t", schema=Row)
pw.io.subscribe(table, lambda key, row, time, is_addition: keys.append(row["k"]), on_time_end=finish)
pw.run(monitoring_level=pw.MonitoringLevel.NONE)
END
echo 'keys: [2] - expected: [1, 2]' | diff - seen
