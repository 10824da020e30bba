#!/bin/sh
# In DuckDB 1.5.5, small queries make a process grow by tens of megabytes that duckdb_memory() does
# not report. Freed buffers stay in the eviction queues until a queue has 32,768 entries, so the
# growth ends by itself. Seen with the query below: 16 MB at first, and 60 MB from 22,000 queries on.
# Maniac's handling: "Soak" in docs/design/testing.md.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --disable-pip-version-check --target lib duckdb==1.5.5 2>install.log
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb

db = duckdb.connect()
db.execute("SET threads = 1; CREATE TABLE t AS SELECT i % 7 AS g, 'some longer text ' || i AS s FROM range(50) r(i)")

def megabytes_after(queries):
    for _ in range(queries):
        db.execute("WITH m AS MATERIALIZED (SELECT g, max(s) FROM t GROUP BY g) FROM t JOIN m USING (g) ORDER BY s").fetchall()
    return next(int(line.split()[1]) / 1000 for line in open("/proc/self/status") if line.startswith("RssAnon"))

first, filled, last = map(megabytes_after, (100, 24_000, 6_000))
print("grows by more than 25 MB:", filled - first > 25)
print("then levels off:", last - filled < 3)
print("reports less than 1 MB:", db.sql("SELECT sum(memory_usage_bytes) < 1e6 FROM duckdb_memory()").fetchone()[0])
END
diff - seen <<'END'
grows by more than 25 MB: True
then levels off: True
reports less than 1 MB: True
END
