#!/bin/sh
# An insert into a partitioned table of DuckLake 1.5.5 ignores target_file_size, and writes one file
# for each partition.
# Maniac's handling: duckdb-ext/sink/src/ducklake/reinsert.rs.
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
db.execute("""SET threads = 1; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_INLINING_ROW_LIMIT 0);
    CALL lake.set_option('target_file_size', '1MB');
    CREATE TABLE lake.plain(part INTEGER, n UBIGINT); CREATE TABLE lake.partitioned AS FROM lake.plain;
    ALTER TABLE lake.partitioned SET PARTITIONED BY (part)""")
for table in "plain", "partitioned":
    db.execute(f"INSERT INTO lake.{table} SELECT 1, hash(range) FROM range(1000000)")
    print(table, db.execute(f"""SELECT count(*), max(data_file_size_bytes) // 1000000
        FROM ducklake_list_files('lake', '{table}')""").fetchall())
END
diff - seen <<'END'
plain [(5, 1)]
partitioned [(1, 8)]
END
