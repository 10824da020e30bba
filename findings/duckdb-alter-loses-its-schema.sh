#!/bin/sh
# In DuckDB 1.5.5 and 1.5.6, most kinds of ALTER TABLE remove the table's dependency on its schema.
# DROP SCHEMA ... CASCADE then does not log the table's drop, and the log cannot be replayed. A table
# that owns a sequence of the schema is dropped through that. 2.0.0 is right either way.
# Maniac's handling: duckdb-ext/sink/src/workarounds/altered_tables.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 1.5.5 1.5.6 2.0.0; do
    python3 -m pip install -q --no-deps --target $version duckdb==$version
    PYTHONPATH=$version python3 - >>seen <<'PYTHON'
import duckdb

SCRIPTS = {
    "key": "ALTER TABLE s.t ADD PRIMARY KEY (id)",
    "column": "ALTER TABLE s.t ADD COLUMN more INT",
    "anchored": "ALTER TABLE s.t ADD more INT; CREATE SEQUENCE s.a; ALTER SEQUENCE s.a OWNED BY s.t",
}
outcomes = []
for name, script in SCRIPTS.items():
    path = f"{name}-{duckdb.__version__}.db"
    with duckdb.connect(path) as writer:
        writer.execute(f"""PRAGMA disable_checkpoint_on_shutdown; CREATE SCHEMA s;
            CREATE TABLE s.t(id INT); {script}; CHECKPOINT; DROP SCHEMA s CASCADE""")
    try:
        duckdb.connect(path).close()
        outcomes.append("opens")
    except duckdb.Error:
        outcomes.append("fails")
print(duckdb.__version__, *outcomes)
PYTHON
done
diff - seen <<'EXPECTED'
1.5.5 fails fails opens
1.5.6 fails fails opens
2.0.0 opens opens opens
EXPECTED
