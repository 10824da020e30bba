#!/bin/sh
# DuckDB 1.5.5 loses the entries that its write-ahead log holds for a secondary index, if the
# database is opened and closed without a use of the table. Lookups then miss rows. 2.0.1 is right.
# Maniac's handling: duckdb-ext/sink/src/native/indexes.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 1.5.5 2.0.1; do
    python3 -m pip install -q --no-deps --target $version duckdb==$version
    PYTHONPATH=$version python3 - >>seen <<'END'
import duckdb
path = f"v{duckdb.__version__}.db"
with duckdb.connect(path) as db:
    db.execute("CREATE TABLE t AS SELECT range AS a FROM range(100); CREATE INDEX i ON t(a); CHECKPOINT")
    db.execute("PRAGMA disable_checkpoint_on_shutdown; INSERT INTO t VALUES (7)")
duckdb.connect(path).close()
with duckdb.connect(path) as db:
    count = lambda condition: len(db.execute(f"FROM t WHERE {condition}").fetchall())
    print(duckdb.__version__, "index", count("a = 7"), "scan", count("a::TEXT = '7'"))
END
done
diff - seen <<'END'
1.5.5 index 1 scan 2
2.0.1 index 2 scan 2
END
