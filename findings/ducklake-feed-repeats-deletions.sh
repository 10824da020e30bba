#!/bin/sh
# In DuckLake 1.5.5, if one statement deletes some rows of a file, and a later one in the same
# transaction deletes the rest, table_changes reports the first statement's rows twice.
# Maniac's handling: duckdb-ext/sink/src/ducklake/sink.rs deletes a table's rows in one statement.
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
    CREATE TABLE lake.t AS SELECT range AS id FROM range(3);
    BEGIN; DELETE FROM lake.t WHERE id = 1; DELETE FROM lake.t; COMMIT""")
print(db.execute("SELECT change_type, id FROM lake.table_changes('t', 2, 2) ORDER BY id").fetchall())
END
diff - seen <<'END'
[('delete', 0), ('delete', 1), ('delete', 1), ('delete', 2)]
END
