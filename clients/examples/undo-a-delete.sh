#!/bin/sh
# Undoes one transaction in a plain SQLite file, and keeps the later one.
set -eu

# A service would run `maniac follow app.db` all the time. This records one commit.
commit() { sqlite3 app.db "$1" >/dev/null && maniac follow app.db --once >/dev/null; }

commit "PRAGMA journal_mode = WAL; CREATE TABLE orders(id INTEGER PRIMARY KEY, customer TEXT); INSERT INTO orders VALUES (1, 'ada')"
commit "DELETE FROM orders"
commit "INSERT INTO orders VALUES (2, 'grace')"

version=$(maniac log app.db --op delete | cut -d ' ' -f 1)
# Without a running capture, a version may hold several transactions, which --yes confirms.
maniac revert app.db "$version" --apply --yes >/dev/null
sqlite3 app.db "SELECT customer FROM orders"

# Output:
# ada
# grace
