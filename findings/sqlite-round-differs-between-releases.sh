#!/bin/sh
# SQLite 3.42.0 and 3.45.3 round the same product differently. An index on that expression which one
# release has written is therefore corrupt to the other, although round() counts as deterministic.
# Maniac's handling: sqlite-ext/merge/src/undo/computed/mod.rs refuses to write such an entry.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m pip install -q --no-deps --target old apsw==3.42.0.1
python3 -m pip install -q --no-deps --target new apsw==3.45.3.0
cat >check.py <<'END'
import apsw
db = apsw.Connection("app.db")
db.execute("""CREATE TABLE IF NOT EXISTS items(net REAL);
    CREATE INDEX IF NOT EXISTS by_gross ON items(round(net * 1.19, 2));
    INSERT INTO items SELECT 484.5 WHERE NOT EXISTS (SELECT 1 FROM items)""")
[(gross,)] = db.execute("SELECT round(484.5 * 1.19, 2)")
print(apsw.sqlitelibversion(), gross, *db.execute("PRAGMA integrity_check").fetchone())
END
{ PYTHONPATH=old python3 check.py && PYTHONPATH=new python3 check.py; } >seen
diff - seen <<'END'
3.42.0 576.56 ok
3.45.3 576.55 row 1 missing from index by_gross
END
