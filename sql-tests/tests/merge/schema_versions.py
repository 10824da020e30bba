"""Clones and branches that upgrade separately. Plain SQLite gives the expected rows."""

import itertools
import os
import sqlite3
import tempfile

from branching import assert_same, call, dump, open_store, rows
from cases import case, run_case
from harness import fails, value

SETUP = """CREATE TABLE item(id TEXT PRIMARY KEY, name TEXT, price INT);
INSERT INTO item VALUES ('a', 'apple', 1), ('b', 'bread', 2), ('c', 'cocoa', 3), ('d', 'dates', 4), ('e', 'endive', 5), ('f', 'fig', 6);
PRAGMA user_version = 1;"""
EDITS = [
    "INSERT INTO item VALUES ('x', 'xigua', 7); UPDATE item SET price = 9 WHERE id = 'a'; DELETE FROM item WHERE id = 'b';",
    """INSERT INTO item VALUES ('y', 'yam', 8); UPDATE item SET name = 'apricot' WHERE id = 'a';
    UPDATE item SET price = 11 WHERE id = 'c'; DELETE FROM item WHERE id = 'd';""",
]
REBUILD = """CREATE TABLE new(id TEXT PRIMARY KEY, cents INT NOT NULL, name TEXT); INSERT INTO new SELECT id, price * 100, name FROM item;
    DROP TABLE item; ALTER TABLE new RENAME TO item"""
CONVERT = "UPDATE item SET price = price * 100"
# Each upgrade has a table and a column to edit afterwards, and a query.
UPGRADES = [
    (CONVERT, "item SET price", "* FROM item"),
    (REBUILD.replace("cents", "price"), "item SET price", "* FROM item"),
    ("ALTER TABLE item RENAME name TO title; ALTER TABLE item RENAME TO goods", "goods SET price", "* FROM goods"),
    ("INSERT INTO item VALUES ('seed', 'salt', 0)", "item SET price", "* FROM item"),
    ("""CREATE VIRTUAL TABLE search USING fts5(name, content = item); INSERT INTO search(search) VALUES ('rebuild')""",
     "item SET price", "name FROM search('xigua OR yam OR apricot OR bread OR dates')"),
]  # fmt: skip
HOME = os.getcwd()


def clone(name):
    """Clones the origin into a new store, and opens it."""
    call(sqlite3.connect(":memory:"), "clone", "origin", f"{name}.maniac")
    return open_store(name)


def devices(setup=SETUP):
    """Moves to a new folder, and returns connections to a pushed store and to its clone."""
    os.chdir(tempfile.mkdtemp(dir=HOME))
    first = open_store("a")
    first.executescript(f"{setup}; SELECT maniac_push('origin')")
    return first, clone("b")


def stamped(number, sql):
    """Returns a transaction that runs `sql`, and sets the schema's version to `number`."""
    return f"BEGIN; {sql}; PRAGMA user_version = {number}; COMMIT;"


def sync(*clones):
    """Lets each clone in turn pull without a conflict, and push."""
    for db in clones:
        assert call(db, "pull")["conflicts"] == 0
        call(db, "push")


def assert_as_plain(db, script, query="* FROM item"):
    """Checks that `query` returns the same rows as on plain SQLite after `script`."""
    plain = sqlite3.connect(":memory:")
    plain.executescript(script)
    actual, expected = (sorted(map(repr, rows(one, f"SELECT {query}"))) for one in (db, plain))
    assert actual == expected, (script, actual, expected)


def assert_refused(db, message):
    """Checks that a pull fails with `message` under every policy, and changes nothing."""
    before = dump(db)
    for policy in "abort", "ours", "theirs":
        fails(lambda policy=policy: call(db, "pull", policy), message)
    assert_same(db, before)


@case
def same_upgrade():
    """A pull waits until both clones have run an upgrade, and then keeps the edits of both."""
    scripts = [(stamped(2, sql), *rest) for sql, *rest in UPGRADES]
    scripts += [(f"{sql}; PRAGMA user_version = 2;", *rest) for sql, *rest in UPGRADES[1:3]]
    scripts += [(f"{sql};", *rest) for sql, *rest in UPGRADES[1:3]]

    for (upgrade, column, query), edits in itertools.product(scripts, [EDITS, EDITS[::-1]]):
        print(upgrade, edits)
        a, b = devices()
        later = [
            f"UPDATE {column} = {new} WHERE id = '{key}';" for key, new in [("e", 5), ("f", 77)]
        ]
        a.executescript(edits[0] + upgrade + later[0] + "SELECT maniac_push()")
        b.executescript(edits[1])
        assert_refused(b, "upgrade first")

        b.executescript(upgrade + later[1])
        sync(b, a)
        assert_as_plain(b, "".join([SETUP, *edits, upgrade, *later]), query)
        assert_same(a, b)


@case
def undecided_upgrades():
    """Each upgrade is a conflict. It merges with the options, and the corrections of what is listed."""
    for upgrade, reason, options, correction, query in [
        (stamped(2, REBUILD), "different results", ["abort", '{"item.price": "cents"}'], "", "* FROM item"),
        (stamped(2, "ALTER TABLE item RENAME price TO cost; ALTER TABLE item RENAME TO goods"),
         "different results", ["abort", '{"item.price": "cost"}'], "", "* FROM goods"),
        (stamped(2, "ALTER TABLE item ADD slug; UPDATE item SET slug = upper(name)"), "1 conflict", ["ours"], "", "* FROM item"),
        (stamped(2, "ALTER TABLE item ADD uid; UPDATE item SET uid = hex(randomblob(8))"),
         "item.uid=theirs", ["item.uid=theirs"], "", "id, name, price, length(uid) FROM item"),
        (stamped(2, "INSERT INTO item VALUES (hex(randomblob(8)), 'sugar', 0)"),
         "on one side only", ["theirs"], "DELETE FROM item WHERE id = (SELECT max(key ->> 'id') FROM maniac_conflicts)", "name, price FROM item"),
        (stamped(2, "CREATE TABLE cents(id PRIMARY KEY REFERENCES item ON DELETE CASCADE, n); INSERT INTO cents SELECT id, price * 100 FROM item"),
         "on one side only", ["theirs"], "UPDATE cents SET n = 1100 WHERE id IN (SELECT key ->> 'id' FROM maniac_conflicts WHERE current LIKE '%1100%')", "* FROM cents"),
        (f"{CONVERT}; PRAGMA user_version = 2;", "4 conflicts", ["item.price=max, ours"], "DELETE FROM item WHERE id = 'b'", "* FROM item"),
    ]:  # fmt: skip
        print(upgrade)
        a, b = devices()
        a.executescript(EDITS[0] + upgrade + "SELECT maniac_push()")
        b.executescript(EDITS[1] + upgrade)

        fails(lambda b=b: call(b, "pull"), reason)

        call(b, "pull", *options)
        b.executescript(correction)
        sync(b, a)
        assert_as_plain(a, "".join([SETUP, *EDITS, upgrade]), query)


@case
def orders_of_upgrades():
    """Clones converge whichever of them upgrades or syncs first."""
    two = stamped(2, CONVERT)
    three = stamped(3, UPGRADES[1][0])
    between = "UPDATE item SET price = 42 WHERE id = 'e';"

    # One clone is two upgrades ahead. The other one, or a new clone in its place, must catch up.
    for is_lost in False, True:
        a, b = devices()
        a.executescript(EDITS[0] + two + between + three)
        b.executescript(EDITS[1] + "SELECT maniac_push()")
        assert_refused(a, "on the clone that pushed last, or on a new clone")

        if is_lost:
            b = clone("spare")
        b.executescript(two + "SELECT maniac_push()")
        assert_refused(a, "user_version is 3 here and 2 in the origin")

        b.executescript(three)
        sync(b, a, b)
        assert_as_plain(b, "".join([SETUP, *EDITS, two, between, three]))

    # Three clones that have each upgraded sync in every order.
    for order in itertools.permutations(range(3)):
        clones = [*devices(), clone("c")]
        edits = [*EDITS, between]
        for db, edit in zip(clones, edits, strict=True):
            db.executescript(edit + two)
        sync(*[clones[n] for n in order * 2])
        for db in clones:
            assert_as_plain(db, "".join([SETUP, *edits, two]))


@case
def unexplained_differences():
    """A difference between two runs of an upgrade is a conflict, unless the edits explain it."""
    # The upgrade computes a value from two columns, and each clone has edited one of them.
    joined = stamped(2, "ALTER TABLE item ADD label; UPDATE item SET label = length(name) + price")
    for policy, label in ("ours", 8), ("theirs", 14):
        a, b = devices()
        a.executescript(EDITS[0] + joined + "SELECT maniac_push()")
        b.executescript(EDITS[1] + joined)
        fails(lambda b=b: call(b, "pull"), "1 conflict")

        call(b, "pull", policy)
        assert rows(b, "SELECT * FROM item WHERE id = 'a'") == [("a", "apricot", 9, label)]
        assert rows(b, "SELECT origin, local FROM maniac_resolved_conflicts") == [
            ('{"label":14}', '{"label":8}')
        ]

    # One clone's upgrade has inserted a row that the other's has not.
    a, b = devices()
    a.executescript(EDITS[0] + stamped(2, CONVERT) + "SELECT maniac_push()")
    b.executescript(stamped(2, CONVERT + "; INSERT INTO item VALUES ('hidden', 'honey', 1)"))
    fails(lambda: call(b, "pull"), "1 conflict")

    # The upgrade computes equal values from different rows of another table.
    a, b = devices(SETUP + "CREATE TABLE sale(id TEXT PRIMARY KEY, item REFERENCES item)")
    count = stamped(
        2,
        "ALTER TABLE item ADD sold; UPDATE item SET sold = (SELECT count(*) FROM sale WHERE item = item.id)",
    )
    a.executescript(f"INSERT INTO sale VALUES ('first', 'a'); {count} SELECT maniac_push()")
    b.executescript(f"INSERT INTO sale VALUES ('second', 'a'); {count}")
    fails(lambda: call(b, "pull"), "1 conflict", "may have computed these values")


@case
def pruned_history():
    """Edits before an upgrade merge after the log is pruned, and their conflicts are found."""
    prune = "SELECT maniac_retain(0); SELECT maniac_gc(); SELECT maniac_gc();"
    a, b = devices()
    a.executescript(EDITS[0] + prune + stamped(2, CONVERT) + "SELECT maniac_push()")
    b.executescript(EDITS[1] + prune + stamped(2, CONVERT))
    sync(b)
    assert_as_plain(b, "".join([SETUP, *EDITS, CONVERT]))

    a, b = devices()
    a.executescript(
        "UPDATE item SET price = 9 WHERE id = 'a';"
        + stamped(2, CONVERT)
        + prune
        + "SELECT maniac_push()"
    )
    b.executescript("UPDATE item SET price = 8 WHERE id = 'a';" + stamped(2, CONVERT))
    fails(lambda: call(b, "pull"), "1 conflict")


@case
def rules_across_an_upgrade():
    """The rules local, renumber and sum apply to the edits before and after an upgrade."""
    a, b = (
        devices("""CREATE TABLE note(id INTEGER PRIMARY KEY, text, views); INSERT INTO note VALUES (1, 'first', 10), (2, 'second', 0);
        CREATE TABLE device(name); SELECT maniac_merge_rule('device', 'local');
        SELECT maniac_merge_rule('note', 'renumber'), maniac_merge_rule('note.views', 'sum')""")
    )
    upgrade = "CREATE TABLE size(note INTEGER PRIMARY KEY REFERENCES note, n); INSERT INTO size SELECT id, length(text) FROM note"
    view = "UPDATE note SET views = views + 1 WHERE id = 1;"
    for db, text in (a, "on a"), (b, "on the other"):
        db.execute("INSERT INTO device VALUES (?)", [text])
        db.executescript(
            f"{view} INSERT INTO note VALUES (NULL, '{text}', 0); {stamped(2, upgrade)} {view}"
        )

    sync(a, b)

    assert [rows(db, "SELECT * FROM device") for db in (b, clone("c"))] == [[("on the other",)], []]
    assert rows(b, "SELECT id, views, n FROM note JOIN size ON note = id") == [
        (1, 14, 5),
        (2, 0, 6),
        (3, 0, 4),
        (4, 0, 12),
    ]


@case
def automatic_ids():
    """Rows with automatic ids are renumbered across an upgrade, or are listed as conflicts."""
    setup = """CREATE TABLE note(id INTEGER PRIMARY KEY, text); CREATE VIRTUAL TABLE search USING fts5(text);
        CREATE TRIGGER i AFTER INSERT ON note BEGIN INSERT INTO search(rowid, text) VALUES (new.id, new.text); END;
        CREATE TRIGGER u AFTER UPDATE ON note BEGIN UPDATE search SET text = new.text WHERE rowid = new.id; END;
        CREATE TRIGGER d AFTER DELETE ON note BEGIN DELETE FROM search WHERE rowid = old.id; END;
        INSERT INTO note(text) VALUES ('one'), ('two'), ('three'), ('four');"""
    edits = [
        "INSERT INTO note(text) VALUES ('five'), ('six'); UPDATE note SET text = 'first' WHERE id = 1;",
        "INSERT INTO note(text) VALUES ('seven'); DELETE FROM note WHERE id = 2;",
    ]
    indexed = "note.text, search.text FROM search LEFT JOIN note ON id = search.rowid"
    upgrades = [
        "ALTER TABLE note ADD colour",
        "UPDATE note SET text = upper(text)",
        "INSERT INTO note(text) VALUES ('welcome')",
        "CREATE TABLE body(id INTEGER PRIMARY KEY, note REFERENCES note, text); INSERT INTO body SELECT NULL, * FROM note",
    ]

    for upgrade, order in itertools.product(upgrades, [edits, edits[::-1]]):
        print(upgrade, order)
        a, b = devices(setup)
        a.executescript(order[0] + stamped(2, upgrade) + "SELECT maniac_push()")
        b.executescript(order[1] + stamped(2, upgrade))

        if "INSERT" in upgrade:
            # The upgrade's rows have other ids on each side.
            fails(lambda b=b: call(b, "pull", "renumber"), "the upgrade")
        call(b, "pull", "renumber, theirs" if "INSERT" in upgrade else "renumber")

        if "body" in upgrade:
            wrong = rows(
                b,
                "SELECT body.id FROM body LEFT JOIN note ON note = note.id WHERE body.text IS NOT note.text",
            )
            assert set(wrong) <= set(
                rows(b, "SELECT key ->> 'id' FROM maniac_conflicts WHERE table_name = 'body'")
            )
            assert rows(b, "SELECT id FROM note EXCEPT SELECT note FROM body") == []
            continue
        b.execute("DELETE FROM note WHERE id IN (SELECT key ->> 'id' FROM maniac_conflicts)")
        assert_as_plain(b, "".join([setup, *order, upgrade]), indexed)
        b.execute("INSERT INTO search(search) VALUES ('integrity-check')")


@case
def lookup_tables():
    """A lookup table that each side has numbered differently merges by its unique column."""
    extract = """CREATE TABLE kind(id INTEGER PRIMARY KEY, name UNIQUE); INSERT INTO kind(name) SELECT DISTINCT kind FROM pet;
        ALTER TABLE pet ADD kind_id REFERENCES kind; UPDATE pet SET kind_id = (SELECT id FROM kind WHERE name = kind);
        ALTER TABLE pet DROP kind"""
    setup = "CREATE TABLE pet(id INTEGER PRIMARY KEY, kind); INSERT INTO pet(kind) VALUES ('cat'), ('dog'), ('cat'), ('eel');"
    edits = [
        "UPDATE pet SET kind = 'ant' WHERE id = 1;",
        "UPDATE pet SET kind = 'bee' WHERE id = 3; INSERT INTO pet VALUES (9, 'dog');",
        "DELETE FROM pet WHERE id = 2;",
    ]
    later = (
        "INSERT INTO kind(name) VALUES ('fox'); INSERT INTO pet VALUES (20, last_insert_rowid());"
    )

    for (first, second), way in itertools.product(
        itertools.permutations(edits, 2), ["ours", "theirs", "branch"]
    ):
        print(first, second, way)
        a, b = devices(setup)
        if way == "branch":
            call(b, "branch_create", "dev")
            a = open_store("b", "dev")
        a.executescript(first + stamped(2, extract))
        b.executescript(second + stamped(2, extract) + later)

        if way == "branch":
            call(b, "merge_rule", "kind", "identified by (name)")
            call(b, "merge", "dev")
        else:
            sync(a)
            fails(lambda b=b: call(b, "pull"), "numbered its rows differently")
            assert call(b, "pull", f"{way}, dry run")["conflicts"] > 0
            assert call(b, "pull", "kind=identified by (name)")["conflicts"] == 0, rows(
                b, "SELECT * FROM maniac_conflicts"
            )

        assert_as_plain(
            b,
            f"{setup}{first}{second}{extract};{later}",
            "pet.id, name FROM pet LEFT JOIN kind ON kind_id = kind.id",
        )


@case
def bookkeeping():
    """Each migration tool's own table tells a merge which upgrades a side has run."""
    for table, columns, row in [
        (
            "django_migrations",
            "id INTEGER PRIMARY KEY AUTOINCREMENT, app, name, applied",
            "NULL, 'shop', {}, random()",
        ),
        ("alembic_version", "version_num PRIMARY KEY", "{}"),
        ("schema_migrations", "version, dirty", "{}, 0"),
        (
            "goose_db_version",
            "id INTEGER PRIMARY KEY, version_id, is_applied, tstamp",
            "NULL, {}, 1, random()",
        ),
        ("__drizzle_migrations", "id SERIAL PRIMARY KEY, hash, created_at", "NULL, 'hash', {}"),
        (
            "_prisma_migrations",
            "id TEXT PRIMARY KEY, migration_name, finished_at, rolled_back_at",
            "random(), {}, random(), NULL",
        ),
    ]:
        record = f"INSERT INTO {table} VALUES ({row});"
        a, b = devices(f"{SETUP} CREATE TABLE {table}({columns}); {record.format(1)}")
        upgrade = f"BEGIN; {CONVERT}; {record.format(2)} COMMIT;"
        a.executescript(EDITS[0] + upgrade + "SELECT maniac_push()")
        b.executescript(EDITS[1])
        assert_refused(b, "2 is recorded only in the origin")

        b.executescript(upgrade)
        call(b, "pull", "renumber")
        assert dump(b)[table] == dump(a)[table]
        assert_as_plain(b, "".join([SETUP, *EDITS, CONVERT]))

        # Different migrations on two branches are a conflict.
        call(b, "branch_create", "dev")
        dev = open_store("b", "dev")
        b.execute(record.format(3))
        dev.execute(record.format(4))
        fails(
            lambda b=b: call(b, "merge", "dev", "renumber"), "both branches have applied migrations"
        )

        call(b, "merge", "dev", "theirs, renumber")
        assert dump(b)[table] == dump(dev)[table]


@case
def branches():
    """Branches wait for each other's upgrades as clones do."""
    main = open_store()
    main.executescript(SETUP + "SELECT maniac_branch_create('dev');" + EDITS[0])
    dev = open_store(branch="dev")
    dev.executescript(EDITS[1] + stamped(2, CONVERT))
    fails(lambda: call(main, "merge", "dev"), "upgrade first")
    fails(lambda: call(dev, "merge", "main"), "upgrade first")

    main.executescript(stamped(2, CONVERT))
    call(main, "merge", "dev")
    assert_as_plain(main, "".join([SETUP, *EDITS, CONVERT]))

    # No policy drops a row that lacks a value for a new NOT NULL column.
    dev.executescript(f"SELECT maniac_merge('main'); {REBUILD}")
    main.execute("INSERT INTO item VALUES ('new', 'nut', 1)")
    for db, source, policy in (main, "dev", "theirs"), (dev, "main", "ours"):
        fails(
            lambda arguments=(db, "merge", source, policy): call(*arguments), "item.cents=default 0"
        )
        assert 'lack a value for the NOT NULL column "cents"' in str(
            rows(db, "SELECT reason FROM maniac_conflicts")
        )
    assert value(main, "SELECT name FROM item WHERE id = 'new'") == "nut"


run_case(globals())
