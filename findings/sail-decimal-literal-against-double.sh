#!/bin/sh
# 1234567.5 is exact as a DOUBLE. Sail 0.7.2 nevertheless finds a DOUBLE of that value unequal to
# the decimal literal, so a filter silently loses the row.
# sql-tests/tests/lake/iceberg_rules.py therefore searches DOUBLE columns by ranges.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --target packages pysail==0.7.2 pyspark-client==4.2.0
PYTHONPATH=packages RUST_LOG=error python3 -W ignore - >seen <<'END'
from pysail.spark import SparkConnectServer
from pyspark.sql import SparkSession
server = SparkConnectServer("127.0.0.1", 0)
server.start()
session = SparkSession.builder.remote(f"sc://127.0.0.1:{server.listening_address[1]}").getOrCreate()
for literal in "1234567.5D", "1234567.5":
    print(literal, len(session.sql(f"SELECT * FROM VALUES (1234567.5D) AS t(r) WHERE r = {literal}").collect()))
END
diff - seen <<'END'
1234567.5D 1
1234567.5 0
END
