#!/bin/sh
# DuckLake 1.5.5 stores the rows or deletions of several snapshots in one file, with a column of
# snapshot ids. ducklake-sdk 0.0.21 ignores that column, so time travel shows later changes.
# Maniac's handling: the table of other readers in docs/guides/lakes.md.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5 \
    duckdb-extension-sqlite-scanner==1.5.5 ducklake-sdk==0.0.21 \
    polars==1.43.2 polars-runtime-32==1.43.2 polars-hash==0.9.3
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob
db = duckdb.connect()
for extension in glob.glob("lib/**/*.duckdb_extension", recursive=True):
    db.load_extension(extension)
import ducklake
db.execute("""ATTACH 'ducklake:sqlite:lake.sqlite' AS lake (DATA_PATH 'files', DATA_INLINING_ROW_LIMIT 0);
    CREATE TABLE lake.deleted AS FROM range(3); CREATE TABLE lake.merged AS FROM range(1);
    DELETE FROM lake.deleted WHERE range = 0; DELETE FROM lake.deleted WHERE range = 1;
    INSERT INTO lake.merged VALUES (1); CALL ducklake_merge_adjacent_files('lake')""")
expected = {table: db.execute(f"FROM lake.{table} AT (VERSION => 3)").fetchall() for table in ("deleted", "merged")}
db.close()
for table, rows in expected.items():
    print(table, rows, ducklake.connect("sqlite:///lake.sqlite").at(3).table(table).read_polars().rows())
END
diff - seen <<'END'
deleted [(1,), (2,)] [(2,)]
merged [(0,)] [(0,), (1,)]
END
