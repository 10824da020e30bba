"""Merges by column, renumbering, dry runs, fast-forwards, reverts and resets."""

import contextlib
import random
import subprocess

from branching import (
    SCALE,
    SEED,
    assert_mirrored,
    assert_same,
    assert_sound,
    call,
    dump,
    numbers,
    open_store,
    rows,
)
from cases import case, run_case
from harness import MANIAC, duckdb, fails, maniac, maniac_json, value

SHOP = """
CREATE TABLE orders(id INTEGER PRIMARY KEY AUTOINCREMENT, note TEXT, parent INTEGER REFERENCES orders);
CREATE TABLE items(id INTEGER PRIMARY KEY, order_id INTEGER REFERENCES orders(id), what TEXT);
CREATE TABLE invoices(order_id INTEGER PRIMARY KEY REFERENCES orders, total);
CREATE TABLE payments(invoice TEXT REFERENCES invoices, amount);
CREATE TABLE labels(order_id REFERENCES orders, label, PRIMARY KEY (order_id, label)) WITHOUT ROWID;
CREATE TABLE colors(id INTEGER PRIMARY KEY, name UNIQUE);
CREATE VIRTUAL TABLE outer_text USING fts5(note, content = 'orders', content_rowid = 'id');
CREATE VIRTUAL TABLE own_text USING fts5(note);
CREATE TRIGGER index_order AFTER INSERT ON orders BEGIN
    INSERT INTO outer_text(rowid, note) VALUES (new.id, new.note);
    INSERT INTO own_text(rowid, note) VALUES (new.id, new.note);
END;
INSERT INTO orders(note) VALUES ('first');
"""


def fork(setup):
    """Runs `setup` in a new store, and returns connections to main and to its new branch `dev`."""
    main = open_store()
    main.executescript(setup + "; SELECT maniac_branch_create('dev')")
    return main, open_store(branch="dev")


@case
def columns():
    """Changes of different columns of a row are combined, unless the result violates a CHECK."""
    main, dev = fork(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, a, b, c, CHECK (a < b)); INSERT INTO t VALUES (1, 1, 10, 0), (2, 1, 10, 0)"
    )
    main.executescript("UPDATE t SET a = 2, c = 'x' WHERE id = 1; UPDATE t SET a = 8 WHERE id = 2")
    dev.executescript("UPDATE t SET b = 20, c = 'x' WHERE id = 1; UPDATE t SET b = 3 WHERE id = 2")

    for db, source in (main, "dev"), (dev, "main"):
        fails(lambda: call(db, "merge", source), "1 conflict")
        assert rows(db, "SELECT kind, key FROM maniac_conflicts") == [("constraint", '{"id":2}')]

    # Once the combined row is valid, a dry run commits nothing, and the merge succeeds.
    dev.execute("UPDATE t SET b = 9 WHERE id = 2")
    head = call(main, "head")
    assert call(main, "merge", "dev", "dry run")["rows"] == 2
    assert call(main, "head") == head
    assert call(main, "merge", "dev")["conflicts"] == 0
    assert rows(main, "SELECT * FROM t") == [(1, 2, 20, "x"), (2, 8, 9, 0)]
    fails(lambda: call(main, "merge", "dev", "ours, theirs"), "only one")


@case
def renumbering():
    """Colliding rows get new ids, and their references and search indexes follow."""
    main, dev = fork(SHOP)
    for db, name in (main, "ada"), (dev, "bob"):
        db.executescript(f"""PRAGMA foreign_keys = ON;
            INSERT INTO orders(note) VALUES ('{name}'); INSERT INTO orders(note, parent) VALUES ('same', 2);
            INSERT INTO items(order_id, what) VALUES (2, 'tea'); INSERT INTO invoices VALUES (2, '{name}');
            INSERT INTO payments VALUES (2, '{name}'); INSERT INTO labels VALUES (2, '{name}');
            INSERT INTO colors(name) VALUES ('red')""")
    dev.execute("UPDATE orders SET parent = 2 WHERE id = 1")

    # The merge needs the option, and a rule for the table with a UNIQUE column.
    fails(lambda: call(dev, "merge", "main"), "conflict")
    fails(lambda: call(dev, "merge", "main", "renumber"), "colors=identified by (name)")

    call(dev, "merge_rule", "colors", "identified by (name)")
    before = dump(dev)
    expected = {"items": {"1": 2}, "orders": {"2": 4, "3": 5}}

    # A dry run reports the new ids, and changes nothing.
    assert call(dev, "merge", "main", "renumber, dry run")["renumbered"] == expected
    assert_same(dev, before)

    assert call(dev, "merge", "main", "renumber")["renumbered"] == expected
    assert rows(dev, "SELECT * FROM orders") == [
        (1, "first", 4),
        (2, "ada", None),
        (3, "same", 2),
        (4, "bob", None),
        (5, "same", 4),
    ]
    assert rows(dev, "SELECT * FROM items") == [(1, 2, "tea"), (2, 4, "tea")]
    for table, two, four in ("invoices", 2, 4), ("labels", 2, 4), ("payments", "2", "4"):
        assert sorted(rows(dev, f"SELECT * FROM {table}")) == [(two, "ada"), (four, "bob")], table
    assert rows(dev, "SELECT * FROM colors") == [(1, "red")]
    assert value(dev, "SELECT seq FROM sqlite_sequence") == 5

    for index in "outer_text", "own_text":
        matches = [value(dev, f"SELECT rowid FROM {index}(?)", name) for name in ("ada", "bob")]
        assert matches == [2, 4]
        dev.execute(f"INSERT INTO {index}({index}, rank) VALUES ('integrity-check', 1)")

    # A later change of the row that has kept its id reaches that row.
    main.execute("UPDATE items SET what = 'green tea'")
    call(main, "merge", "dev")
    assert rows(main, "SELECT * FROM items") == [(1, 2, "green tea"), (2, 4, "tea")]
    assert rows(main, "PRAGMA foreign_key_check") == []


@case
def an_unchanged_branch_is_fast_forwarded():
    """A merge into an unchanged branch takes the source's pages, and disturbs no reader."""
    main, dev = fork("CREATE TABLE t(id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (0, 0)")
    run = duckdb("CALL maniac_attach('s.maniac', schema := 'm')")
    for round in range(3):
        reader = open_store()
        old = dump(main)
        reader.executescript("BEGIN; SELECT * FROM t")
        dev.executescript(
            f"ALTER TABLE t ADD c{round}; INSERT INTO t(v) SELECT hex(randomblob(300)) FROM {numbers(2000)}"
        )

        result = call(main, "merge", "dev")

        assert result["rows"] is None
        logged_bytes = value(
            main, "SELECT bytes FROM maniac_log WHERE version = ?", result["version"]
        )
        assert logged_bytes < 5000
        assert_same(main, dev)
        assert_same(reader, old)
        assert_mirrored(run, main, "t", "id")

        # A small merge in between does not count as a change of main.
        dev.execute("UPDATE t SET v = ? WHERE id = 0", [round + 1])
        assert call(main, "merge", "dev")["rows"] == 1

    call(main, "branch_drop", "dev")
    assert_sound(main)


@case
def random_fast_forwards_keep_every_version():
    """Branches take each other's pages, between checkpoints, pruning and reopening."""

    def content(db):
        return rows(db, "SELECT id, substr(v, 1, 8) FROM t")

    for seed in range(SEED * 100, SEED * 100 + SCALE):
        rng = random.Random(seed)
        name = f"s{seed}"
        main = open_store(name)
        main.executescript(
            f"CREATE TABLE t(id INTEGER PRIMARY KEY, v); INSERT INTO t SELECT i, zeroblob(2000) FROM {numbers(400)}"
        )
        keeps_history = seed % 2
        call(main, "retain", "7 days" if keeps_history else 0)
        expected = {"main": content(main)}
        past = []

        for step in range(60):
            branch = rng.choice(sorted(expected))
            action = rng.random()
            db = open_store(name, branch)
            if action < 0.5:
                # Another branch catches up and rewrites most pages, and this branch merges it.
                if len(expected) < 2 or rng.random() < 0.3:
                    source = f"b{step}"
                    call(db, "branch_create", source)
                else:
                    source = rng.choice(sorted(expected.keys() - {branch}))
                other = open_store(name, source)
                call(other, "merge", branch, "theirs, t=ids not reused")
                other.execute(
                    f"REPLACE INTO t SELECT i, randomblob(2000) FROM {numbers(rng.randrange(300, 600))} WHERE i % 5 != {step % 5}"
                )
                if rng.random() < 0.3:
                    other.executescript("DELETE FROM t WHERE id > 400; VACUUM")
                if rng.random() < 0.3:
                    call(other, "checkpoint")

                assert call(db, "merge", source)["rows"] is None, (seed, step)

                expected[branch] = expected[source] = content(other)
                other.close()
                if (
                    source != "main"
                    and rng.random() < 0.4
                    and not rows(db, "SELECT 1 FROM maniac_branches WHERE parent = ?", source)
                ):
                    call(db, "branch_drop", source)
                    del expected[source]
            elif action < 0.85:
                for _ in range(3):
                    db.execute(
                        "UPDATE t SET v = random() % 100 WHERE id = ?", [rng.choice([1, 2, 5, 399])]
                    )
                expected[branch] = content(db)
            else:
                call(db, rng.choice(["checkpoint", "gc"]))
            past.append((branch, call(db, "head"), expected[branch]))
            db.close()

            for branch in expected:
                with contextlib.closing(open_store(name, branch)) as db:
                    assert content(db) == expected[branch], (seed, step, branch)

        # A sample of the past versions is still readable, also through the command.
        if keeps_history:
            count = "SELECT count(*) || ' ' || sum(id * length(v)) FROM t"
            for branch, version, old_content in past[::4]:
                if branch in expected:
                    db = open_store(name, branch, f"&at={version}")
                    assert content(db) == old_content, (seed, version)
                    assert value(db, "PRAGMA integrity_check") == "ok", (seed, version)
                    assert value(db, count) in maniac(
                        "sql", f"{name}.maniac", count, "--branch", branch, "--at", version
                    )
        assert_sound(main)


@case
def transactions_are_reverted_and_branches_reset():
    """A revert undoes one transaction, and a reset returns to an earlier version."""
    db = open_store()
    db.execute("CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, a INT, b INT)")

    def commit(sql):
        """Runs `sql`, and returns the version of its commit."""
        db.executescript(sql)
        return call(db, "head")

    def table_state():
        return (
            rows(db, "SELECT * FROM t"),
            rows(db, "SELECT name FROM pragma_table_info('t')"),
            rows(db, "SELECT * FROM sqlite_sequence"),
        )

    # A revert keeps later changes and the AUTOINCREMENT counter.
    first = commit("INSERT INTO t VALUES (1, 1, 1), (2, 2, 2)")
    start = dump(db)
    bad = commit("BEGIN; UPDATE t SET a = 0; INSERT INTO t VALUES (3, 3, 3); COMMIT")
    commit("UPDATE t SET b = 7 WHERE id = 1")
    assert call(db, "revert", bad)["rows"] == 3
    assert rows(db, "SELECT * FROM t") == [(1, 1, 7), (2, 2, 2)]
    assert value(db, "SELECT seq FROM sqlite_sequence") == 3
    fails(lambda: call(db, "revert", first), "1 conflict")

    # Changes of the schema can be reverted too.
    for statement in (
        "ALTER TABLE t ADD c",
        "ALTER TABLE t RENAME a TO z",
        "ALTER TABLE t DROP b",
        "ALTER TABLE t RENAME TO u",
        "DROP TABLE t",
    ):
        before = table_state()
        call(db, "revert", commit(statement))
        assert before == table_state(), statement
    call(db, "tag", "now")
    fails(lambda: call(db, "revert", call(db, "head") + 1), "not a transaction")

    # A reset reaches the mirror, and can be repeated and undone.
    run = duckdb("CALL maniac_attach('s.maniac', schema := 'm')")
    now = dump(db)
    version = call(db, "reset", first)
    assert_same(db, start)
    assert_mirrored(run, db, "t", "b")
    assert call(db, "reset", first) == version
    assert maniac_json("reset", "s.maniac", "now")["version"] > version
    assert_same(db, now)

    # A dry run shows the changes, and commits nothing.
    head = call(db, "head")
    assert "b: 7 -> 1" in maniac("revert", "s.maniac", head, "--dry-run")
    assert call(db, "head") == head

    fails(lambda: call(db, "reset", 0), "did not exist")

    db.execute("BEGIN")
    fails(lambda: call(db, "reset", first), "transaction of its own")


@case
def smoke_a_revert_of_a_store_needs_apply():
    """Its preview names the later commit that has read the undone value."""
    maniac(
        "sql",
        "s.maniac",
        "--create",
        """CREATE TABLE pages(path); CREATE TABLE other(x);
        INSERT INTO pages VALUES ('a/'); UPDATE pages SET path = 'b/'; INSERT INTO other VALUES (1);
        INSERT INTO pages SELECT path || 'x/' FROM pages""",
    )

    done = subprocess.run([MANIAC, "revert", "s.maniac", "4"], capture_output=True, text=True)

    assert done.returncode == 2, done
    assert '"b/" -> "a/"' in done.stdout, done
    assert "undone:\n  6  pages\nmaniac: usage: nothing has changed" in done.stderr, done
    assert "a/" not in maniac("sql", "s.maniac", "SELECT path FROM pages")
    maniac("revert", "s.maniac", 4, "--apply")
    assert "a/" in maniac("sql", "s.maniac", "SELECT path FROM pages")


run_case(globals())
