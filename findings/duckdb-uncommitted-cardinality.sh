#!/bin/sh
# The planner of DuckDB 1.5.5 does not count the rows that the current transaction has inserted, so
# it orders joins as if a new table were empty. 2.0.1 counts them.
# Maniac's handling: duckdb-ext/views/src/parse/select.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 1.5.5 2.0.1; do
    python3 -m pip install -q --no-deps --target $version duckdb==$version
    PYTHONPATH=$version python3 - >>seen <<'END'
import duckdb, json
db = duckdb.connect()
db.execute("BEGIN; CREATE TABLE t AS FROM range(50)")
plan = json.loads(db.execute("EXPLAIN (FORMAT json) FROM t").fetchone()[1])
print(duckdb.__version__, plan[0]["extra_info"]["Estimated Cardinality"])
END
done
diff - seen <<'END'
1.5.5 0
2.0.1 50
END
