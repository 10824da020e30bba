#!/bin/sh
# After ALTER TABLE adds a column without a type and with DEFAULT 1.0, SQLite 3.40 reads the integer
# 1 in the older rows, and 3.54.1 reads the real 1.0 from the same file. A division shows it.
# Maniac's handling: it reads such rows as 3.54 does (docs/reference/types.md).
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 3.40.1.0 3.54.1.0; do
    python3 -m pip install -q --no-deps --only-binary :all: --target $version apsw==$version
    PYTHONPATH=$version python3 - >>seen <<'END'
import apsw
db = apsw.Connection("file.db")
if not db.execute("SELECT 1 FROM sqlite_schema").fetchall():
    db.execute("""CREATE TABLE t(age); INSERT INTO t VALUES ('old');
        ALTER TABLE t ADD x DEFAULT 1.0; INSERT INTO t(age) VALUES ('new')""")
print(apsw.sqlitelibversion(), db.execute("SELECT age, typeof(x), x / 2 FROM t").fetchall())
END
done
diff - seen <<'END'
3.40.1 [('old', 'integer', 0), ('new', 'real', 0.5)]
3.54.1 [('old', 'real', 0.5), ('new', 'real', 0.5)]
END
