#!/bin/sh
# When DuckLake 1.5.5 merges the files of a sorted table, rows get other rowids, although they keep
# their snapshot_id. A rowid that a client has remembered then belongs to another row.
# Maniac's handling: duckdb-ext/sink/src/locator/lake.rs.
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
    CREATE TABLE lake.t(name VARCHAR); ALTER TABLE lake.t SET SORTED BY (name);
    INSERT INTO lake.t VALUES ('b'); INSERT INTO lake.t VALUES ('a')""")
rows = "SELECT name, rowid, snapshot_id FROM lake.t ORDER BY name"
print("before", db.execute(rows).fetchall())
db.execute("CALL ducklake_merge_adjacent_files('lake')")
print("after", db.execute(rows).fetchall())
END
diff - seen <<'END'
before [('a', 1, 4), ('b', 0, 3)]
after [('a', 0, 4), ('b', 1, 3)]
END
