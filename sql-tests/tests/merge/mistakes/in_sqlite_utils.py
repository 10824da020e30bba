"""Notes in sqlite-utils, whose triggers keep an FTS5 index and a table of row counts."""

import sqlite_utils

from . import Program


class App(Program):
    labels = {"notes": "title", "tags": "name"}

    def start(self):
        self.db = sqlite_utils.Database(self.file)
        self.db.enable_wal()
        columns = {"id": int, "title": str, "body": str, "source": str, "edited": str}
        self.notes = self.db.create_table("notes", columns, pk="id")
        self.notes.enable_fts(["title", "body"], create_triggers=True)
        self.oldest = self.add("Bread", "flour water salt", "baking", source="granny")
        self.add("Cake", "flour sugar eggs", "baking", source="book")
        self.newest = self.add("Soup", "leek water salt", "dinner")
        self.notes.enable_counts()

    def use(self):
        self.add("Pasta", "flour eggs", "dinner")
        self.db.execute("INSERT INTO notes_fts(notes_fts, rank) VALUES ('integrity-check', 1)")
        self.db.conn.commit()
        for word in "flour water salt sugar eggs leek rice rye invoice".split():
            matches = self.notes.search(word, include_rank=True)
            yield word, sorted((note["title"], note["rank"]) for note in matches)

    def stop(self):
        self.db.close()

    def add(self, title, body, tag, **fields):
        key = self.notes.insert(dict(title=title, body=body, edited=self.now, **fields)).last_pk
        self.notes.m2m("tags", lookup={"name": tag})
        return key

    def edit(self, key, **fields):
        self.notes.update(key, dict(edited=self.now, **fields))


def deleted_newest_note(app, mistake):
    @mistake
    def delete():
        app.db["notes_tags"].delete_where("notes_id = ?", [app.newest])
        app.notes.delete(app.newest)

    app.add("Risotto", "rice water", "italian")


def bulk_edit(app, mistake):
    app.choice = "--on-conflict ours"

    @mistake
    def clear_bodies():
        for note in list(app.notes.rows):
            app.edit(note["id"], body="")

    app.edit(app.oldest, title="Rye bread")


def bad_conversion(app, mistake):
    mistake(lambda: app.notes.convert("body", lambda body: body.split()[0]))
    app.add("Risotto", "rice water", "dinner")


def wrong_import(app, mistake):
    """The import also adds a column."""
    rows = [{"title": f"Invoice {n}", "body": "water", "amount": n} for n in range(4)]
    mistake(lambda: app.notes.insert_all(rows, alter=True))
    app.add("Risotto", "rice water", "dinner")


def dropped_column(app, mistake):
    @mistake
    def transform():
        # The rebuild of the table drops its triggers.
        app.notes.transform(drop=["source"])
        app.notes.enable_fts(["title", "body"], create_triggers=True, replace=True)
        app.notes.enable_counts()

    app.add("Risotto", "rice water", "dinner")
    app.edit(app.oldest, body="rye water salt")


SCENARIOS = deleted_newest_note, bulk_edit, bad_conversion, wrong_import, dropped_column
