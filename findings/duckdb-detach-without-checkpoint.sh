#!/bin/sh
# PRAGMA disable_checkpoint_on_shutdown also suppresses the checkpoint of DETACH, in DuckDB 1.5.5
# and 2.0.1. A copy of the detached file then lacks the commits that stay in its .wal file.
# Maniac's handling: duckdb-ext/src/shutdown.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 1.5.5 2.0.1; do
    python3 -m pip install -q --no-deps --target $version duckdb==$version
    PYTHONPATH=$version python3 - >>seen <<'END'
import duckdb, os, tempfile
for pragma in "", "PRAGMA disable_checkpoint_on_shutdown;":
    folder = tempfile.mkdtemp(dir=".")
    db = duckdb.connect()
    db.execute(f"{pragma} ATTACH '{folder}/x.db'; CREATE TABLE x.t(i INT); DETACH x")
    print(duckdb.__version__, "pragma" if pragma else "default", *sorted(os.listdir(folder)))
END
done
diff - seen <<'END'
1.5.5 default x.db
1.5.5 pragma x.db x.db.wal
2.0.1 default x.db
2.0.1 pragma x.db x.db.wal
END
