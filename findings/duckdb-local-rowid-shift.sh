#!/bin/sh
# A checkpoint that merges sparse row groups renumbers their rows. DuckDB 1.5.5 also shifts all later
# rows, whereas 2.0.1 leaves a gap and keeps the later rowids. In 2.0.1, an unchanged rowid of the last
# row therefore does not show that earlier rowids are unchanged.
# Maniac's handling: duckdb-ext/sink/src/locator/mod.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 1.5.5 2.0.1; do
    python3 -m pip install -q --no-deps --target $version duckdb==$version
    PYTHONPATH=$version python3 - >>seen <<'END'
import duckdb
db = duckdb.connect(f"{duckdb.__version__}.db")
db.execute("CREATE TABLE t AS SELECT range AS n FROM range(1000000); CHECKPOINT")
db.execute("DELETE FROM t WHERE n < 400000 AND n % 10 < 9; CHECKPOINT")
moved = lambda n: "moved" if db.execute(f"SELECT rowid <> n FROM t WHERE n = {n}").fetchone()[0] else "kept"
print(duckdb.__version__, "middle", moved(200009), "last", moved(999999))
END
done
diff - seen <<'END'
1.5.5 middle moved last moved
2.0.1 middle moved last kept
END
