#!/bin/sh
# DuckDB 1.5.5 cannot open a database read-only if its write-ahead log has an ADD PRIMARY KEY,
# because the replay writes to the file. A key in CREATE TABLE replays, and 2.0.1 replays both.
# Maniac's handling: docs/guides/duckdb.md advises CHECKPOINT before a read-only open.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 1.5.5 2.0.1; do
    python3 -m pip install -q --no-deps --target $version duckdb==$version
    PYTHONPATH=$version python3 - >>seen <<'PYTHON'
import duckdb

SCRIPTS = {
    "declared": "CREATE TABLE t(id INT PRIMARY KEY); INSERT INTO t VALUES (1)",
    "added": "CREATE TABLE t(id INT); INSERT INTO t VALUES (1); ALTER TABLE t ADD PRIMARY KEY (id)",
}
for name, script in SCRIPTS.items():
    path = f"{name}-{duckdb.__version__}.db"
    with duckdb.connect(path) as writer:
        writer.execute(f"PRAGMA disable_checkpoint_on_shutdown; {script}")
    try:
        outcome = duckdb.connect(path, read_only=True).execute("FROM t").fetchall()
    except duckdb.Error as error:
        outcome = str(error).split(' "')[0]
    print(duckdb.__version__, name, outcome)
PYTHON
done
diff - seen <<'EXPECTED'
1.5.5 declared [(1,)]
1.5.5 added IO Error: Failure while replaying WAL file
2.0.1 declared [(1,)]
2.0.1 added [(1,)]
EXPECTED
