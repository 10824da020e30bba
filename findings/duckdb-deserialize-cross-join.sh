#!/bin/sh
# json_deserialize_sql of DuckDB 1.5.5 prints CROSS JOIN as a comma, which binds less tightly. If a
# RIGHT JOIN follows, the printed query has other rows than the parsed one. 2.0.1 keeps the meaning.
# Maniac's handling: duckdb-ext/views/src/parse/parser.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
for version in 1.5.5 2.0.1; do
    python3 -m pip install -q --no-deps --target $version duckdb==$version
    PYTHONPATH=$version python3 - >>seen <<'END'
import duckdb
db = duckdb.connect()
db.execute("CREATE TABLE a AS SELECT 1 x; CREATE TABLE b AS SELECT 2 y; CREATE TABLE c AS SELECT 3 z")
query = "SELECT * FROM a CROSS JOIN b RIGHT JOIN c ON y = z"
printed = db.execute("SELECT json_deserialize_sql(json_serialize_sql(?))", [query]).fetchone()[0]
print(duckdb.__version__, db.execute(query).fetchall(), db.execute(printed).fetchall(), printed)
END
done
diff - seen <<'END'
1.5.5 [(None, None, 3)] [(1, None, 3)] SELECT * FROM a , b RIGHT JOIN c ON ((y = z))
2.0.1 [(None, None, 3)] [(None, None, 3)] SELECT * FROM ((a CROSS JOIN b) RIGHT JOIN c ON ((y = z)))
END
