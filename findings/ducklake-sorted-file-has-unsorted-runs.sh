#!/bin/sh
# With several threads, DuckLake 1.5.5 writes the sorted rows of a large insert in runs whose order is
# arbitrary. A file of a table with SORTED BY is then not sorted from its first row to its last.
# Maniac's handling: docs/guides/mappings.md promises only sorted runs.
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
for threads in 1, 4:
    db.execute(f"""SET threads = {threads}; CREATE TABLE lake.t{threads}(n UBIGINT);
        ALTER TABLE lake.t{threads} SET SORTED BY (n);
        INSERT INTO lake.t{threads} SELECT hash(range) FROM range(3000000)""")
    inversions = db.execute(f"""FROM lake.t{threads}
        QUALIFY n < lag(n) OVER (PARTITION BY filename ORDER BY file_row_number)""").fetchall()
    print(threads, "unsorted" if inversions else "sorted")
END
diff - seen <<'END'
1 sorted
4 unsorted
END
