"""Merge rules, counters that triggers keep, and local tables."""

import contextlib
import itertools
import random
import sqlite3

from branching import SCALE, SEED, assert_sound, call, numbers, open_store, rows
from cases import case, run_case
from harness import fails, value

NAMES = (f"s{n}" for n in itertools.count())


def rule(target, text):
    """Returns SQL to append that declares a merge rule."""
    return f"; SELECT maniac_merge_rule('{target}', '{text}');"


def run(db, script):
    """Runs a script with foreign keys enforced, and returns `db`."""
    db.executescript(
        f"PRAGMA synchronous = OFF; PRAGMA foreign_keys = ON; PRAGMA secure_delete = OFF; {script}"
    )
    return db


def diverge(setup, ours, theirs):
    """Returns main, after it and the branch b have run their scripts."""
    name = next(NAMES)
    db = run(open_store(name), f"{setup}; SELECT maniac_branch_create('b'); {ours}")
    run(open_store(name, "b"), theirs).close()
    return db


def devices(setup, count=2):
    """Returns connections to `count` clones of a new store that has run `setup`."""
    names = list(itertools.islice(NAMES, count))
    first = run(open_store(names[0]), setup)
    call(first, "push", f"origin-{names[0]}")
    for name in names[1:]:
        call(first, "clone", f"origin-{names[0]}", f"{name}.maniac")
    return [first] + [run(open_store(name), "") for name in names[1:]]


def sync(*clones, policy="abort"):
    """Lets each clone in turn pull and push."""
    for db in clones:
        call(db, "pull", policy)
        call(db, "push")


def check(setup, ours, theirs, query, expected, under_theirs=None):
    """Merges in both directions. With `under_theirs`, a policy is needed, and decides the result."""
    for sides, policies in (
        ((ours, theirs), ("ours", "theirs")),
        ((theirs, ours), ("theirs", "ours")),
    ):
        if under_theirs:
            outcomes = zip(policies, (expected, under_theirs), strict=True)
        else:
            outcomes = [("abort", expected)]

        for policy, expected_row in outcomes:
            db = diverge(setup, *sides)
            if under_theirs:
                fails(lambda db=db: call(db, "merge", "b"), "conflict")
            call(db, "merge", "b", policy)
            assert rows(db, query) == [expected_row], (setup, sides, policy, rows(db, query))
    return db


@case
def smoke_columns():
    """The rules sum, max, min and newest combine two updates, or leave the choice to a policy."""
    table = (
        "CREATE TABLE t(id INTEGER PRIMARY KEY, a, b, at); INSERT INTO t VALUES (1, 10, NULL, 0)"
    )
    add = rule("t.a", "sum") + rule("T.B", "sum")
    newest = rule("t", "newest by at")
    largest = 2**63 - 1

    # A case with two expected rows needs a policy. They are the results of "ours" and "theirs".
    for rules, ours, theirs, *expected in [
        ("", "a = 1, at = 1", "b = 2, at = 2", (1, 2, 1), (1, 2, 2)),
        (add, "a = 11, b = 1", "a = 11, b = 0.5", (12, 1.5, 0)),
        (add, "a = 11, at = 1", "a = 7, at = 2", (8, None, 1), (8, None, 2)),
        (add, "a = NULL", "a = 11", (None, None, 0), (11, None, 0)),
        (add, f"a = {largest}", "a = 11", (largest, None, 0), (11, None, 0)),
        (add, f"a = {largest}", "a = 9", (largest - 1, None, 0)),
        (
            rule("t.a", "max") + rule("t.b", "min"),
            "a = 1, b = 'x'",
            "a = 1.5, b = 'y'",
            (1.5, "x", 0),
        ),
        (rule("t.a", "max"), "a = 1", "a = 'x'", (1, None, 0), ("x", None, 0)),
        (newest, "a = 1, at = 1", "a = 2, at = 1", (1, None, 1), (2, None, 1)),
        (newest + add, "a = 11, at = 1", "a = 11, at = 2", (12, None, 2)),
        (newest, "a = 1, b = 1, at = 1", "a = 2, at = 2", (2, 1, 2)),
    ]:
        db = check(
            table + rules,
            f"UPDATE t SET {ours}",
            f"UPDATE t SET {theirs}",
            "SELECT a, b, at FROM t",
            *expected,
        )
    assert rows(db, "SELECT new ->> 'a', current, resolution FROM maniac_conflicts") == [
        (1, '{"a":2}', "omitted")
    ]

    # A rule applies even if only one branch has declared it.
    check(table, "UPDATE t SET a = 11" + add, "UPDATE t SET a = 11", "SELECT a FROM t", (12,))


@case
def smoke_inserts():
    """The rules also combine two inserts of a key, unless it is a rowid or both made the table."""
    for key, ours, theirs, *expected in [
        ("TEXT", "1, 'x', 0", "1, 'x', 0", (2, "x", 0)),
        ("TEXT", "1, 'x', 1", "2, 'y', 2", (3, "y", 2)),
        ("TEXT", "1, 'x', 1", "2, 'y', 1", (3, "x", 1), (3, "y", 1)),
        ("INTEGER", "1, 'x', 1", "2, 'y', 2", (1, "x", 1), (2, "y", 2)),
    ]:
        table = (
            f"CREATE TABLE t(id {key} PRIMARY KEY, n, v, at)"
            + rule("t.n", "sum")
            + rule("t", "newest by at")
        )
        check(
            table,
            f"INSERT INTO t VALUES (1, {ours})",
            f"INSERT INTO t VALUES (1, {theirs})",
            "SELECT n, v, at FROM t",
            *expected,
        )

    seed = f"BEGIN; {table} INSERT INTO t VALUES (1, 5, 'x', 0); COMMIT"
    check("CREATE TABLE other(a)", seed, seed, "SELECT n FROM t", (5,))


@case
def smoke_stale_rules():
    """A rule whose table or column does not exist is an error that says what is missing."""
    table = "CREATE TABLE t(id INTEGER PRIMARY KEY, n, s TEXT); INSERT INTO t VALUES (1, 0, '')"
    db = diverge(
        table + rule("t.n", "sum"),
        "UPDATE t SET n = 1",
        "ALTER TABLE t RENAME n TO m; UPDATE t SET m = 1",
    )

    for target, text, message in [
        ("u.n", "sum", "no such"),
        ("t.x", "max", "no column x"),
        ("t.n", "mean", "is none of"),
    ]:
        fails(
            lambda script=f"SELECT maniac_merge_rule('{target}', '{text}')": db.execute(script),
            message,
        )

    # A renamed column blocks merges and pushes until its rule is replaced.
    fails(lambda: call(db, "merge", "b", "theirs"), "t has no column n")

    run(db, "ALTER TABLE t RENAME n TO m")
    fails(lambda: call(db, "push", "origin"), "maniac_merge_rule('t.n', NULL)")

    run(db, "SELECT maniac_merge_rule('t.n', NULL)" + rule("t.m", "sum"))
    call(db, "merge", "b")
    assert value(db, "SELECT m FROM t") == 2

    # The same holds if one branch drops the column, and the other declares the rule.
    db = diverge(table, "ALTER TABLE t DROP n", rule("t.n", "sum"))
    fails(lambda: call(db, "merge", "b"), 'merge rule "t.n": t has no column n')


@case
def counters():
    """A counter that triggers maintain is either right after a merge or listed as a conflict."""

    def schema(insert, delete, start=0):
        return f"""CREATE TABLE p(id INTEGER PRIMARY KEY, n CHECK (n >= 0)); CREATE TABLE c(id TEXT PRIMARY KEY, p, n);
            CREATE TRIGGER i AFTER INSERT ON c BEGIN {insert}; END; CREATE TRIGGER d AFTER DELETE ON c BEGIN {delete}; END;
            INSERT INTO p VALUES (1, {start}); INSERT INTO c VALUES ('x', 1, 3)"""

    up = "UPDATE p SET n = n + new.n WHERE id = new.p"
    down = "UPDATE p SET n = n - old.n WHERE id = old.p"
    total = "UPDATE p SET n = (SELECT ifnull(sum(n), 0) FROM c WHERE p = new.p) WHERE id = new.p"
    upsert = "INSERT INTO p VALUES (new.p, new.n) ON CONFLICT (id) DO UPDATE SET n = n + new.n"
    a = "INSERT INTO c VALUES ('a', 1, 1);"
    b = "INSERT INTO c VALUES ('b', 1, 1);"
    delete = "DELETE FROM c WHERE id = 'x';"
    add = rule("p.n", "sum")
    restock = "UPDATE p SET n = n + 10;"

    # Independent changes add up by the rule. Without it, and after an overlap, a conflict is listed.
    for triggers in (up, down), (upsert, down), (total, total.replace("new", "old")):
        check(schema(*triggers) + add, a, b, "SELECT n FROM p", (5,))
        db = check(schema(*triggers), a, b, "SELECT n FROM p", (4,), (4,))
        assert rows(db, "SELECT rules FROM maniac_conflicts") == [('["p.n=sum"]',)]
        for ours, theirs in (
            (a, a),
            (delete, delete),
            (a + delete, b + delete),
            (a, "INSERT INTO c VALUES ('a', 1, 2)"),
        ):
            db = diverge(schema(*triggers) + add, ours, theirs)
            fails(lambda db=db: call(db, "merge", "b"), "conflict")

            call(db, "merge", "b", "theirs")
            assert ("p", "counter") in rows(db, "SELECT table_name, kind FROM maniac_conflicts")
    check(schema(up, down, 100) + add, delete + restock, restock + a, "SELECT n FROM p", (121,))
    # A row survives its deletion through an update that the triggers do not read.
    setup = schema(up, down) + add + "ALTER TABLE c ADD memo"
    check(
        setup,
        delete,
        "UPDATE c SET memo = 1",
        "SELECT table_name FROM maniac_conflicts WHERE kind = 'counter'",
        ("p",),
        ("p",),
    )


def counting(child, reference, parent, column, amount="1"):
    """Returns the script that keeps a counter, and its table, column and correct value in SQL."""

    def step(sign, row):
        return f"UPDATE {parent} SET {column} = {column} {sign} {amount.format(row)} WHERE id = {row}.{reference};"

    bodies = {
        "INSERT": step("+", "new"),
        "DELETE": step("-", "old"),
        "UPDATE": step("-", "old") + step("+", "new"),
    }
    triggers = (
        f"CREATE TRIGGER {column}_{event} AFTER {event} ON {child} BEGIN {body} END"
        for event, body in bodies.items()
    )
    right = f"(SELECT total({amount.format('c')}) FROM {child} c WHERE {reference} = {parent}.id)"
    return ";".join(triggers) + rule(f"{parent}.{column}", "sum"), (parent, column, right)


@case
def random_counters_are_right_or_listed():
    """After every pull, each counter is right or is listed, through cascades, united rows and new ids."""
    counted = [
        counting("notes", "folder", "folders", "note_count"),
        counting("notes", "folder", "folders", "all_tags", "{}.tag_count"),
        counting("links", "note", "notes", "tag_count"),
        counting("links", "tag", "tags", "uses"),
    ]
    generator = random.Random(SEED)
    conflicts = 0
    for action in "CASCADE", "SET NULL", "RESTRICT":
        tables = f"""CREATE TABLE folders(id INTEGER PRIMARY KEY, note_count DEFAULT 0 CHECK (note_count >= 0), all_tags DEFAULT 0);
            CREATE TABLE notes(id INTEGER PRIMARY KEY, folder INT REFERENCES folders ON DELETE {action}, tag_count DEFAULT 0);
            CREATE TABLE tags(id INTEGER PRIMARY KEY, name UNIQUE, uses DEFAULT 0 CHECK (uses >= 0));
            CREATE TABLE links(note INT REFERENCES notes ON DELETE CASCADE, tag INT REFERENCES tags ON DELETE CASCADE,
                PRIMARY KEY (note, tag)); CREATE TABLE mine(n)""" + rule("mine", "local")
        rules = "".join(rule(table, "renumber") for table in ("folders", "notes", "tags"))
        rules += rule("tags", "identified by (name)")
        clones = devices(tables + rules + "".join(script for script, _ in counted), 3)
        written = [0] * 3

        for _ in range(int(40 * SCALE)):
            for db in clones * 2:
                folder, note, tag = (
                    generator.choice(rows(db, f"SELECT id FROM {table} ORDER BY 1") or [(0,)])[0]
                    for table in ("folders", "notes", "tags")
                )
                writes = [
                    "INSERT INTO folders DEFAULT VALUES",
                    f"INSERT INTO tags(name) VALUES ({generator.randrange(4)})",
                    *[
                        f"INSERT INTO notes(folder) VALUES ({folder})",
                        f"UPDATE notes SET folder = {folder} WHERE id = {note}",
                    ]
                    * 2,
                    *[f"INSERT INTO links VALUES ({note}, {tag})"] * 4,
                    f"DELETE FROM links WHERE note = {note}",
                    f"DELETE FROM links WHERE note = {note}; DELETE FROM notes WHERE id = {note}",
                    f"DELETE FROM folders WHERE id = {folder}",
                    f"DELETE FROM tags WHERE id = {tag}",
                ]
                with contextlib.suppress(sqlite3.IntegrityError):
                    db.executescript(generator.choice(writes))

            # One clone writes a local row, and syncs.
            n = generator.randrange(3)
            db = run(clones[n], f"INSERT INTO mine VALUES ({n})")
            written[n] += 1
            sync(db, policy=generator.choice(["ours", "theirs"]))

            listed = rows(db, "SELECT key ->> 'name' FROM maniac_conflicts WHERE kind = 'counter'")
            conflicts += bool(listed)
            assert rows(db, "SELECT n FROM mine") == [(n,)] * written[n]
            for _, (table, column, right) in counted:
                assert (column,) in listed or rows(
                    db, f"SELECT * FROM {table} WHERE {column} <> {right}"
                ) == [], (column, rows(db, "SELECT * FROM maniac_conflicts"))

            # Repair the counters, so that the next round starts with right ones.
            db.execute("PRAGMA ignore_check_constraints = ON")
            for _, (table, column, right) in counted[::-1]:
                db.execute(
                    f"UPDATE {table} SET {column} = CAST({right} AS INT) WHERE {column} <> {right}"
                )
            sync(run(db, "PRAGMA ignore_check_constraints = OFF"))
    assert 0 < conflicts < 80 * SCALE, conflicts


LOCAL = """CREATE TABLE notes(id INTEGER PRIMARY KEY, text); INSERT INTO notes VALUES (1, 'shared');
CREATE TABLE drafts(id INTEGER PRIMARY KEY AUTOINCREMENT, text UNIQUE, note INT REFERENCES notes ON DELETE CASCADE)"""
LOCAL += rule("drafts", "local") + rule("notes", "renumber")
MANY = f"INSERT INTO drafts(text) SELECT 'secret' || hex(randomblob(200)) FROM {numbers(500)};"


@case
def local_tables():
    """The rows of a local table never leave their clone, and pulls do not change them."""
    one, other = devices(LOCAL + MANY + "DELETE FROM drafts WHERE id > 100")
    assert b"secret" not in other.serialize()
    assert b"shared" in other.serialize()

    run(other, "INSERT INTO drafts(text) VALUES ('mine')")
    for db in one, other:
        assert rows(db, "SELECT has_unpushed, has_unmerged FROM maniac_origin") == [(0, 0)]
        assert not call(db, "push")["pushed"]

    # A fast-forward keeps the local rows.
    sync(run(other, "UPDATE notes SET text = 'edited'"))
    before = rows(one, "SELECT * FROM drafts, sqlite_sequence")
    assert call(one, "pull")["rows"] is None
    assert value(one, "SELECT text FROM notes") == "edited"
    assert rows(one, "SELECT * FROM drafts, sqlite_sequence") == before
    assert not call(one, "push")["pushed"]

    # A local reference follows a renumbered row.
    assert call(run(one, "INSERT INTO notes VALUES (2, 'one')"), "push")["bytes"] < 3000

    sync(run(other, "INSERT INTO notes VALUES (2, 'other'); UPDATE drafts SET note = 2"), one)
    assert rows(other, "SELECT * FROM drafts") == [(1, "mine", 3)]
    assert b"secret" not in other.serialize()

    # A merge of rows keeps the local AUTOINCREMENT counter too.
    sync(
        run(one, "UPDATE notes SET text = 1 WHERE id = 1"),
        run(other, "UPDATE notes SET text = 2 WHERE id = 2"),
    )
    sync(run(one, "DELETE FROM notes WHERE id = 3"))
    assert rows(one, "SELECT * FROM drafts, sqlite_sequence") == before

    # A policy resolves the deletion of a row that a local row refers to.
    fails(lambda: call(other, "pull"), "conflict")

    sync(other, one, policy="theirs")
    assert rows(other, "SELECT * FROM drafts") == []
    assert b"mine" not in one.serialize()
    assert_sound(one)
    assert_sound(other)

    # A merge of branches ignores the source's local rows too.
    db = diverge(
        LOCAL + "INSERT INTO drafts(text) VALUES ('mine')",
        "",
        f"DELETE FROM drafts; {MANY} DELETE FROM notes",
    )
    call(db, "merge", "b")
    assert rows(db, "SELECT text FROM drafts UNION ALL SELECT text FROM notes") == [("mine",)]


@case
def local_definitions():
    """The definition of a local table is shared, and its rule can be added and removed."""
    one, other = devices("CREATE TABLE t(k TEXT PRIMARY KEY); INSERT INTO t VALUES ('both')")
    sync(run(one, rule("t", "local") + "INSERT INTO t VALUES ('one')"), other)
    sync(run(other, "INSERT INTO t VALUES ('other'); ALTER TABLE t ADD v DEFAULT 7"), one, other)
    assert [rows(db, "SELECT * FROM t ORDER BY 1") for db in (one, other)] == [
        [("both", 7), (name, 7)] for name in ("one", "other")
    ]

    # A push is refused while the rule does not fit the schema.
    for change, undo, message in [
        ("ALTER TABLE t RENAME TO u", "ALTER TABLE u RENAME TO t", "there is no table t"),
        ("CREATE TABLE u(k REFERENCES t)", "DROP TABLE u", "u is not local"),
        ("CREATE VIRTUAL TABLE u USING fts5(k, content='t')", "DROP TABLE u", "u is not local"),
    ]:
        run(one, change)
        fails(lambda: call(one, "push"), message)
        run(one, undo)

    # Without the rule, the rows of both clones are shared.
    sync(one, run(other, "SELECT maniac_merge_rule('t', NULL)"), one, other)
    for db in one, other:
        assert rows(db, "SELECT k FROM t ORDER BY 1") == [("both",), ("one",), ("other",)]

    # A new definition that rejects the local rows fails the merge.
    rebuild = "DROP TABLE t; CREATE TABLE t(k PRIMARY KEY CHECK (k > 1)); INSERT INTO t VALUES (2)"
    db = diverge(
        "CREATE TABLE t(k PRIMARY KEY); INSERT INTO t VALUES (1)" + rule("t", "local"), "", rebuild
    )
    fails(lambda: call(db, "merge", "b", "theirs"), "local rows do not fit")


@case
def references():
    """As in beets and calibre, the schema has no foreign keys."""
    schema = """CREATE TABLE albums(id INTEGER PRIMARY KEY, name UNIQUE);
        CREATE TABLE items(title PRIMARY KEY, album_id INT); INSERT INTO albums VALUES (1, 'old')"""
    declared = rule("items.album_id", "references albums")
    renumber = rule("albums", "renumber")

    def add(album, title):
        return f"INSERT INTO albums(name) VALUES ('{album}'); INSERT INTO items VALUES ('{title}', last_insert_rowid())"

    reuse = f"DELETE FROM albums; {add('A', 'a')}"
    refer = "INSERT INTO items VALUES ('b', 1)"
    query = "SELECT title, name FROM items LEFT JOIN albums ON id = album_id ORDER BY 1"

    for first, second, policy, expected in [
        (add("A", "a"), add("B", "b"), "abort", ["A", "B"]),
        (
            add("A", "a"),
            f"INSERT INTO albums VALUES (2, 'C'); {add('A', 'b')}",
            "theirs, albums=identified by (name)",
            ["A", "A"],
        ),
        (reuse, refer, "theirs", ["A", "old"]),
        ("INSERT INTO items VALUES ('a', 0)", refer, "abort", [None, "old"]),
    ]:
        one, other = devices(schema + renumber)
        sync(run(one, first + declared), run(other, second), one, policy=policy)
        assert rows(one, query) == list(zip("ab", expected, strict=True)), (
            first,
            second,
            rows(one, query),
        )

    fails(lambda: call(diverge(schema + declared, reuse, refer), "merge", "b"), "reused its id")
    fails(
        lambda: run(one, rule("albums.name", "references items")),
        "no table items with an INTEGER PRIMARY KEY",
    )
    fails(lambda: call(run(one, rule("albums", "local")), "push"), "albums is local")


@case
def compacted_ids():
    """As in buku, the transaction that deletes a row gives its id to another one."""
    schema = "CREATE TABLE t(id INTEGER PRIMARY KEY, url UNIQUE, tag); INSERT INTO t(url) VALUES ('a'), ('b'), ('c')"
    moves = [("id = 1 WHERE id = 3", "a"), ("id = id - 1", "b")]
    for rules, (move, url), order in itertools.product(["", rule("t", "renumber")], moves, [1, -1]):
        clones = devices(schema + rules)
        run(clones[0], f"BEGIN; DELETE FROM t WHERE id = 1; UPDATE t SET {move}; COMMIT")
        run(clones[1], f"UPDATE t SET tag = url WHERE url = '{url}'")

        fails(lambda clones=clones[::order]: sync(*clones), "conflict")

        sync(*clones[::order], *clones, policy="theirs")
        assert rows(clones[0], "SELECT * FROM t WHERE tag != url") == []


@case
def replaced_counters():
    """The triggers count as those of sqlite-utils do."""
    schema = """CREATE TABLE t(k PRIMARY KEY); INSERT INTO t VALUES (1), (2), (3);
        CREATE TABLE _counts("table" TEXT PRIMARY KEY, count INT); INSERT INTO _counts VALUES ('t', 3)"""
    schema += rule("_counts.count", "sum")
    for event, sign in ("INSERT", "+"), ("DELETE", "-"):
        schema += f"""CREATE TRIGGER on_{event} AFTER {event} ON t BEGIN INSERT OR REPLACE INTO "_counts"
            VALUES ('t', COALESCE((SELECT count FROM "_counts" WHERE "table" = 't'), 0) {sign} 1); END;"""

    check(
        schema,
        "INSERT INTO t VALUES (4)",
        "INSERT INTO t VALUES (5)",
        "SELECT count FROM _counts",
        (5,),
    )
    check(
        schema,
        "DELETE FROM t WHERE k = 1",
        "DELETE FROM t WHERE k = 2",
        "SELECT count FROM _counts",
        (1,),
    )
    listed = "_counts", "counter"
    check(
        schema,
        "DELETE FROM t WHERE k = 1",
        "DELETE FROM t WHERE k < 3",
        "SELECT table_name, kind FROM maniac_conflicts",
        listed,
        listed,
    )


@case
def own_list_of_migrations():
    """An application's own table of migrations merges, although its timestamps differ."""
    one, other = devices(
        "CREATE TABLE t(k PRIMARY KEY); CREATE TABLE _llm_migrations(name PRIMARY KEY, applied_at)"
    )
    upgrade = "INSERT INTO t VALUES ({0}); ALTER TABLE t ADD v; INSERT INTO _llm_migrations VALUES ('m1', {0})".format

    sync(run(one, upgrade(1)), run(other, upgrade(2)), one)

    assert rows(one, "SELECT k, name FROM t, _llm_migrations ORDER BY 1") == [(1, "m1"), (2, "m1")]


@case
def extracted_column():
    """The upgrade gives the id 1 to another value on each clone."""
    one, other = devices(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, city); INSERT INTO t(city) VALUES ('Rome'), ('Rome')"
    )
    upgrade = """BEGIN; CREATE TABLE cities(id INTEGER PRIMARY KEY, name UNIQUE);
        INSERT INTO cities(name) SELECT DISTINCT city FROM t; ALTER TABLE t ADD city_id REFERENCES cities;
        UPDATE t SET city_id = (SELECT id FROM cities WHERE name = city); ALTER TABLE t DROP city; COMMIT"""
    run(other, "UPDATE t SET city = 'Oslo' WHERE id = 1")

    for db in one, other:
        run(db, upgrade + rule("cities", "renumber"))
    sync(one, other, policy="ours")

    assert rows(other, "SELECT name FROM t JOIN cities c ON c.id = city_id ORDER BY t.id") == [
        ("Oslo",),
        ("Rome",),
    ]


run_case(globals())
