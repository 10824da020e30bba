"""Full-text indexes equal a recomputation after merges and pulls, however they are kept."""

import os
import random
import sqlite3

from branching import SCALE, SEED, call, numbers, open_store, rows
from cases import case, run_case
from harness import fails, value


def triggers(name, add, remove, table="notes"):
    """Returns the triggers that keep the index `name` with the statements `add` and `remove`."""
    events = {"INSERT": add, "DELETE": remove, "UPDATE": f"{remove}; {add}"}
    return "".join(
        f"CREATE TRIGGER {name}_{table}_{event} AFTER {event} ON {table} BEGIN {body}; END;"
        for event, body in events.items()
    )


def unstored(name, options, where="1"):
    """Returns an index that does not store its texts, with triggers for the notes in `where`."""
    add = f"INSERT INTO {name}(rowid, title, body) SELECT new.rowid, new.title, new.body WHERE {where.format('new')}"
    remove = f"INSERT INTO {name}({name}, rowid, title, body) SELECT 'delete', old.rowid, old.title, old.body WHERE {where.format('old')}"
    return f"CREATE VIRTUAL TABLE {name} USING fts5(title, body, {options});" + triggers(
        name, add, remove
    )


SCHEMA = f"""CREATE TABLE folders(id TEXT PRIMARY KEY, parent REFERENCES folders ON DELETE CASCADE);
    CREATE TABLE notes(id TYPE PRIMARY KEY, title, body, slug UNIQUE, hidden DEFAULT 0, pinned DEFAULT 0,
        folder REFERENCES folders ON DELETE CASCADE, CHECK (hidden + pinned < 2));
    {unstored("outside", "content = notes")} {unstored("bare", "content = ''")} {unstored("visible", "content = notes", "NOT {}.hidden")}
    CREATE VIRTUAL TABLE joined USING fts5(text);
    {triggers("joined", "INSERT INTO joined(rowid, text) VALUES (new.rowid, new.title || ' ' || new.body)", "DELETE FROM joined WHERE rowid = old.rowid")}
    CREATE VIRTUAL TABLE named USING fts5(id UNINDEXED, title, body);
    {triggers("named", "INSERT INTO named VALUES (new.id, new.title, new.body)", "DELETE FROM named WHERE id = old.id")}
    CREATE VIRTUAL TABLE shared USING fts5(kind UNINDEXED, id UNINDEXED, text);
    {triggers("shared", "INSERT INTO shared VALUES ('note', new.id, new.title || ' ' || new.body)", "DELETE FROM shared WHERE (kind, id) = ('note', old.id)")}
    {triggers("shared", "INSERT INTO shared VALUES ('folder', new.id, NULL)", "DELETE FROM shared WHERE (kind, id) = ('folder', old.id)", "folders")}
    CREATE VIRTUAL TABLE manual USING fts5(title, body);
    CREATE VIRTUAL TABLE manual_named USING fts5(id UNINDEXED, title, body);
    CREATE VIRTUAL TABLE manual_outside USING fts5(title, body, content = notes);
    SELECT maniac_merge_rule('notes', 'indexed by manual'), maniac_merge_rule('notes.id', 'indexed by manual_named.id');"""
# Triggers of the connection stand in for the application's code. A merge does not run them.
APPLICATION = (
    triggers(
        "manual",
        "INSERT INTO manual(rowid, title, body) VALUES (new.rowid, new.title, new.body)",
        "DELETE FROM manual WHERE rowid = old.rowid",
    )
    + triggers(
        "manual_named",
        "INSERT INTO manual_named VALUES (new.id, new.title, new.body)",
        "DELETE FROM manual_named WHERE id = old.id",
    )
    + unstored("manual_outside", "").split(";", 1)[1]
).replace("CREATE", "CREATE TEMP")
BY_ROWID = ["outside", "bare", "visible", "joined", "manual", "manual_outside"]
BY_COLUMN = ["named", "shared", "manual_named"]


def clone(name):
    """Clones the origin into a new store, and opens it."""
    call(sqlite3.connect(":memory:"), "clone", "origin", f"{name}.maniac")
    return open_store(name)


def assert_indexed(db):
    """Checks that each index has exactly the words of the notes, and that none has a conflict."""
    for index in BY_ROWID + BY_COLUMN:
        if index in BY_ROWID:
            key = "rowid"
            link = "doc"
        else:
            key = "id"
            link = f"(SELECT id FROM {index} WHERE rowid = doc)"
        where = "NOT hidden" if index == "visible" else "1"
        expected = rows(
            db,
            f"SELECT {key}, title FROM notes WHERE {where} UNION ALL SELECT {key}, body FROM notes WHERE {where} ORDER BY 1, 2",
        )
        db.execute(
            f"CREATE VIRTUAL TABLE IF NOT EXISTS temp.{index}_terms USING fts5vocab(main, {index}, instance)"
        )
        actual = rows(db, f"SELECT {link}, term FROM {index}_terms ORDER BY 1, 2")
        assert actual == expected, (index, set(actual) ^ set(expected))
    assert rows(db, "SELECT id FROM shared WHERE kind = 'folder' ORDER BY 1") == rows(
        db, "SELECT id FROM folders ORDER BY 1"
    )

    conflicting_tables = {table for (table,) in rows(db, "SELECT table_name FROM maniac_conflicts")}
    assert not set(BY_ROWID + BY_COLUMN) & conflicting_tables


def write(db, rng, key):
    """Makes one random change to the notes or the folders. `key` is the type of a note's id."""

    def pick(table):
        return rng.choice(rows(db, f"SELECT quote(id) FROM {table} ORDER BY 1") or [("NULL",)])[0]

    word = rng.getrandbits(40)
    note = pick("notes")
    folder = pick("folders")
    new_id = "NULL" if key == "INTEGER" else f"'n{word}'"
    changes = [
        f"title = 't{word}'",
        f"body = 'b{word}'",
        f"folder = {folder}",
        f"slug = {word % 12}",
        f"hidden = 1 - hidden, title = 't{word}'",
        f"pinned = 1 - pinned, body = 'b{word}'",
    ]
    insert = f"INSERT OR IGNORE INTO notes(id, title, body, slug, folder) VALUES ({new_id}, 't{word}', 'b{word}', {word % 12}, {folder})"
    statements = [
        *[insert] * 3,
        *[f"UPDATE OR IGNORE notes SET {change} WHERE id = {note}" for change in changes],
        f"DELETE FROM notes WHERE id = {note}",
        f"INSERT INTO folders VALUES ('f{word}', NULL)",
        f"INSERT INTO folders VALUES ('f{word}', {folder})",
        f"UPDATE folders SET parent = {pick('folders')} WHERE id = {folder}",
        f"DELETE FROM folders WHERE id = {folder}",
    ]
    db.execute(rng.choice(statements))


@case(torture="random, and slow")
def devices():
    """Three devices write at random, and every index is right after each pull."""
    for seed in range(SEED * 100, SEED * 100 + 2 * SCALE):
        os.mkdir(str(seed))
        os.chdir(str(seed))
        rng = random.Random(seed)
        key = ["INTEGER", "TEXT"][seed % 2]
        hub = open_store("hub")
        hub.executescript(SCHEMA.replace("TYPE", key) + "SELECT maniac_push('origin')")
        stores = [hub, clone("laptop"), clone("phone")]
        call(hub, "retain", 0)
        for db in stores:
            db.executescript("PRAGMA foreign_keys = ON;" + APPLICATION)

        for _ in range(8):
            for db in stores * 4:
                write(db, rng, key)
            call(hub, "gc")
            for db in rng.sample(stores, 3):
                options = rng.choice(["ours", "theirs"]) + ", renumber"
                try:
                    call(db, "pull", options)
                except sqlite3.OperationalError as error:
                    # The hub has pruned its log, so no device can tell whether it has reused an id.
                    if "notes=ids not reused" not in str(error):
                        raise
                    call(db, "pull", f"{options}, notes=ids not reused")
                assert_indexed(db)
                call(db, "push")
        os.chdir("..")


def diverge(name, setup, ours, theirs):
    """Returns main of a new store, after it and the branch `dev` have run their scripts."""
    db = open_store(name)
    db.executescript(
        f"CREATE TABLE notes(id INTEGER PRIMARY KEY, title, body); {setup}; SELECT maniac_branch_create('dev'); {ours}"
    )
    open_store(name, "dev").executescript(theirs)
    return db


@case
def computed_by_the_application():
    """Documents that the application computes follow a rule, and conflict if both sides wrote."""
    index = "REPLACE INTO s(rowid, text) SELECT id, upper(title || ' ' || body) FROM notes"
    add = "INSERT INTO notes VALUES (NULL, 'a', '{}');"
    setup = f"CREATE VIRTUAL TABLE s USING fts5(text); {add.format('fig')} {index}; {add.format('late')}"
    db = diverge(
        "new", setup, f"{add.format('apple')} {index} WHERE id = 3", add.format("pear") + index
    )

    fails(lambda: call(db, "merge", "dev", "renumber"), "no trigger or rule 'indexed by'")

    call(db, "merge", "dev", "renumber, notes=indexed by s")
    assert rows(db, "SELECT rowid, text FROM s") == [
        (1, "A FIG"),
        (2, "A LATE"),
        (3, "A APPLE"),
        (4, "A PEAR"),
    ]

    db = diverge(
        "both",
        setup,
        f"UPDATE notes SET title = 'the' WHERE id = 1; {index}",
        f"UPDATE notes SET body = 'nut' WHERE id = 1; {index}",
    )
    fails(lambda: call(db, "merge", "dev"), "1 conflict")

    call(db, "merge", "dev", "theirs")
    assert rows(db, "SELECT table_name, current, new FROM maniac_conflicts") == [
        ("s", '{"text":"THE FIG"}', '{"text":"A NUT"}')
    ]


@case
def unusual_triggers():
    """A merge copes with triggers that are new, read other tables, or cannot be understood."""
    create = "CREATE VIRTUAL TABLE s USING fts5(text);"
    add = "INSERT INTO notes VALUES ({}, 'a', '{}');"
    fill = "INSERT INTO s(rowid, text) VALUES (new.id, {})"
    remove = "DELETE FROM s WHERE rowid = old.id"

    # Only one side has created the index.
    sides = [
        create + triggers("s", fill.format("new.body"), remove) + add.format(1, "apple"),
        add.format(2, "pear"),
    ]
    for db in diverge("ours", "", *sides), diverge("theirs", "", *sides[::-1]):
        call(db, "merge", "dev")
        assert rows(db, "SELECT rowid, text FROM s") == [(1, "apple"), (2, "pear")]

    # The trigger reads another table, which both sides have changed.
    tags = "CREATE TABLE tags(name PRIMARY KEY, note) WITHOUT ROWID;" + triggers(
        "s", fill.format("(SELECT group_concat(name) FROM tags WHERE note = new.id)"), remove
    )
    tag = "INSERT INTO tags VALUES ('{}', 1); UPDATE notes SET id = id"
    db = diverge(
        "tags", create + tags + add.format(1, "fig"), tag.format("red"), tag.format("ripe")
    )
    for options in "dry run", "abort":
        value(db, "SELECT maniac_merge(name, ?) FROM maniac_branches WHERE name = 'dev'", options)
    assert rows(db, "SELECT * FROM s") == [("red,ripe",)]

    # The trigger computes the rowids, so the documents cannot follow a renumbered row.
    doubled = triggers(
        "s", "INSERT INTO s(rowid, text) VALUES (new.id * 2, new.body)", remove + " * 2"
    )
    db = diverge("unknown", create + doubled, add.format(1, "apple"), add.format(1, "pear"))
    fails(lambda: call(db, "merge", "dev", "theirs, renumber"), "unknown which documents")

    # A merge does not call a function of a schema that the connection distrusts.
    db = diverge(
        "untrusted",
        "",
        create + triggers("s", fill.format("spy()"), remove),
        add.format(1, "fig"),
    )
    calls = []
    db.create_function("spy", 0, lambda: calls.append(1))
    db.execute("PRAGMA trusted_schema = OFF")
    call(db, "merge", "dev", "ours")
    assert not calls
    assert value(db, "SELECT table_name FROM maniac_conflicts") == "s"


@case
def cost():
    """A merge of two edits changes only a small part of a large index."""
    by_column = triggers(
        "s", "INSERT INTO s VALUES (new.id, new.body)", "DELETE FROM s WHERE id = old.id"
    )
    for n, index in enumerate(
        [
            unstored("s", "content = notes"),
            "CREATE VIRTUAL TABLE s USING fts5(id UNINDEXED, body);" + by_column,
        ]
    ):
        os.mkdir(str(n))
        os.chdir(str(n))
        hub = open_store("hub")
        hub.executescript(f"""CREATE TABLE notes(id INTEGER PRIMARY KEY, title, body); {index}
            INSERT INTO notes SELECT i, i, printf('w%x w%x w%x', i * i, i * 7919, i % 97) FROM {numbers(30000)};
            INSERT INTO s(s) VALUES ('optimize'); SELECT maniac_push('origin')""")
        laptop = clone("laptop")

        hub.executescript("UPDATE notes SET body = 'edited' WHERE id = 1; SELECT maniac_push()")
        laptop.executescript(
            "UPDATE notes SET body = 'edited' WHERE id = 20000; SELECT maniac_pull()"
        )

        assert value(laptop, "SELECT count(*) FROM s('edited')") == 2
        assert call(laptop, "push")["bytes"] < 30_000
        os.chdir("..")


run_case(globals())
