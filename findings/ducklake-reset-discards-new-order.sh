#!/bin/sh
# If one transaction of DuckLake 1.5.5 resets the sort order of a table and then sets one, the table
# has none after the commit. No statement reports an error.
# Maniac's handling: duckdb-ext/sink/src/ducklake/reuse.rs.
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
db.execute("ATTACH 'ducklake:lake.ducklake' AS lake (DATA_INLINING_ROW_LIMIT 0)")
for table, reset in ("set_only", ""), ("reset_first", "ALTER TABLE lake.reset_first RESET SORTED BY;"):
    db.execute(f"""CREATE TABLE lake.{table}(n INTEGER);
        BEGIN; {reset} ALTER TABLE lake.{table} SET SORTED BY (n); COMMIT;
        INSERT INTO lake.{table} VALUES (2), (3), (1)""")
    print(table, db.execute(f"SELECT list(n ORDER BY file_row_number) FROM lake.{table}").fetchall())
END
diff - seen <<'END'
set_only [([1, 2, 3],)]
reset_first [([2, 3, 1],)]
END
