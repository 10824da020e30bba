"""Rows keep their identity through renumbering, reused ids and several merge bases."""

import collections
import itertools
import os
import random
import sqlite3

from branching import SCALE, SEED, assert_sound, call, numbers, open_store, rows
from cases import case, run_case
from harness import fails, value

NOTES = """CREATE TABLE notes(id INTEGER PRIMARY KEY {0}, token, a, b, views DEFAULT 0);
CREATE TABLE replies(id INTEGER PRIMARY KEY {0}, note INTEGER REFERENCES notes ON DELETE CASCADE, token);
CREATE VIRTUAL TABLE search USING fts5(token, content=notes, content_rowid=id);
CREATE TRIGGER added AFTER INSERT ON notes BEGIN INSERT INTO search(rowid, token) VALUES (new.id, new.token); END;
CREATE TRIGGER removed AFTER DELETE ON notes BEGIN INSERT INTO search(search, rowid, token) VALUES ('delete', old.id, old.token); END;
CREATE TRIGGER changed AFTER UPDATE OF token ON notes BEGIN
    INSERT INTO search(search, rowid, token) VALUES ('delete', old.id, old.token); INSERT INTO search(rowid, token) VALUES (new.id, new.token); END;
"""
RULES = "SELECT maniac_merge_rule('notes', 'renumber'), maniac_merge_rule('replies', 'renumber'), maniac_merge_rule('notes.views', 'sum');"
REPLIES = "SELECT r.token, n.token FROM replies r LEFT JOIN notes n ON n.id = r.note ORDER BY 1"
FOLDERS = itertools.count()
ROOT = os.getcwd()


def branches(setup, *names):
    """Returns connections to main and to further branches of a store in a new folder."""
    folder = f"{ROOT}/{next(FOLDERS)}"
    os.mkdir(folder)
    os.chdir(folder)
    main = open_store("s")
    main.executescript(setup)
    for name in names:
        call(main, "branch_create", name)
    return [main] + [open_store("s", name) for name in names]


def clones(setup):
    """Returns connections to a new store and to its clone."""
    (hub,) = branches(setup)
    call(hub, "push", "origin")
    call(hub, "clone", "origin", "laptop.maniac")
    return hub, open_store("laptop")


def assert_indexed(db):
    """Checks that the full-text index agrees with the notes."""
    db.executescript(
        "BEGIN; INSERT INTO search(search, rank) VALUES ('integrity-check', 1); ROLLBACK"
    )


@case(torture="random, and slow")
def graphs():
    """Branches write and merge at random. The model of a branch is the set of writes that it includes."""
    seen = collections.Counter()
    for seed in range(SEED * 1000, SEED * 1000 + 6 * SCALE):
        try:
            random_graph(seed, seen, keeps_history=False)
        except AssertionError as error:
            # Checkpoints keep the bases of the current branches. Later merges can need a pruned one.
            if "the merge bases" not in str(error):
                raise
            random_graph(seed, seen, keeps_history=True)
            seen["pruned bases"] += 1

    print(dict(seen))
    assert seen["pruned bases"] <= SCALE // 5
    assert seen["several bases"]
    assert seen["renumbered"]


def expected(writes):
    """Returns the notes and the replies that result from a set of writes."""
    notes = {}
    replies = {}
    for step, kind, token in sorted(writes):
        if kind == "insert":
            notes[token] = {"a": None, "b": None, "views": 0}
        elif kind == "delete":
            del notes[token]
        elif kind == "reply":
            replies[step] = token
        elif kind == "views":
            notes[token]["views"] += 1
        else:
            notes[token][kind] = step

    note_rows = sorted((token, *note.values()) for token, note in notes.items())
    reply_rows = [reply for reply in replies.items() if reply[1] in notes]
    return note_rows, reply_rows


def random_graph(seed, seen, keeps_history):
    """Checks one random history against the model, and counts the kinds of its merges in `seen`."""
    # Without AUTOINCREMENT, only the log shows that an id was reused.
    rng = random.Random(seed)
    names = ["main", "staging", "one", "two"]
    prunes = seed % 2
    setup = (
        NOTES.format("AUTOINCREMENT" * prunes)
        + RULES
        + "SELECT maniac_retain(0)" * (prunes and not keeps_history)
    )
    dbs = dict(zip(names, branches(setup, *names[1:])))
    writes = {name: set() for name in names}
    commits = {name: {0} for name in names}
    ancestors = {0: {0}}

    for step in range(1, 70):
        name = rng.choice(names)
        action = rng.random()
        db = dbs[name]
        notes = expected(writes[name])[0]
        db.execute("PRAGMA foreign_keys = ON")
        if action < 0.5:
            if notes:
                kind = rng.choice(["insert", "insert", "delete", "a", "b", "views", "reply"])
            else:
                kind = "insert"
            token = f"t{step}" if kind == "insert" else rng.choice(notes)[0]

            # Skip a write that would conflict with one that this branch has not merged yet.
            unseen = {
                write[1]
                for write in set().union(*writes.values()) - writes[name]
                if write[2] == token
            }
            if "delete" in unseen or (kind == "delete" and unseen) or kind in unseen & {"a", "b"}:
                continue

            db.execute(
                {
                    "insert": "INSERT INTO notes(token) VALUES (?)",
                    "delete": "DELETE FROM notes WHERE token = ?",
                    "reply": f"INSERT INTO replies(note, token) SELECT id, {step} FROM notes WHERE token = ?",
                    "views": "UPDATE notes SET views = views + 1 WHERE token = ?",
                }.get(kind, f"UPDATE notes SET {kind} = {step} WHERE token = ?"),
                [token],
            )
            writes[name].add((step, kind, token))
        elif action < 0.55:
            call(db, "gc")
            continue
        elif action < 0.6 and name in names[2:]:
            db.close()
            dbs["main"].executescript(
                f"SELECT maniac_branch_drop('{name}'); SELECT maniac_branch_create('{name}')"
            )
            dbs[name] = open_store("s", name)
            writes[name] = set(writes["main"])
            commits[name] = set(commits["main"])
            continue
        else:
            source = rng.choice([other for other in names if other != name])
            where = f"seed {seed}, step {step}: {name} merges {source}"
            common = commits[name] & commits[source]
            try:
                result = call(db, "merge", source)
            except sqlite3.Error as error:
                raise AssertionError(
                    where, error, rows(db, "SELECT * FROM maniac_conflicts")
                ) from None
            if commits[source] <= commits[name]:
                continue
            seen.update(
                {
                    "merges": 1,
                    "several bases": int(ancestors[max(common)] != common),
                    "renumbered": int("renumbered" in result),
                }
            )
            writes[name] |= writes[source]
            commits[name] |= commits[source]
            actual = (
                rows(db, "SELECT token, a, b, views FROM notes ORDER BY token"),
                rows(db, REPLIES),
            )
            assert actual == expected(writes[name]), (where, actual, expected(writes[name]))
            assert_indexed(db)
        commits[name].add(step)
        ancestors[step] = set(commits[name])

    for db in dbs.values():
        assert_sound(db)
        db.close()


@case
def contested_graphs():
    """Branches or clones write without regard to each other, and policies decide."""
    # In the fixed seeds, rows replace each other through policies, also as children and in merge bases.
    for seed in [
        7,
        62,
        71,
        83,
        296,
        299,
        716876826030,
        *range(SEED * 1000, SEED * 1000 + 4 * SCALE),
    ]:
        contested_graph(seed)


def contested_graph(seed):
    """Checks that no edit or reply reaches another note in one random history."""
    rng = random.Random(seed)
    names = ["main", "one", "two"]
    is_synced = seed % 2
    rules = RULES * (seed % 4 < 2)
    setup = NOTES.format("") + rules
    dbs = list(clones(setup) if is_synced else branches(setup, *names[1:]))
    if is_synced:
        call(dbs[0], "clone", "origin", "phone.maniac")
        dbs.append(open_store("phone"))

    for step in range(80):
        db = rng.choice(dbs)
        policy = rng.choice(["ours", "theirs"])
        db.execute("PRAGMA foreign_keys = ON")
        if rng.random() < 0.65:
            last = f"id = (SELECT id FROM notes ORDER BY id DESC LIMIT 1 OFFSET {rng.choice([0, 0, 1])})"
            db.execute(
                rng.choice(
                    [
                        *[f"INSERT INTO notes(token) VALUES ('t{step}')"] * 2,
                        f"DELETE FROM notes WHERE {last}",
                        f"UPDATE notes SET a = token || ' {step}' WHERE {last}",
                        f"INSERT INTO replies(note, token) SELECT id, token || ' {step}' FROM notes WHERE {last}",
                    ]
                )
            )
            continue

        if is_synced:
            call(db, "pull", policy)
            if rng.random() < 0.7:
                call(db, "push")
        else:
            call(
                db,
                "merge",
                rng.choice([name for name, other in zip(names, dbs) if other is not db]),
                policy,
            )

        # Each edit and reply starts with the token of the note that it was written for.
        written = rows(db, "SELECT ifnull(a, token), token FROM notes") + rows(db, REPLIES)
        assert all(text.split()[0] == token for text, token in written), (seed, step, written)
        assert rows(db, "SELECT token FROM notes GROUP BY 1 HAVING count(*) > 1") == [], (
            seed,
            step,
        )
        assert_indexed(db)
    for db in dbs:
        db.close()


@case
def conflicting_bases():
    """Staging and main resolve the conflict of two features, alike or differently."""
    second = {"UPDATE t SET a = 2": [(2,)], "DELETE FROM t": []}
    for sql, here, there, policy in itertools.product(second, *[["ours", "theirs"]] * 3):
        main, staging, one, two = branches(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, a); INSERT INTO t VALUES (1, 0)",
            "staging",
            "one",
            "two",
        )
        one.execute("UPDATE t SET a = 1")
        two.execute(sql)
        for db, choice in (main, here), (staging, there):
            call(db, "merge", "one")
            call(db, "merge", "two", choice)
        staging.execute("INSERT INTO t VALUES (9, 9)")

        if here != there:
            fails(
                lambda main=main: call(main, "merge", "staging"),
                "the merge bases conflict about this row",
            )
        assert call(main, "merge", "staging", policy)["conflicts"] == (here != there)

        winner = here if policy == "ours" else there
        contested_rows = [(1,)] if winner == "ours" else second[sql]
        assert rows(main, "SELECT a FROM t") == contested_rows + [(9,)]


@case
def migrated_bases():
    """The features change the schema, and write more than a draft keeps in memory."""
    main, staging, one, two = branches(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, a); INSERT INTO t VALUES (1, 1), (2, 2), (3, 3)",
        "staging",
        "one",
        "two",
    )
    one.executescript(
        f"ALTER TABLE t ADD b; CREATE TABLE large(id INTEGER PRIMARY KEY, v); INSERT INTO large SELECT NULL, zeroblob(3000) FROM {numbers(2000)}"
    )
    two.executescript("ALTER TABLE t ADD c; CREATE INDEX by_c ON t(c)")
    main.executescript(
        "SELECT maniac_merge('one'); SELECT maniac_merge('two'); DROP INDEX by_c; DELETE FROM large WHERE id > 5; UPDATE t SET b = 'b' WHERE id = 1"
    )
    # The last row stays unchanged, which shows without a log that no id was reused.
    staging.executescript(
        "SELECT maniac_merge('two'); SELECT maniac_merge('one'); UPDATE t SET c = 'c' WHERE id < 3"
    )
    main.executescript(
        "SELECT maniac_branch_drop('one'); SELECT maniac_branch_drop('two'); SELECT maniac_retain(0); SELECT maniac_gc()"
    )

    call(staging, "merge", "main")

    assert rows(staging, "SELECT a, b, c FROM t") == [
        (1, "b", "c"),
        (2, None, "c"),
        (3, None, None),
    ]
    assert rows(staging, "SELECT count(*), (SELECT count(*) FROM sqlite_schema) FROM large") == [
        (5, 2)
    ]


@case
def unmergeable_bases():
    """Bases that need a collation of the application must agree on the result."""
    dbs = main, staging, one, two = branches(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, a)", "staging", "one", "two"
    )
    for db in dbs:
        db.create_collation("own", lambda left, right: (left > right) - (left < right))
        if db is main:
            db.execute("CREATE INDEX i ON t(a COLLATE own)")
        else:
            db.execute("SELECT maniac_merge('main')")
    one.execute("INSERT INTO t VALUES (1, 'x')")
    two.execute("INSERT INTO t VALUES (2, 'y')")
    for db in main, staging:
        db.executescript("SELECT maniac_merge('one'); SELECT maniac_merge('two')")

    staging.execute("INSERT INTO t VALUES (3, 'z')")
    assert call(main, "merge", "staging", "dry run")["rows"] == 1

    staging.execute("DELETE FROM t WHERE id = 1")
    fails(lambda: call(main, "merge", "staging"), "give different results")


@case
def branch_of_a_clone():
    """A branch's edits follow a row that a pull has renumbered since the branch was created."""
    hub, laptop = clones(NOTES.format("") + RULES)
    hub.executescript(
        "INSERT INTO notes(token) VALUES ('hub'), ('hub2'), ('hub3'); SELECT maniac_push()"
    )
    laptop.executescript(
        "INSERT INTO notes(token) VALUES ('laptop'); SELECT maniac_branch_create('draft')"
    )
    assert call(laptop, "pull")["renumbered"] == {"notes": {"1": 4}}

    laptop.executescript("SELECT maniac_push(); SELECT maniac_retain(0); SELECT maniac_gc()")
    draft = open_store("laptop", "draft")
    draft.executescript(
        "UPDATE notes SET a = 'edit'; INSERT INTO notes(token) VALUES ('draft'); INSERT INTO replies SELECT id, id, token FROM notes"
    )

    assert call(laptop, "merge", "draft")["renumbered_source"] == {"notes": {"1": 4, "2": 5}}

    call(draft, "merge", "main")
    for db in laptop, draft:
        assert rows(db, "SELECT id, token, a FROM notes") == [
            (1, "hub", None),
            (2, "hub2", None),
            (3, "hub3", None),
            (4, "laptop", "edit"),
            (5, "draft", None),
        ]
        assert rows(db, REPLIES) == [("draft", "draft"), ("laptop", "laptop")]
        assert_indexed(db)


@case
def reused_ids_without_log():
    """Without the log, a merge cannot tell an edit from a reused id, and asks the user."""
    for way in "own pull", "second pull", "push", "pull and push":
        print(way)
        hub, laptop = clones(
            "CREATE TABLE t(id INTEGER PRIMARY KEY, text, done); INSERT INTO t(text) VALUES ('a'), ('b'), ('old')"
        )
        laptop.executescript("""UPDATE t SET text = 'A' WHERE id = 1; DELETE FROM t WHERE id = 3; INSERT INTO t(text) VALUES ('new');
            SELECT maniac_retain(0); SELECT maniac_gc(); SELECT maniac_gc()""")
        if way in ("second pull", "pull and push"):
            hub.executescript("UPDATE t SET done = 0 WHERE id = 2; SELECT maniac_push()")
            call(laptop, "pull")
        hub.execute("UPDATE t SET done = 1")
        pusher, puller = (laptop, hub) if "push" in way else (hub, laptop)
        call(pusher, "push")

        fails(lambda puller=puller: call(puller, "pull"), "may have deleted row 3")
        assert rows(puller, "SELECT key FROM maniac_conflicts") == [('{"id":3}',)]
        fails(lambda puller=puller: call(puller, "pull", "ours"), "t=ids not reused")
        assert call(puller, "pull", "t=ids not reused, dry run")["conflicts"] == 0

        # Giving the row another id keeps both rows.
        puller.execute("UPDATE t SET id = 4 WHERE id = 3")
        call(puller, "pull", "theirs")
        assert rows(puller, "SELECT text, done FROM t ORDER BY 1") == [
            ("A", 1),
            ("b", 1),
            ("new", None),
            ("old", 1),
        ]


@case
def a_reversed_move_without_log():
    """A reset gives a row its earlier id again, and the other branch changes it under the later one."""
    setup = """CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, name, done);
        SELECT maniac_merge_rule('t', 'renumber')"""
    results = {
        "DELETE FROM t WHERE id = 2": [],
        "UPDATE t SET done = 1 WHERE id = 2": [("dev", 1)],
    }
    for change, is_id_free, into_main in itertools.product(results, [False, True], [False, True]):
        print(change, is_id_free, into_main)
        main, dev = branches(setup, "dev")
        main.execute("INSERT INTO t(name) VALUES ('main')")
        dev.execute("INSERT INTO t(name) VALUES ('dev')")
        before_the_move = call(dev, "head")
        assert call(dev, "merge", "main")["renumbered"] == {"t": {"1": 2}}
        if is_id_free:
            dev.execute("DELETE FROM t WHERE id = 1")
        call(main, "merge", "dev")
        call(dev, "reset", before_the_move)
        main.execute(change)
        main.executescript("SELECT maniac_retain(0); SELECT maniac_gc(); SELECT maniac_gc()")
        target, source = (main, "dev") if into_main else (dev, "main")

        for policy in "renumber", "ours", "theirs":
            request = [target, "merge", source, policy]
            fails(lambda request=request: call(*request), "may have restored row 2")
        # The rule alone lifts the refusal, so this call must not raise an error.
        call(target, "merge", source, "t=ids not reused, theirs, dry run")

        dev.execute("UPDATE t SET id = 2")
        call(target, "merge", source, "t=ids not reused")
        assert rows(target, "SELECT name, done FROM t") == results[change]


@case
def incomplete_index():
    """An external-content index without triggers is a conflict, and either policy rebuilds it."""
    for module, policy in ("fts4", "ours"), ("fts5", "theirs"):
        hub, laptop = clones(
            f"CREATE TABLE t(id INTEGER PRIMARY KEY, text); CREATE VIRTUAL TABLE s USING {module}(text, content='t')"
        )
        assert rows(
            hub, "SELECT target FROM maniac_sync_check WHERE problem LIKE 'No trigger%'"
        ) == [("s",)]

        hub.executescript(
            "INSERT INTO t VALUES (1, 'word'); INSERT INTO s(s) VALUES ('rebuild'); SELECT maniac_push()"
        )
        laptop.execute("INSERT INTO t VALUES (2, 'word')")

        fails(lambda laptop=laptop: call(laptop, "pull"), "either policy rebuilds it")
        assert call(laptop, "pull", policy)["conflicts"] == 1
        assert rows(laptop, "SELECT rowid FROM s WHERE s MATCH 'word'") == [(1,), (2,)]


@case
def reused_ids():
    """One side deletes its last row and inserts another, while the other side uses the old row."""
    uses = (
        "UPDATE notes SET a = 'old' WHERE token = 'old'",
        "INSERT INTO replies VALUES (1, 2, 'old')",
    )
    for rules, use, way, replacer, policy in itertools.product(
        ["", RULES], uses, ["merge", "pull", "later pull"], [0, 1], ["ours", "theirs"]
    ):
        setup = NOTES.format("") + rules + "INSERT INTO notes(token) VALUES ('first'), ('old')"
        sides = ours, theirs = branches(setup, "dev") if way == "merge" else clones(setup)
        print(bool(rules), use, way, replacer, policy)
        ours.execute("PRAGMA foreign_keys = ON")
        sides[replacer].executescript(
            "DELETE FROM notes WHERE id = 2; INSERT INTO notes(token) VALUES ('new')"
        )
        if way == "later pull":
            sides[1 - replacer].executescript(
                "UPDATE notes SET b = 1 WHERE id = 1; SELECT maniac_push()"
            )
            fails(lambda db=sides[replacer]: call(db, "push"), "pull first")
            call(sides[replacer], "pull")
        sides[1 - replacer].execute(use)

        if way == "merge":
            request = [ours, "merge", "dev"]
        else:
            call(theirs, "push")
            request = [ours, "pull"]
        fails(lambda request=request: call(*request), "conflict" if rules else "reused its id")
        assert call(*request, policy)["conflicts"]

        assert value(ours, "SELECT count(*) FROM notes WHERE a != token") == 0
        assert rows(ours, REPLIES) in ([], [("old", "old")])
        assert value(ours, "SELECT count(*) FROM search('new')") == bool(
            rules or policy == ["ours", "theirs"][replacer]
        )
        assert_indexed(ours)
        for db in sides:
            db.close()

    # A row that a revert has brought back is still the same row.
    main, dev = branches(NOTES.format("") + "INSERT INTO notes(token) VALUES ('old')", "dev")
    main.executescript(
        "DELETE FROM notes; SELECT maniac_revert(maniac_head()); UPDATE notes SET a = 1"
    )
    dev.execute("UPDATE notes SET b = 2")
    call(main, "merge", "dev")
    assert rows(main, "SELECT a, b FROM notes") == [(1, 2)]


REPLACEMENT = "DELETE FROM notes WHERE id = 2; INSERT INTO notes(token) VALUES ('new');"


def write_and_merge(way, script):
    """One side sets `a` in the last note, and the other runs a script. Returns the merge's call."""
    setup = """CREATE TABLE notes(id INTEGER PRIMARY KEY, token, a, b);
        INSERT INTO notes(token) VALUES ('first'), ('old');
        CREATE TABLE tags(name TEXT PRIMARY KEY);
        INSERT INTO tags VALUES ('one')"""
    if way == "pull":
        ours, theirs = clones(setup)
        theirs.executescript(script)
        call(theirs, "push")
        request = [ours, "pull"]
    elif way == "branch":
        ours, theirs = branches(setup, "dev")
        theirs.executescript(script)
        request = [ours, "merge", "dev"]
    else:
        (ours,) = branches(setup)
        name = value(ours, "SELECT maniac_temporary_branch()")
        open_store("s", name).executescript(script)
        if way == "fork of a temporary branch":
            name = value(ours, f"SELECT maniac_temporary_branch('{name}')")
        ours.execute("SELECT maniac_branch_keep(?, 'dev')", [name]).fetchall()
        request = [ours, "merge", "dev"]
    ours.execute("UPDATE notes SET a = 'old' WHERE id = 2")
    return request


@case
def smoke_an_id_that_is_reused_within_one_commit_is_another_row():
    scripts = [
        f"BEGIN; {REPLACEMENT} COMMIT",
        f"BEGIN IMMEDIATE; {REPLACEMENT} UPDATE notes SET b = zeroblob(9000) WHERE id = 2; COMMIT",
        f"BEGIN; {REPLACEMENT} INSERT INTO tags(rowid, name) VALUES (7, 'child'); COMMIT",
        REPLACEMENT,
        "DELETE FROM notes; INSERT INTO notes(token) VALUES ('other'), ('new'), ('third')",
    ]
    ways = "branch", "pull", "temporary branch", "fork of a temporary branch"
    for way, script in itertools.product(ways, scripts):
        print(way, script)
        request = write_and_merge(way, script)

        fails(lambda request=request: call(*request), "conflict")

        call(*request, "theirs")
        assert rows(request[0], "SELECT token, a FROM notes WHERE id = 2") == [("new", None)]


@case
def smoke_an_update_of_the_last_row_merges_by_column():
    twice = "UPDATE notes SET b = 0 WHERE id = 2; UPDATE notes SET b = 1 WHERE id = 2;"
    upsert = "INSERT INTO notes(id) VALUES (2) ON CONFLICT DO UPDATE SET b = 1;"
    scripts = [
        twice,
        upsert * 2,
        # The new tag has the rowid 2, like the note.
        f"INSERT INTO tags VALUES ('two'); {twice}",
        "UPDATE tags SET name = 'uno'; UPDATE notes SET b = 0 WHERE id = 1;"
        "REPLACE INTO notes(id, token, b) VALUES (2, 'old', 1);",
        f"INSERT INTO notes(token) VALUES ('brief'); DELETE FROM notes WHERE id = 3; {twice}",
    ]
    for way, script in itertools.product(("branch", "pull", "temporary branch"), scripts):
        print(way, script)
        request = write_and_merge(way, f"BEGIN; {script} COMMIT")

        assert not call(*request)["conflicts"]

        merged = rows(request[0], "SELECT token, a, b FROM notes WHERE id = 2")
        assert merged == [("old", "old", 1)], merged


run_case(globals())
