"""Runs scripts online beside generated writes, and compares each result with plain SQLite's.

To check a project's migrations, which are the files *.sql in the order of their names, run this in
an empty directory:

    MANIAC_MIGRATIONS=FOLDER python3 migration_histories.py /path/to/dist/maniac history
"""

import collections
import contextlib
import datetime
import functools
import os
import pathlib
import random
import re
import sqlite3
import tempfile

from branching import SCALE, SEED, assert_same, call, open_store, rows
from cases import case, run_case
from harness import value

SCRIPTS = pathlib.Path(__file__).parent / "migration_scripts"
TABLES = "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'table' AND name NOT LIKE 'sqlite%' ORDER BY 1"
WRITES_ROWS = re.compile(r"(?im)^\s*(insert|replace|update|delete|with|create table \S+ as)\b")


def copy_of(db):
    """Returns a copy of `db` in a plain SQLite database in memory."""
    plain = sqlite3.connect(":memory:", isolation_level=None)
    db.backup(plain)
    return plain


def stop_clock(db, time_ms):
    """Replaces the date and time functions of `db` with ones for which it is always `time_ms`."""
    now = datetime.datetime.fromtimestamp(time_ms / 1000, datetime.UTC).isoformat()
    helper = sqlite3.connect(":memory:")

    def evaluate(name, *arguments):
        arguments = [now if argument == "now" else argument for argument in arguments]
        # A missing time also means now. Only strftime has an argument before the time.
        if len(arguments) == (1 if name == "strftime" else 0):
            arguments.append(now)
        return value(helper, f"SELECT {name}({', '.join('?' * len(arguments))})", *arguments)

    names = {
        name: name for name in ["date", "time", "datetime", "julianday", "unixepoch", "strftime"]
    }
    for name, meaning in {
        **names,
        "current_timestamp": "datetime",
        "current_date": "date",
        "current_time": "time",
    }.items():
        db.create_function(name, -1, functools.partial(evaluate, meaning), deterministic=True)


def offline(db, script, foreign_keys, time_ms=0):
    """Runs the script on a plain copy of `db`, and returns that copy."""
    plain = copy_of(db)
    up = script.split("-- +goose Down")[0]
    stop_clock(plain, time_ms)
    plain.execute(f"PRAGMA foreign_keys = {foreign_keys}")
    if (
        not foreign_keys
        and re.search("statement-breakpoint|goose Up", up)
        and "NO TRANSACTION" not in up.upper()
    ):
        up = re.sub(r"(?i)PRAGMA foreign_keys\s*=\s*on", "", up)
    plain.executescript(up)
    plain.commit()
    return plain


class Writer:
    """Makes up writes whose values often match each other, and the constants of the script."""

    def __init__(self, db, script, rng):
        self.db = db
        self.rng = rng
        tables = [name for (name,) in rows(db, TABLES)]
        named = [name for name in tables if re.search(rf"(?i)\b{name}\b", script)]
        self.tables = tables + named * (1 + 2 * len(tables) // (len(named) or 1))
        self.texts = re.findall(r"'([^']*)'", re.sub("--.*", "", script)) or ["a"]

    def value(self, table, column, kind, is_required):
        """Returns a random value that suits a column's foreign key or type."""
        rng = self.rng
        number = self.rng.randrange(self.rng.choice([3, 30]))
        if not is_required and rng.random() < 0.1:
            return None
        for parent, key in rows(
            self.db,
            'SELECT "table", "to" FROM pragma_foreign_key_list(?) WHERE "from" = ?',
            table,
            column,
        ):
            key = key or value(
                self.db, "SELECT max(name) FROM pragma_table_info(?) WHERE pk", parent
            )
            if parent not in self.tables:
                return number
            return rng.choice(rows(self.db, f'SELECT "{key}" FROM "{parent}"') or [(None,)])[0]

        if re.search("(?i)int|bool|real|num", kind):
            return number
        if re.search("(?i)date|time", kind):
            return f"2020-01-{number + 1:02} 00:00:00"
        text = rng.choice(self.texts)
        if text.startswith("$."):
            return value(
                self.db, "SELECT json_set('{}', ?, ?)", text, rng.choice([number, str(number)])
            )
        return rng.choice([str(number), str(number), text, text, f"{text}{number}"])

    def statement(self, kinds):
        """Returns the SQL and the parameters of a random write of one of the given kinds."""
        table = self.rng.choice(self.tables)
        kind = self.rng.choice(kinds)
        columns = rows(
            self.db,
            'SELECT name, type, "notnull" OR pk, dflt_value, pk FROM pragma_table_info(?)',
            table,
        )
        if kind == "insert":
            columns = [
                column for column in columns if column[3] is None or self.rng.random() < 0.6
            ] or columns
            names = '", "'.join(column[0] for column in columns)
            values = [self.value(table, *column[:3]) for column in columns]
            return (
                f'INSERT INTO "{table}"("{names}") VALUES ({", ".join("?" * len(values))})',
                values,
            )

        key = ", ".join(f'"{column[0]}"' for column in columns if column[4]) or "rowid"
        offset = self.rng.randrange(value(self.db, f'SELECT count(*) FROM "{table}"') or 1)
        where = f'WHERE ({key}) = (SELECT {key} FROM "{table}" LIMIT 1 OFFSET {offset})'
        column = self.rng.choice(columns)
        if kind == "delete":
            return f'DELETE FROM "{table}" {where}', []
        return f'UPDATE "{table}" SET "{column[0]}" = ? {where}', [self.value(table, *column[:3])]

    def write(self, count, kinds, is_valid):
        """Tries `count` writes, and keeps those after which the script still works offline."""
        before = copy_of(self.db)
        done = []
        for _ in range(count if self.tables else 0):
            with contextlib.suppress(sqlite3.Error):
                statement = self.statement(kinds)
                if self.db.execute(*statement).rowcount:
                    done.append(statement)
        if not done or is_valid(self.db):
            return done

        # Undo the writes, and try again in smaller batches.
        before.backup(self.db)
        return [
            statement for _ in range(4) for statement in self.write(count // 4, kinds, is_valid)
        ]


def hide_random_values(actual, expected, again):
    """Returns the rows of two databases, with only the lengths of the columns that differ between two offline runs."""

    def content(db, columns):
        return sorted(map(repr, rows(db, f'SELECT {columns} FROM "{table}"')))

    results = [], []
    for (table,) in rows(expected, TABLES):
        names = [
            f'"{name}"'
            for (name,) in rows(expected, "SELECT name FROM pragma_table_xinfo(?)", table)
        ]
        columns = ", ".join(
            name if content(expected, name) == content(again, name) else f"length({name})"
            for name in names
        )
        for result, db in zip(results, [actual, expected]):
            result.append(
                (
                    rows(db, "SELECT sql FROM sqlite_schema WHERE tbl_name = ? ORDER BY 1", table),
                    content(db, columns),
                )
            )
    return results


def compare(base, script, rng, foreign_keys):
    """Asserts that a script has SQLite's result. Returns its warnings, and the number of writes beside it."""

    def is_valid(db):
        try:
            migrated = offline(db, script, foreign_keys)
        except sqlite3.Error:
            return False
        with contextlib.suppress(sqlite3.OperationalError):
            return not rows(
                migrated,
                "SELECT 1 FROM pragma_foreign_key_check WHERE parent COLLATE NOCASE IN (SELECT name FROM sqlite_schema)",
            )
        return True

    writer = Writer(copy_of(base), script, rng)
    count = 0
    writer.write(128, ["insert"], is_valid)
    # Old histories have keys whose parents are gone, and these cannot be enforced.
    has_parents = not rows(
        base,
        f'SELECT 1 FROM ({TABLES}) t, pragma_foreign_key_list(t.name) WHERE "table" COLLATE NOCASE NOT IN ({TABLES})',
    )
    writer.db.execute(f"PRAGMA foreign_keys = {has_parents}")

    with (
        tempfile.TemporaryDirectory(dir=".") as folder,
        contextlib.closing(open_store(f"{folder}/s")) as db,
    ):
        writer.db.backup(db)

        # Each start catches up with the writes so far, and further writes follow it.
        for size in 4, 16, 32:
            db.execute(f"PRAGMA foreign_keys = {foreign_keys}")
            call(db, "migration_start", "m", script)
            db.execute(f"PRAGMA foreign_keys = {has_parents}")
            for statement in writer.write(
                size, ["insert", "insert", "update", "update", "delete"], is_valid
            ):
                count += db.execute(*statement).rowcount

        # The offline runs see the time at which the migration started.
        with contextlib.closing(open_store(f"{folder}/s", "maniac/migration-state/m")) as state:
            time_ms = value(state, "SELECT started_ms FROM maniac_migration")
        expected, again = (offline(db, script, foreign_keys, time_ms) for _ in range(2))
        call(db, "migration_cutover", "m")

        if "randomblob" in script:
            actual, expected = hide_random_values(db, expected, again)
            assert actual == expected, (actual, expected)
        else:
            assert_same(db, expected)
        return value(db, "SELECT ifnull(warnings, '') FROM maniac_migrations"), count


def history():
    """Prints the counts for one folder. MANIAC_FOREIGN_KEYS=1 enforces foreign keys."""
    base = sqlite3.connect(":memory:")
    counts = collections.Counter()
    foreign_keys = int(os.environ.get("MANIAC_FOREIGN_KEYS", 0))
    for path in sorted(pathlib.Path(os.environ.get("MANIAC_MIGRATIONS", SCRIPTS)).glob("*.sql")):
        script = path.read_text()
        try:
            before = base
            base = offline(base, script, foreign_keys)
        except sqlite3.Error as error:
            counts["fail offline"] += 1
            print(f"{path.name}: fails offline: {error}")
            continue

        code = re.sub(r"(?is)create trigger.*?\bend\s*;", "", script.split("-- +goose Down")[0])
        counts.update({"scripts": 1, "write rows": int(bool(WRITES_ROWS.search(code)))})
        try:
            warnings, writes = compare(
                before, script, random.Random(f"{SEED} {path.name}"), foreign_keys
            )
            counts.update(
                {
                    "need a small table": int("only while" in warnings),
                    "cascade": int("cascades" in warnings),
                    "writes": writes,
                }
            )
        except (sqlite3.Error, AssertionError) as error:
            outcome = "refused" if "cannot run online" in str(error) else "wrong"
            counts[outcome] += 1
            print(f"{path.name}: {outcome}: {error}")

    print(dict(counts))
    assert counts["scripts"]
    assert not counts["wrong"]
    return counts


@case
def example_history():
    """Every script in `migration_scripts` runs online, with SQLite's result."""
    counts = history()
    assert counts["writes"]
    assert not counts["refused"]
    assert not counts["fail offline"]


# These work on tables of any size.
TRACED = """
UPDATE post SET body = (SELECT name FROM person WHERE id = post.author)
UPDATE post AS p SET n = q.n FROM person q WHERE q.id = p.author AND q.name != 'a'
UPDATE person SET n = (SELECT count(*) FROM post WHERE author = person.id)
UPDATE person SET n = (SELECT max(t.n) FROM tag t JOIN post p ON t.post = p.id WHERE p.author = person.id)
UPDATE person SET n = (SELECT count(*) FROM post p LEFT JOIN tag t ON t.post = p.id WHERE p.author = person.id AND t.n IS NULL)
UPDATE person SET name = (SELECT b.n FROM person b WHERE b.id = person.boss)
UPDATE post SET n = (SELECT sum(n) FROM person WHERE name = body) WHERE body IN ('a', 'A', 'b', 'B')
UPDATE post SET n = (SELECT sum(n) FROM log WHERE log.n = post.body)
UPDATE post SET body = (SELECT value FROM setting WHERE key = 'a')
UPDATE log SET n = (SELECT n FROM person WHERE id = json_extract(line, '$.id')) WHERE json_valid(line)
DELETE FROM log WHERE n NOT IN (SELECT id FROM person)
DELETE FROM tag WHERE post IN (SELECT n FROM log GROUP BY n HAVING count(*) > 1)
DELETE FROM log WHERE EXISTS (SELECT * FROM log o WHERE o.n = log.n AND o.rowid < log.rowid)
PRAGMA foreign_keys = ON; DELETE FROM person WHERE n % 2
PRAGMA foreign_keys = ON; UPDATE post SET id = id + 1000 WHERE n % 2
INSERT INTO log SELECT p.body, t.n FROM post p LEFT JOIN tag t ON t.post = p.id AND t.n > 1
INSERT INTO log SELECT line, n + 1 FROM log WHERE n < 9
CREATE TABLE x# AS SELECT DISTINCT t.name, p.author FROM tag t JOIN post p ON p.id = t.post
CREATE TABLE x# AS SELECT p.id, sum(t.n) s FROM tag t, post p WHERE p.id = t.post GROUP BY p.id
CREATE TABLE x# AS SELECT post.id, j.value FROM post, json_each(json_array(n, 1)) j
CREATE TABLE x# AS WITH c(v) AS (VALUES (1), (2)) SELECT id, v FROM person, c
CREATE TABLE x#(k INTEGER, v); INSERT INTO x# SELECT id, n FROM person WHERE n; ALTER TABLE x# RENAME k TO j; UPDATE log SET line = (SELECT v FROM x# WHERE j = n)
CREATE TABLE x#(id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO x# SELECT id FROM post; UPDATE sqlite_sequence SET seq = seq + 5 WHERE name = 'x#'
CREATE TABLE x#(n, at DEFAULT (strftime('%f'))); INSERT INTO x# VALUES (1, 2); INSERT INTO x#(n) SELECT n FROM log
ALTER TABLE post ADD r#; UPDATE post SET r# = hex(randomblob(8)) WHERE author IN (SELECT id FROM person WHERE n)
"""
# These need many rows at once: a whole table, or all its rows with a NULL.
UNTRACED = """
UPDATE log SET line = n IN (SELECT n FROM person)
UPDATE log SET line = n NOT IN (SELECT n FROM post WHERE body = 'a')
CREATE TABLE x# AS SELECT DISTINCT t.n, p.author FROM tag t JOIN post p ON p.id = t.post
CREATE TABLE x# AS SELECT p.author, sum(t.n) s FROM tag t, post p WHERE p.id = t.post GROUP BY p.author
UPDATE post SET n = (SELECT count(*) FROM person WHERE n < post.n)
UPDATE post SET n = (SELECT count(*) FROM person WHERE id = author OR n = 1)
UPDATE person SET n = (SELECT b.n FROM person b WHERE b.id = person.boss)
UPDATE log SET n = 0 WHERE n IN (SELECT n FROM person ORDER BY id LIMIT 3)
UPDATE log SET line = (SELECT total FROM totals WHERE author = n)
DELETE FROM log WHERE rowid NOT IN (SELECT min(rowid) FROM log GROUP BY n)
INSERT OR IGNORE INTO setting SELECT id, n FROM post
INSERT INTO person(name) VALUES ('new'); UPDATE log SET n = (SELECT max(id) FROM person WHERE name = 'new')
INSERT INTO person(name) VALUES ('new'); INSERT INTO log VALUES ('id', last_insert_rowid())
CREATE TABLE x# AS SELECT id, rank() OVER (ORDER BY n) r FROM post
CREATE TABLE x# AS SELECT (SELECT max(post.n)) m FROM post
DELETE FROM setting WHERE value = 'a'
"""
TRACED = TRACED.strip().splitlines()
UNTRACED = UNTRACED.strip().splitlines()


def compare_steps(steps, seed):
    """Compares a script of `steps`, in which `#` is the step's number. Returns its warnings."""
    base = sqlite3.connect(":memory:")
    base.executescript((SCRIPTS / "1-tables.sql").read_text())
    script = ";\n".join(step.replace("#", str(n)) for n, step in enumerate(steps))
    try:
        return compare(base, script, random.Random(f"{seed} {script}"), 0)[0]
    except (sqlite3.Error, AssertionError) as error:
        raise AssertionError(f"seed {seed}: {error}: {script}") from error


@case
def random_each_lookup():
    """Each statement has SQLite's result, and exactly the untraced ones warn about large tables."""
    for step in TRACED + UNTRACED:
        assert ("only while" in compare_steps([step], SEED)) == (step in UNTRACED), step


@case
def random_lookups():
    """Random sequences of the statements have SQLite's result."""
    for seed in range(SEED * 1000, SEED * 1000 + 5 * SCALE):
        rng = random.Random(seed)
        compare_steps(rng.sample(TRACED * 2 + UNTRACED, rng.randint(2, 4)), seed)


run_case(globals())
