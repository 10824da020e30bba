#!/bin/sh
# After DuckLake 1.5.5 has merged files, table_changes dates the first deletion from the new file at
# the snapshot that inserted the row. The two changes then look like an update of a live row.
# Maniac's handling: duckdb-ext/sink/src/ducklake/reinsert.rs, and docs/guides/lakes.md.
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
    CREATE TABLE lake.t(id INTEGER); INSERT INTO lake.t VALUES (1), (2); INSERT INTO lake.t VALUES (3);
    CALL ducklake_merge_adjacent_files('lake'); DELETE FROM lake.t WHERE id = 1""")
[(newest,)] = db.execute("FROM lake.current_snapshot()").fetchall()
print("deleted in snapshot", newest)
print(db.execute(f"""SELECT change_type, snapshot_id FROM lake.table_changes('t', 1, {newest})
    WHERE id = 1 ORDER BY ALL""").fetchall())
END
diff - seen <<'END'
deleted in snapshot 5
[('update_postimage', 2), ('update_preimage', 2)]
END
