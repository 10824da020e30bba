#!/bin/sh
# In DuckDB 1.5.5, wal_autocheckpoint also applies to a database in memory, which has no WAL. Once
# that much has been written to any table, the next insert into another table starts a row group,
# which takes 512 KiB for each column. Seen with a table of two BIGINT values: 542,720 bytes at the
# default setting, and 18,432 bytes without a checkpoint.
# Maniac's handling: sql-tests/tests/views/view_state.py measures the memory of views without
# checkpoints.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --disable-pip-version-check --target lib duckdb==1.5.5 2>install.log
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb

for config in {}, {"wal_autocheckpoint": "1TB"}:
    db = duckdb.connect(config=config)
    db.execute("CREATE TABLE t(a BIGINT); INSERT INTO t VALUES (1); CREATE TABLE other(a BIGINT)")
    db.execute("INSERT INTO other FROM range(100000);" * 30)
    db.execute("DROP TABLE other; INSERT INTO t VALUES (2)")
    print(db.sql("SELECT memory_usage_bytes FROM duckdb_memory() WHERE tag = 'IN_MEMORY_TABLE'").fetchone()[0])
END
diff - seen <<'END'
542720
18432
END
