#!/bin/sh
# With write_deletion_vectors, DuckLake 1.5.5 discards a file's vector at the next deletion. The
# snapshots in between then have no vector, and show the rows that they had deleted.
# Maniac's handling: duckdb-ext/sink/src/ducklake/settings.rs turns the option off for its tables.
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
db.execute("""ATTACH 'ducklake:lake.ducklake' AS lake (DATA_INLINING_ROW_LIMIT 0, WRITE_DELETION_VECTORS);
    CREATE TABLE lake.t AS SELECT range AS id FROM range(10); DELETE FROM lake.t WHERE id = 0""")
count = "SELECT count(id) FROM lake.t AT (VERSION => 2)"
print("before", db.execute(count).fetchall())
db.execute("DELETE FROM lake.t WHERE id = 1")
print("after", db.execute(count).fetchall())
END
diff - seen <<'END'
before [(9,)]
after [(10,)]
END
