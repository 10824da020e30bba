#!/bin/sh
# In SQLite 3.40, min() and max() ignore their FILTER clause in a window whose frame has a moving
# start. sum() applies it, and so does max() in 3.54.1. A translation cannot agree with both.
# Maniac's handling: duckdb-ext/translate/src/function.rs refuses such a call.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 3.40.1.0 3.54.1.0; do
    python3 -m pip install -q --no-deps --only-binary :all: --target $version apsw==$version
    PYTHONPATH=$version python3 - >>seen <<'END'
import apsw
print(apsw.sqlitelibversion(), apsw.Connection(":memory:").execute("""
    WITH t(x) AS (VALUES (1), (2), (3))
    SELECT max(x) FILTER (WHERE x <> 2) OVER w, sum(x) FILTER (WHERE x <> 2) OVER w
    FROM t WINDOW w AS (ORDER BY x ROWS 1 PRECEDING)""").fetchall())
END
done
diff - seen <<'END'
3.40.1 [(1, 1), (2, 1), (3, 3)]
3.54.1 [(1, 1), (1, 1), (3, 3)]
END
