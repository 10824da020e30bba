#!/bin/sh
# polars-ducklake 0.2.1 fails on a table that has a rewritten file beside an ordinary one, because
# only the former has a column of row ids.
# Maniac's handling: the list of other readers in docs/guides/lakes.md.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5 \
    duckdb-extension-sqlite-scanner==1.5.5 polars-ducklake==0.2.1 \
    polars==1.43.2 polars-runtime-32==1.43.2 sqlalchemy==2.1.10 typing-extensions==4.16.0
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob
db = duckdb.connect()
for extension in glob.glob("lib/**/*.duckdb_extension", recursive=True):
    db.load_extension(extension)
import polars, polars_ducklake
db.execute("""ATTACH 'ducklake:sqlite:lake.sqlite' AS lake (DATA_PATH 'files', DATA_INLINING_ROW_LIMIT 0);
    CREATE TABLE lake.t AS SELECT 9::BIGINT AS id; INSERT INTO lake.t FROM range(4); DELETE FROM lake.t WHERE id < 2;
    CALL ducklake_rewrite_data_files('lake', 't', delete_threshold => 0.1); DETACH lake""")
try:
    print(polars_ducklake.scan_ducklake("sqlite:///lake.sqlite", "t").collect().rows())
except polars.exceptions.PolarsError as error:
    print(type(error).__name__, "_ducklake_internal_row_id" in str(error))
END
diff - seen <<'END'
ComputeError True
END
