#!/bin/sh
# ducklake-dataframe 1.0.0 and polars-ducklake 0.2.1 show NULL instead of the default of an added
# column. DuckDB, in the first line, shows the default.
# Maniac's handling: the list of other readers in docs/guides/lakes.md.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5 \
    duckdb-extension-sqlite-scanner==1.5.5 polars-ducklake==0.2.1 ducklake-dataframe==1.0.0 pyarrow==27.0.0 \
    polars==1.43.2 polars-runtime-32==1.43.2 sqlalchemy==2.1.10 typing-extensions==4.16.0
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob
db = duckdb.connect()
for extension in glob.glob("lib/**/*.duckdb_extension", recursive=True):
    db.load_extension(extension)
import ducklake_polars, polars_ducklake
db.execute("""ATTACH 'ducklake:sqlite:lake.sqlite' AS lake (DATA_PATH 'files', DATA_INLINING_ROW_LIMIT 0);
    CREATE TABLE lake.t AS SELECT 1 AS id; ALTER TABLE lake.t ADD n INT DEFAULT 7""")
print(db.execute("FROM lake.t").fetchall())
db.close()
import functools, sqlite3
sqlite3.connect = functools.partial(sqlite3.connect, check_same_thread=False)
print(ducklake_polars.scan_ducklake("lake.sqlite", "t").collect().rows())
print(polars_ducklake.scan_ducklake("sqlite:///lake.sqlite", "t").collect().rows())
END
diff - seen <<'END'
[(1, 7)]
[(1, None)]
[(1, None)]
END
