#!/bin/sh
# With a SQLite catalog, ducklake_cleanup_old_files of DuckLake 1.5.5 compares times as text in two
# formats. It deletes the files of the whole day of `older_than`, also those from a moment ago.
# Maniac's handling: duckdb-ext/sink/src/ducklake/metadata.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5 \
    duckdb-extension-sqlite-scanner==1.5.5
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob
db = duckdb.connect()
for extension in glob.glob("lib/**/*.duckdb_extension", recursive=True):
    db.load_extension(extension)
db.execute("SET GLOBAL TimeZone = 'UTC'")
for kind in "duckdb", "sqlite":
    db.execute(f"""ATTACH 'ducklake:{kind}:{kind}.db' AS lake (DATA_PATH '{kind}', DATA_INLINING_ROW_LIMIT 0);
        CREATE TABLE lake.t AS FROM range(10); DELETE FROM lake.t WHERE range = 1; DELETE FROM lake.t WHERE range = 2""")
    print(kind, db.execute("SELECT count(*) FROM ducklake_cleanup_old_files('lake', older_than => date_trunc('day', now()))").fetchall())
    db.execute("DETACH lake")
END
diff - seen <<'END'
duckdb [(0,)]
sqlite [(1,)]
END
