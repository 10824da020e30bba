#!/bin/sh
# With DuckLake 1.5.5 and a catalog in SQLite, a transaction does not keep its view of the catalog if
# DuckDB has several threads. After another connection has extended a file's list of deleted rows,
# the transaction finds no list, and the rows that were deleted before it began come back.
# Maniac's handling: duckdb-ext/sink/src/workarounds/sqlite_scans.rs.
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
for name, is_single_threaded in ("first", False), ("second", True):
    db.execute(f"""SET threads = 2; SET GLOBAL sqlite_disable_multithreaded_scans = {is_single_threaded};
        ATTACH 'ducklake:sqlite:{name}.sqlite' AS {name}
            (DATA_PATH '{name}', META_JOURNAL_MODE 'WAL', DATA_INLINING_ROW_LIMIT 0);
        CREATE TABLE {name}.t AS SELECT range AS id FROM range(10); DELETE FROM {name}.t WHERE id < 3;
        CREATE TABLE {name}.u AS SELECT range AS id FROM range(10); DELETE FROM {name}.u WHERE id < 3""")
    count = f"SELECT count(id) FROM {name}.t WHERE id >= 0"
    before = db.execute(f"BEGIN; {count}").fetchall()
    db.cursor().execute(f"DELETE FROM {name}.t WHERE id = 5")
    print(is_single_threaded, before, db.execute(count).fetchall())
    db.execute("COMMIT")
END
diff - seen <<'END'
False [(7,)] [(10,)]
True [(7,)] [(7,)]
END
