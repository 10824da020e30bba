#!/bin/sh
# With SET GLOBAL default_order = 'DESC', DuckLake 1.5.5 reverses the columns of a table, even if
# the session sorts in ascending order. An INSERT by position then swaps its values.
# Maniac's handling: duckdb-ext/sink/src/workarounds/default_order.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob
db = duckdb.connect()
for extension in glob.glob("lib/**/*.duckdb_extension", recursive=True):
    db.load_extension(extension)
db.execute("""ATTACH 'ducklake:lake.ducklake' AS lake (DATA_INLINING_ROW_LIMIT 0);
    SET GLOBAL default_order = 'DESC'; SET SESSION default_order = 'ASC';
    CREATE TABLE lake.t(a INT, b INT); INSERT INTO lake.t VALUES (1, 2)""")
print(db.execute("SELECT a, b FROM lake.t").fetchall())
END
diff - seen <<'END'
[(2, 1)]
END
