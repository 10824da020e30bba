#!/bin/sh
# In DuckDB 1.5.5, the first segment of a column in memory holds 2,048 rows, and the second takes a
# whole block of 256 KiB. Seen with one BIGINT column: 18,432 bytes for 2,048 rows, and 280,576 bytes
# for 2,049 rows as well as for 16,000. The memory of a small table thus says little about its rows.
# Maniac's handling: sql-tests/tests/views/view_state.py checks the stored rows of views beside
# their bytes.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --disable-pip-version-check --target lib duckdb==1.5.5 2>install.log
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb

for rows in 2048, 2049, 16000:
    db = duckdb.connect()
    db.execute(f"CREATE TABLE t(a BIGINT); INSERT INTO t FROM range({rows})")
    print(rows, db.sql("SELECT memory_usage_bytes FROM duckdb_memory() WHERE tag = 'IN_MEMORY_TABLE'").fetchone()[0])
END
diff - seen <<'END'
2048 18432
2049 280576
16000 280576
END
