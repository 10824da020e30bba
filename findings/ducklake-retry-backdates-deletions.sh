#!/bin/sh
# If DuckLake 1.5.5 retries a commit that extends a file's list of deleted rows, the list keeps the
# snapshot id of the first attempt. The snapshot that took this id then loses rows.
# Maniac's handling: duckdb-ext/sink/src/ducklake/connection.rs, and docs/guides/lakes.md.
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
    CREATE TABLE lake.t AS SELECT range AS id, 0 AS n FROM range(10); DELETE FROM lake.t WHERE id = 0;
    BEGIN; UPDATE lake.t SET n = 1 WHERE id = 1""")
other = db.cursor()
[(snapshot,)] = other.execute("CREATE TABLE lake.unrelated(a INT); FROM lake.current_snapshot()").fetchall()
count = f"SELECT count(*) FROM lake.t AT (VERSION => {snapshot})"
print("before", other.execute(count).fetchall())
db.execute("COMMIT")
print("after", other.execute(count).fetchall())
END
diff - seen <<'END'
before [(9,)]
after [(8,)]
END
