"""Runs migration histories between two clones, and compares each step with plain SQLite.

MANIAC_HISTORIES names a folder with a folder of .sql files for each project, in the order of their
names. Both clones edit generated rows, run a file, edit again, and sync.
"""

import collections
import contextlib
import datetime
import os
import pathlib
import random
import re
import sqlite3
import tempfile
import time

from branching import SEED, call, open_store, rows
from cases import case, run_case

TRANSACTION = re.compile(
    r"^\s*(BEGIN( TRANSACTION)?|COMMIT|END TRANSACTION|VACUUM|PRAGMA foreign_keys[^;]*);",
    re.I | re.M,
)


def tables(db, kinds=("table",)):
    """Returns the names of the application's own tables of the given kinds."""
    return sorted(
        row[1]
        for row in rows(db, "PRAGMA main.table_list")
        if row[2] in kinds and not row[1].startswith(("sqlite_", "maniac_", "migration_history"))
    )


def copy(db):
    """Returns a copy of `db` in a plain SQLite database in memory."""
    other = sqlite3.connect(":memory:", isolation_level=None)
    db.backup(other)
    return other


class Editor:
    """Generates statements that keep the constraints of a table."""

    def __init__(self, db, table, rng):
        self.db = db
        self.table = table
        self.rng = rng
        self.columns = rows(db, "SELECT name, lower(type), pk FROM pragma_table_info(?)", table)
        self.parents = {
            row[3].lower(): (row[2], row[4])
            for row in rows(db, "SELECT * FROM pragma_foreign_key_list(?)", table)
        }
        self.sql = rows(db, "SELECT sql FROM sqlite_schema WHERE name = ?", table)[0][0]

    def value(self, name, kind, is_key):
        """Returns a random value that suits a column's foreign key, CHECK constraint or type."""
        rng = self.rng
        parent, key = self.parents.get(name.lower(), (None, None))
        if parent:
            if not key:
                query = "SELECT ifnull(min(name), 'rowid') FROM pragma_table_info(?) WHERE pk"
                key = rows(self.db, query, parent)[0][0]
            return rng.choice(rows(self.db, f'SELECT "{key}" FROM "{parent}"') or [(None,)])[0]

        allowed = re.search(rf"\b{name}\W* IN\s*(\([^)]*\))", self.sql, re.I)
        if allowed:
            return rng.choice(rows(self.db, f"VALUES {allowed[1]}")[0])

        if (
            "json" in kind
            or name in ("data", "value", "config")
            or re.search(rf"\b{name}\b[^,]*'({{}}|\[\])'", self.sql)
        ):
            return f'{{"n":{rng.randrange(10**6)}}}'
        if "bool" in kind:
            return rng.randrange(2)
        if "date" in kind or "time" in kind:
            return str(
                datetime.datetime(2020, 1, 1) + datetime.timedelta(seconds=rng.randrange(10**7))
            )
        if "int" in kind or "real" in kind:
            return rng.randrange(10**6 if is_key else 200)
        return rng.choice("wW") + f"{rng.getrandbits(40):010x}"

    def insert(self):
        sql = f'INSERT INTO "{self.table}" VALUES ({", ".join("?" * len(self.columns))})'
        return sql, [self.value(*column) for column in self.columns]

    def target(self):
        """Returns a condition that selects a random row, and the parameters of that condition."""
        names = [name for name, _, is_key in self.columns if is_key]
        if not names:
            names = [name for name, *_ in self.columns]
        listed = ", ".join(f'"{name}"' for name in names)
        where = " AND ".join(f'"{name}" IS ?' for name in names)
        return where, self.rng.choice(rows(self.db, f'SELECT {listed} FROM "{self.table}"'))

    def update(self):
        column = self.rng.choice([column for column in self.columns if not column[2]])
        where, key = self.target()
        sql = f'UPDATE "{self.table}" SET "{column[0]}" = ? WHERE {where}'
        return sql, [self.value(*column), *key]

    def delete(self):
        where, key = self.target()
        return f'DELETE FROM "{self.table}" WHERE {where}', key


def count_orphans(db, sql):
    """Counts the orphans in the table that `sql` writes, or in all tables if it is a deletion."""
    table = "" if sql.startswith("DELETE") else "({})".format(re.search('"[^"]*"', sql)[0])
    return len(rows(db, f"PRAGMA foreign_key_check{table}"))


def attempt(databases, sql, parameters):
    """Runs a statement if it makes the same change in all databases, and leaves no orphan."""
    effects = []
    for db in databases:
        db.execute("BEGIN")
        with contextlib.suppress(sqlite3.Error):
            orphans = count_orphans(db, sql)
            changed = rows(db, f"{sql} RETURNING *", *parameters)
            if len(changed) == 1 and count_orphans(db, sql) <= orphans:
                effects += changed

    is_alike = len(effects) == len(databases) and len(set(effects)) == 1
    for db in databases:
        if is_alike:
            db.commit()
        else:
            db.rollback()
    return is_alike


def edit(databases, names, actions, rng, taken):
    """Edits rows that the other clone has not edited, and returns their number."""
    count = 0
    for table in names:
        for action in actions:
            with contextlib.suppress(sqlite3.Error, IndexError):
                sql, parameters = action(Editor(databases[0], table, rng))
                # The first parameter of an update is the new value.
                key = parameters[1:] if action == Editor.update else parameters
                owner = taken.setdefault(frozenset(key), databases[0])
                if owner is databases[0] and attempt(databases, sql, parameters):
                    count += 1
    return count


def content(db, known):
    """Returns the rows, without the current time and without random values, which are not `known`."""

    def stable(value):
        if isinstance(value, str) and value.startswith(time.strftime("%Y-%m-%d", time.gmtime())):
            return "now"
        if isinstance(value, str | bytes):
            return value if value in known else "random"
        # A number within an hour of now, in seconds or milliseconds, is taken for the time.
        if value and any(abs(value / unit - time.time()) < 3600 for unit in (1, 1000)):
            return "now"
        return value

    names = tables(db, ("table", "virtual"))
    return collections.Counter(
        (name, *map(stable, row)) for name in names for row in rows(db, f'SELECT * FROM "{name}"')
    )


def values(db):
    """Returns all values in all tables."""
    return {
        value
        for name in tables(db, ("table", "virtual"))
        for row in rows(db, f'SELECT * FROM "{name}"')
        for value in row
    }


def step(empty, upgrade, rng, counts):
    """Returns the outcome of one upgrade, with its details."""
    plain = copy(empty)
    taken = {}
    edit([plain], tables(plain) * 8, [Editor.insert], rng, {})
    a = open_store("a")
    plain.backup(a)
    call(a, "push", "origin")
    call(a, "clone", "origin", "b.maniac")
    b = open_store("b")

    def edit_both(*oracles):
        named = [
            name for name in tables(plain) if re.search(rf"\b{name}\b", upgrade, re.I)
        ] or tables(plain)[:1]
        for db in a, b:
            counts["edits"] += edit(
                [db, *oracles],
                named,
                [Editor.update, Editor.delete, Editor.update, Editor.insert],
                rng,
                taken,
            )

    with contextlib.closing(a), contextlib.closing(b):
        # Both clones edit, upgrade and edit again. Two plain copies do the same, and the values in
        # which those differ are random.
        edit_both(plain)
        again = copy(plain)
        for db in plain, again, a, b:
            db.create_function("normalize", 2, lambda text, _: text)  # Pocket ID's
        try:
            plain.executescript(upgrade)
        except sqlite3.Error as error:
            return "rejected by SQLite", error
        for db in again, a, b:
            db.executescript(upgrade)
        edit_both(plain, again)

        # A pull may stop at conflicts, if it lists them and changes nothing. A policy must then
        # resolve them.
        call(a, "push")
        known = values(plain) & values(again)
        before = content(b, known)
        try:
            call(b, "pull")
        except sqlite3.Error as error:
            listed = rows(
                b, "SELECT table_name, kind, key, new, current, reason FROM maniac_conflicts"
            )
            if not listed or content(b, known) != before:
                return "wrong", error
            try:
                call(b, "pull", "ours, dry run")
                call(b, "pull", "theirs")
            except sqlite3.Error as error:
                return "wrong", f"no policy resolves it: {error}"
            return "stopped", listed

        call(b, "push")
        call(a, "pull")
        actual = content(a, known)
        expected = content(plain, known)
        if actual == expected == content(b, known):
            return "equal", None
        return "wrong", (actual - expected, expected - actual)


@case(needs="MANIAC_HISTORIES")
def histories():
    """Each upgrade of each project gives plain SQLite's result, or stops at listed conflicts."""
    total = collections.Counter()
    for project in sorted(pathlib.Path(os.environ["MANIAC_HISTORIES"]).glob("*/")):
        empty = sqlite3.connect(":memory:", isolation_level=None)
        counts = collections.Counter()
        empty.execute("PRAGMA user_version = 1")
        for number, file in enumerate(sorted(project.glob("*.sql")), 2):
            script = TRANSACTION.sub(
                "", re.split(r"--\s*\+goose Down", file.read_text(), flags=re.I)[0]
            )
            script = re.sub(r"\$\{[^}]*\}", "1", script)  # Flyway's placeholders
            upgrade = f"BEGIN; {script}\n; PRAGMA user_version = {number}; COMMIT"

            if re.search(os.environ.get("MANIAC_ONLY", ""), str(file)):
                with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
                    outcome, details = step(
                        empty, upgrade, random.Random(f"{SEED} {file.name}"), counts
                    )
                counts[outcome] += 1
                if details:
                    print(f"{outcome}: {project.name}/{file.name}: {details}", flush=True)

            with contextlib.suppress(sqlite3.Error), empty:
                empty.executescript(upgrade)
        print(project.name, dict(counts), flush=True)
        total += counts

    print("total", dict(total))
    assert total["equal"]
    assert not total["wrong"]


run_case(globals())
