#!/bin/sh
# If table_changes of DuckLake 1.5.5 starts at a time whose next snapshots have expired, it omits
# their changes without an error. The same request by the number of a snapshot fails.
# Maniac's handling: the recipe for consumers in docs/guides/lakes.md does not use that function.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob
db = duckdb.connect()
for extension in glob.glob("lib/**/*.duckdb_extension", recursive=True):
    db.load_extension(extension)
db.execute("""ATTACH 'ducklake:lake.ducklake' AS lake (DATA_INLINING_ROW_LIMIT 0);
    CREATE TABLE lake.t(id INTEGER); SET VARIABLE start = now();
    INSERT INTO lake.t VALUES (1); INSERT INTO lake.t VALUES (2); INSERT INTO lake.t VALUES (3)""")
feed = "SELECT list(id ORDER BY id) FROM lake.table_changes('t', {})"
by_time = feed.format("getvariable('start'), now()")
print("before", db.execute(by_time).fetchall())
db.execute("CALL ducklake_expire_snapshots('lake', versions => [2, 3])")
print("after", db.execute(by_time).fetchall())
try:
    db.execute(feed.format("2, 4")).fetchall()
except duckdb.Error as error:
    print("by number:", str(error).splitlines()[0])
END
diff - seen <<'END'
before [([1, 2, 3],)]
after [([3],)]
by number: Invalid Input Error: No snapshot found at version 2
END
