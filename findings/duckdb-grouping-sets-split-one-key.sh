#!/bin/sh
# In DuckDB 1.5.5 and 2.0.1, grouping sets treat `k` and `t.k` as two keys, and the select list reads
# only the later one. The set (t.k) then shows NULL for k, while the set (k) shows its value.
# Maniac's handling: duckdb-ext/views/src/decompose/binder/mod.rs refuses such a view.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 1.5.5 2.0.1; do
    python3 -m pip install -q --no-deps --target $version duckdb==$version 2>>install.log
    PYTHONPATH=$version python3 - >>seen <<'END'
import duckdb
db = duckdb.connect()
db.execute("CREATE TABLE t AS SELECT 1 AS k, 2 AS x")
for key in "k", "t.k":
    query = f"SELECT k, x FROM t GROUP BY GROUPING SETS (({key}), (k, x)) ORDER BY x"
    print(duckdb.__version__, key, db.execute(query).fetchall())
END
done
diff - seen <<'END'
1.5.5 k [(1, 2), (1, None)]
1.5.5 t.k [(1, 2), (None, None)]
2.0.1 k [(1, 2), (1, None)]
2.0.1 t.k [(1, 2), (None, None)]
END
