#!/bin/sh
# sqlite-vec 0.1.9 on SQLite 3.54.1: the table that holds the vectors is not marked as a shadow
# table, unlike the module's other tables. Its column `rowid` is not an alias of the rowid, yet the
# module finds its blobs by rowid. A copy with equal column values therefore cannot be read.
# Maniac's test: sql-tests/tests/languages/orms/vectors.py.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib apsw==3.54.1.0 sqlite-vec==0.1.9
PYTHONPATH=lib python3 - >seen <<'END'
import apsw, sqlite_vec
db = apsw.Connection("")
db.enable_load_extension(True)
db.load_extension(sqlite_vec.loadable_path())
db.execute("CREATE VIRTUAL TABLE v USING vec0(e float[2]); INSERT INTO v(e) VALUES ('[1, 2]')")
for row in db.execute("SELECT name, type FROM pragma_table_list WHERE name GLOB 'v_*' ORDER BY 1"):
    print(*row)
db.execute("REPLACE INTO v_vector_chunks00 SELECT * FROM v_vector_chunks00")
try:
    print(db.execute("SELECT vec_to_json(e) FROM v").fetchall())
except apsw.Error as error:
    print(type(error).__name__)
END
diff - seen <<'END'
v_chunks shadow
v_info shadow
v_rowids shadow
v_vector_chunks00 table
SQLError
END
