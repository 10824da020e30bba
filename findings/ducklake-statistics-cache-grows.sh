#!/bin/sh
# DuckLake 1.5.5 caches a table's statistics anew after each commit that adds a file, and keeps the
# earlier entries until DuckDB needs their memory. A writer thus grows with each commit.
# Maniac's handling: "Cost" in docs/guides/lake-operations.md.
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
db.execute("ATTACH 'ducklake:lake.ducklake' AS lake (DATA_INLINING_ROW_LIMIT 0); CREATE TABLE lake.t(n INTEGER)")

def cached_bytes_after(commits):
    for _ in range(commits):
        db.execute("INSERT INTO lake.t VALUES (1)")
    return db.sql("SELECT memory_usage_bytes FROM duckdb_memory() WHERE tag = 'OBJECT_CACHE'").fetchone()[0]

first, second, third = (cached_bytes_after(50) for _ in range(3))
print("grows by the same amount for each commit:", third - second == second - first > 0)
END
diff - seen <<'END'
grows by the same amount for each commit: True
END
