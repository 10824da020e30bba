#!/bin/sh
# SQLite 3.54.1, through apsw: if an UPDATE changes only the case of a NOCASE primary key, the
# session extension records an INSERT and an UPDATE of the key, and cannot apply that changeset to
# an equal database. SQLite 3.55.0 records an INSERT and a DELETE, and applies them.
# Maniac's test: sql-tests/slt/merge/apply_respelled_keys.slt.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 3.54.1.0 3.55.0.0; do
    python3 -m pip install -q --no-deps --target $version apsw==$version
    PYTHONPATH=$version python3 - >>seen <<'END'
import apsw
source, target = apsw.Connection(""), apsw.Connection("")
for db in source, target:
    db.execute("CREATE TABLE t(k TEXT PRIMARY KEY COLLATE NOCASE, v); INSERT INTO t VALUES ('a', 1)")
session = apsw.Session(source, "main")
session.attach()
source.execute("UPDATE t SET k = 'A'")
print(apsw.sqlite_lib_version(), *[change.op for change in apsw.Changeset.iter(session.changeset())], end=" ")
try:
    apsw.Changeset.apply(session.changeset(), target)
    print(target.execute("SELECT * FROM t").fetchall())
except apsw.Error as error:
    print(type(error).__name__)
END
done
diff - seen <<'END'
3.54.1 INSERT UPDATE AbortError
3.55.0 INSERT DELETE [('A', 1)]
END
