#!/bin/sh
# With DuckLake 1.5.5 and a SQLite catalog, the first SHOW ALL TABLES after an ATTACH sometimes
# returns no row and no error. Seen with nine tables: 0 or 9 rows with two threads, and always 9 with
# one thread.
# Maniac's handling: docs/guides/lakes.md#other-readers names the setting that avoids it.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5 \
    duckdb-extension-sqlite-scanner==1.5.5 2>install.log
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob

def run(options, sql, threads=1):
    with duckdb.connect(config={"threads": threads}) as db:
        for extension in glob.glob("lib/**/*.duckdb_extension", recursive=True):
            db.load_extension(extension)
        db.execute(f"ATTACH 'ducklake:sqlite:lake.sqlite' AS lake ({options})")
        return db.execute(sql).fetchall()

run("DATA_PATH 'files', META_JOURNAL_MODE 'WAL'", "".join(f"CREATE TABLE lake.t{n} AS FROM range(100);" for n in range(9)))
for threads in 1, 2:
    print(threads, sorted({len(run("READ_ONLY", "SHOW ALL TABLES", threads)) for _ in range(40)}))
END
diff - seen <<'END'
1 [9]
2 [0, 9]
END
