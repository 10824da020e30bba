#!/bin/sh
# DuckLake's specification lets a data file have an absolute path outside its table's directory.
# DuckLake 1.5.5 reads such a file. But if the table has partitions, merging that file with one in
# the table's directory fails with an internal error. A rewrite works, and so does the merge of a
# table without partitions.
# Maniac's handling: duckdb-ext/sink/src/ducklake/reinsert.rs does not call that merge, and
# docs/guides/tiers.md tells other clients not to merge a partitioned table with cold files.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob, os, shutil, tempfile
for layout in "plain", "partitioned":
    for call in "merge_adjacent_files('lake')", "rewrite_data_files('lake', delete_threshold => 0)":
        home = tempfile.mkdtemp(dir=os.getcwd())
        db = duckdb.connect()
        for extension in glob.glob("lib/**/*.duckdb_extension", recursive=True):
            db.load_extension(extension)
        db.execute(f"""ATTACH 'ducklake:{home}/lake.ducklake' AS lake (DATA_INLINING_ROW_LIMIT 0);
            CREATE TABLE lake.t(part INTEGER, n INTEGER)""")
        if layout == "partitioned":
            db.execute("ALTER TABLE lake.t SET PARTITIONED BY (part)")
        db.execute("INSERT INTO lake.t VALUES (1, 1), (1, 2)")
        [(path,)] = db.sql("SELECT data_file FROM ducklake_list_files('lake', 't')").fetchall()
        moved = shutil.move(path, tempfile.mkdtemp(dir=os.getcwd()))
        db.execute("""UPDATE __ducklake_metadata_lake.ducklake_data_file
            SET path = ?, path_is_relative = false""", [moved])
        db.execute("INSERT INTO lake.t VALUES (1, 3)")
        if "rewrite" in call:
            db.execute("DELETE FROM lake.t WHERE n = 1")
        [(rows,)] = db.sql("SELECT count(*) FROM lake.t").fetchall()
        try:
            db.execute(f"CALL ducklake_{call}")
            outcome = "works"
        except duckdb.Error as error:
            outcome = str(error).splitlines()[0]
        print(layout, rows, call.split("(")[0], outcome)
END
diff - seen <<'END'
plain 3 merge_adjacent_files works
plain 2 rewrite_data_files works
partitioned 3 merge_adjacent_files INTERNAL Error: DuckLakeCompactor: Files have different hive partition path
partitioned 2 rewrite_data_files works
END
