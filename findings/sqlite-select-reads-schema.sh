#!/bin/sh
# In SQLite 3.50.4, the first SELECT of a connection reads the schema even if it names no table, so
# `SELECT 1` fails while another connection holds an exclusive lock. SQLite 3.45.1 answers it. An
# extension's function therefore cannot report why the first read of a database has failed.
# Maniac's handling: a stale replica is refused when it is opened
# (docs/design/code.md#refusals-and-warnings).
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 3.45.1.0 3.50.4.0; do
    python3 -m pip install -q --disable-pip-version-check --target "lib$version" "apsw==$version" 2>>install.log
    PYTHONPATH=lib$version python3 - "$version.db" <<'END'
import sys

import apsw

writer, reader = apsw.Connection(sys.argv[1]), apsw.Connection(sys.argv[1])
writer.execute("CREATE TABLE t(x); BEGIN EXCLUSIVE")
try:
    print(apsw.sqlite_lib_version(), reader.execute("SELECT 1").fetchall())
except apsw.BusyError:
    print(apsw.sqlite_lib_version(), "database is locked")
END
done >seen
diff - seen <<'END'
3.45.1 [(1,)]
3.50.4 database is locked
END
