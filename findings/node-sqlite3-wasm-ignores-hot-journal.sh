#!/bin/sh
# node-sqlite3-wasm 0.8.62 does not roll back a hot journal. It shows a part of a transaction that
# was never committed, while Python's SQLite rolls back a copy of the same files.
# Maniac's manual: docs/guides/follow.md, "Programs and writers".
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
npm install --silent --no-fund --no-audit --prefix . node-sqlite3-wasm@0.8.62
query="SELECT group_concat(DISTINCT state) AS states FROM t"
node - "$query" >seen <<'END'
const { Database } = require("node-sqlite3-wasm"), fs = require("fs");
const db = new Database("app.db");
db.exec(`CREATE TABLE t AS WITH s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s LIMIT 1500)
         SELECT 'old' AS state, zeroblob(3000) FROM s; BEGIN; UPDATE t SET state = 'new'`);
// These copies are what a power loss would leave.
for (const name of ["wasm.db", "native.db"])
  for (const suffix of ["", "-journal"]) fs.copyFileSync("app.db" + suffix, name + suffix);
console.log("wasm", new Database("wasm.db").get(process.argv[2]).states);
END
python3 -c "import sqlite3; print('native', *sqlite3.connect('native.db').execute('$query').fetchone())" >>seen
diff - seen <<'END'
wasm new,old
native old
END
