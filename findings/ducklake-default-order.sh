#!/bin/sh
# With SET GLOBAL default_order = 'DESC', a transaction in DuckLake 1.5.5 still reads inlined rows
# that it has deleted, even if its own session sorts in ascending order.
# Maniac's handling: duckdb-ext/sink/src/ducklake/ducklake_1_5/default_order.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target lib duckdb==1.5.5 duckdb-extension-ducklake==1.5.5
PYTHONPATH=lib python3 - >seen <<'END'
import duckdb, glob
for order in "ASC", "DESC":
    db = duckdb.connect()
    db.load_extension(glob.glob("lib/**/ducklake.duckdb_extension", recursive=True)[0])
    db.execute(f"""ATTACH 'ducklake:{order}.ducklake' AS lake; CREATE TABLE lake.t(id INT);
        INSERT INTO lake.t FROM range(5); SET GLOBAL default_order = '{order}'; SET SESSION default_order = 'ASC';
        BEGIN; DELETE FROM lake.t WHERE id IN (1, 2)""")
    print(order, sorted(id for id, in db.execute("FROM lake.t").fetchall()))
END
diff - seen <<'END'
ASC [0, 3, 4]
DESC [0, 2, 3, 4]
END
