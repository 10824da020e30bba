#!/bin/sh
# The crate sqlite3-parser 0.17.0 reads `LIMIT 3, 90` as `LIMIT 3 OFFSET 90`. In SQLite, the first
# number of that form is the offset. A query that is parsed and printed again returns other rows.
# Maniac's handling: `with_offsets` in duckdb-ext/translate/src/statement.rs.
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
cargo init -q --vcs none --name reprint
cargo add -q sqlite3-parser@=0.17.0
cat >src/main.rs <<'END'
use sqlite3_parser::{Bump, FallibleIterator, lexer::sql::Parser};
fn main() {
    let (arena, sql) = (Bump::new(), std::env::args().nth(1).unwrap());
    println!("{}", Parser::new(&arena, sql.as_bytes()).next().unwrap().unwrap());
}
END
query='SELECT value FROM generate_series(1, 5) LIMIT 3, 90'
printed=$(cargo run -q -- "$query")
{
    echo "${printed##* LIMIT }"
    for sql in "$query" "$printed"; do sqlite3 :memory: "$sql" | wc -l; done
} >seen
diff - seen <<'END'
3 OFFSET 90;
2
0
END
