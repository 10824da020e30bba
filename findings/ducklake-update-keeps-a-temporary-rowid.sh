#!/bin/sh
# In DuckLake 1.5.5, a row that one transaction inserts and then updates keeps its temporary rowid,
# from 10^18 on, after the commit. Rows of different transactions thus get the same rowid.
# Maniac's handling: "Histories" in docs/design/lake-rows.md.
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
    CREATE TABLE lake.t(id INTEGER, n INTEGER)""")
for id in 1, 2:
    db.execute(f"BEGIN; INSERT INTO lake.t VALUES ({id}, 0); UPDATE lake.t SET n = 1 WHERE id = {id}; COMMIT")
print(db.execute("SELECT id, rowid FROM lake.t ORDER BY id").fetchall())
END
diff - seen <<'END'
[(1, 1000000000000000000), (2, 1000000000000000000)]
END
