#!/bin/sh
# If the DATA_PATH of DuckLake 1.5.5 is a file:// URL, a merged file of a partition is recorded under
# another form of the path than a new file. The third merge of that partition fails.
# Maniac's handling: duckdb-ext/sink/src/ducklake/reinsert.rs does not call that merge.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob, os
db = duckdb.connect()
for extension in glob.glob("lib/**/*.duckdb_extension", recursive=True):
    db.load_extension(extension)
db.execute(f"""ATTACH 'ducklake:lake.ducklake' AS lake
        (DATA_INLINING_ROW_LIMIT 0, DATA_PATH 'file://{os.getcwd()}/files/');
    CREATE TABLE lake.t(part INTEGER); ALTER TABLE lake.t SET PARTITIONED BY (part)""")
for _ in range(3):
    db.execute("INSERT INTO lake.t VALUES (1); INSERT INTO lake.t VALUES (1)")
    try:
        db.execute("CALL ducklake_merge_adjacent_files('lake')")
        print("merged")
    except duckdb.Error as error:
        print(type(error).__name__, "different hive partition path" in str(error))
END
diff - seen <<'END'
merged
merged
InternalException True
END
