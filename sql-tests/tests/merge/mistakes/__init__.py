"""The programs of undo_programs.py, and the oracle that compares their content.

Each module has an `App` and its `SCENARIOS`. A scenario passes the mistake to `mistake` as a
function, which the replay does not call, and then does the work that the undo must keep.
"""

import collections
import contextlib
import datetime
import unittest.mock

from harness import connect

SCHEMA = """
SELECT s.name, c.name, c.type, c."notnull", c.dflt_value, c.pk FROM sqlite_schema s, pragma_table_info(s.name) c;
SELECT s.name, k."from", k."table", k.on_delete FROM sqlite_schema s, pragma_foreign_key_list(s.name) k;
SELECT s.name, i."unique", (SELECT group_concat(name) FROM pragma_index_info(i.name))
    FROM sqlite_schema s, pragma_index_list(s.name) i;
SELECT type, name FROM sqlite_schema WHERE sql NOT NULL;
PRAGMA integrity_check"""
TABLES = "SELECT name FROM pragma_table_list WHERE type IN ('table', 'virtual') AND name NOT GLOB 'sqlite_*'"


class Program:
    """A program with its database below the current directory."""

    file = "app.db"
    #: For each table that others refer to, an SQL expression that identifies a row without its id.
    labels = {}
    #: The parent table of each "table.column" that is a reference without a foreign key.
    references = {}
    #: The tables and each "table.column" that the oracle does not compare.
    ignored = ()
    #: Set by a scenario: the literal that the user gives if the suggestion has a "table.column=default".
    defaults = {}
    #: Set by a scenario: the options that the user chooses if no command is suggested.
    choice = ""
    #: Set by a scenario whose undo is known to be "refused" or "WRONG".
    failure = ""
    #: The functions from which the program gets the current datetime.
    clocks = ()
    #: The clock advances only between the phases of a scenario, so the replay has the same times.
    now = datetime.datetime(2026, 3, 2, tzinfo=datetime.UTC)

    def start(self):
        """Creates and fills the database."""
        raise NotImplementedError

    def use(self):
        """Writes through the program after the undo, and returns what its searches and lists show."""
        raise NotImplementedError

    def stop(self):
        """Closes the program's connections."""

    def resolve(self, table, row, label):
        """Replaces the ids in a row that `references` cannot describe, with `label(table, id)`."""

    @contextlib.contextmanager
    def running(self):
        """Runs the program for the length of a block, with its clocks set to `now`."""
        with contextlib.ExitStack() as patches:
            patches.enter_context(unittest.mock.patch("time.time", lambda: self.now.timestamp()))
            for clock in self.clocks:
                patches.enter_context(unittest.mock.patch(clock, lambda *_: self.now))
            self.start()
            yield self
            self.stop()

    def next_day(self):
        self.now += datetime.timedelta(days=1)

    def play(self, scenario, on_mistake):
        """Runs a scenario, and passes its mistake to `on_mistake` on a day of its own."""

        def mistake(action):
            self.next_day()
            on_mistake(action)
            self.next_day()

        scenario(self, mistake)

    def content(self):
        """Returns the schema and all rows as a multiset, without ids and the order of columns."""
        with contextlib.closing(connect(self.file)) as db:
            lines = [f"schema {row}" for query in SCHEMA.split(";") for row in db.execute(query)]
            for (table,) in db.execute(TABLES).fetchall():
                if table not in self.ignored:
                    lines += [f"{table} {row}" for row in self.rows(db, table)]
        return collections.Counter(lines)

    def content_in_use(self):
        """Uses the program, and returns what it shows together with the resulting content."""
        self.next_day()
        shown = collections.Counter(f"shown {result}" for result in self.use())
        assert shown, "the program shows nothing"
        return shown + self.content()

    def rows(self, db, table):
        """Yields the rows of a table without their ids, and with labels for their references."""

        def label(parent, key):
            parent_label = db.execute(
                f'SELECT {self.labels[parent]} FROM "{parent}" WHERE rowid = ?', [key]
            ).fetchone()
            return parent_label or f"no {parent} {key}"

        parents = dict(
            db.execute('SELECT "from", "table" FROM pragma_foreign_key_list(?)', [table])
        )
        primary_key = db.execute(
            "SELECT name, upper(type) FROM pragma_table_info(?) WHERE pk", [table]
        ).fetchall()
        cursor = db.execute(f'SELECT * FROM "{table}"')
        for values in cursor:
            row = {}
            for (column, *_), value in sorted(zip(cursor.description, values)):
                parent = self.references.get(f"{table}.{column}", parents.get(column))
                if parent:
                    row[column] = None if value is None else label(parent, value)
                elif (
                    primary_key != [(column, "INTEGER")] and f"{table}.{column}" not in self.ignored
                ):
                    row[column] = value
            self.resolve(table, row, label)
            yield row
