"""People branch production and run the commands that Maniac suggests. Nothing of main is lost."""

import collections
import contextlib
import dataclasses
import os
import random
import re
import shlex
import shutil
import sqlite3
import subprocess

from branching import SCALE, SEED, call, open_store, rows
from cases import case, run_case
from harness import MANIAC, fails, maniac, maniac_json

SUGGESTION = re.compile(r"^  maniac ((?:.*\\\n)*.*)", re.MULTILINE)
CONFLICT = 3

SHOP = """
CREATE TABLE django_migrations(id INTEGER PRIMARY KEY AUTOINCREMENT, app, name, applied);
CREATE TABLE customer(id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, fax NOT NULL);
CREATE TABLE orders(id INTEGER PRIMARY KEY AUTOINCREMENT,
    customer_id REFERENCES customer ON DELETE CASCADE, goods);
CREATE TABLE notes(key TEXT PRIMARY KEY, customer_id);
INSERT INTO django_migrations VALUES (1, 'shop', '0001', 1);
INSERT INTO customer(name, fax) VALUES ('Ada', 1);
"""
ORDERS = "SELECT c.id, name, goods FROM orders JOIN {} c ON c.id = customer_id ORDER BY 1, 3"


def run(*arguments):
    return subprocess.run([MANIAC, *map(str, arguments)], capture_output=True, text=True)


def suggestion(output):
    """Returns the arguments of the command that a refusal suggests, or None."""
    command = SUGGESTION.search(output)
    return command and shlex.split(command[1].replace("\\\n", ""))


def words(output):
    """Undoes the line wrapping of a command's output."""
    return " ".join(output.split())


def shop(name="s"):
    """Creates a shop, and returns connections to main and to its branch `dev`."""
    main = open_store(name)
    main.executescript(SHOP + "SELECT maniac_branch_create('dev')")
    return main, open_store(name, "dev")


def sign_up(db, name, table="customer"):
    """Adds a customer with a note and an order."""
    customer = db.execute(f"INSERT INTO {table}(name, fax) VALUES (?, 0)", [name]).lastrowid
    db.execute("INSERT INTO notes VALUES (?, ?)", [name, customer])
    db.execute("INSERT INTO orders(customer_id, goods) VALUES (?, ?)", [customer, f"for {name}"])


@case
def smoke_a_suggested_merge_keeps_the_ids_of_main():
    """The suggested rules follow a renamed table, and reach a column without a foreign key."""
    rename = "ALTER TABLE customer RENAME TO client"
    for number, renamed_on in enumerate([(), ("dev",), ("main",), ("dev", "main")]):
        for target, source in ("main", "dev"), ("dev", "main"):
            store = f"{number}{target}"
            dbs = dict(zip(["main", "dev"], shop(store)))
            for branch, name in ("main", "Ed"), ("dev", "Demo"):
                if branch in renamed_on:
                    dbs[branch].execute(rename)
                sign_up(dbs[branch], name, "client" if branch in renamed_on else "customer")
            table = "client" if renamed_on else "customer"
            rule = ["--rule", "notes.customer_id=references client"] if renamed_on else []

            refusal = maniac(
                "merge", f"{store}.maniac", source, "--into", target, *rule, code=CONFLICT
            )
            command = suggestion(refusal)
            assert "--on-conflict" not in command

            maniac(*command)

            expected = [(2, "Ed", "for Ed"), (3, "Demo", "for Demo")]
            assert rows(dbs[target], ORDERS.format(table)) == expected, (renamed_on, target)
            assert rows(dbs[target], "SELECT * FROM notes ORDER BY 2") == [("Ed", 2), ("Demo", 3)]


@case
def migrate_main_first():
    """A branch that has migrated merges only after main has run the same migration."""
    main, dev = shop()
    migration = """BEGIN; ALTER TABLE customer DROP fax;
        INSERT INTO django_migrations VALUES (2, 'shop', '0002', random()); COMMIT"""
    dev.executescript(migration + "; INSERT INTO customer(name) VALUES ('Demo')")
    sign_up(main, "Ed")

    refusal = maniac("merge", "s.maniac", "dev", code=CONFLICT)
    assert "migrate main first" in words(refusal)
    assert not suggestion(refusal)
    fails(lambda: call(main, "merge", "dev"), "migrate main first")
    fails(lambda: call(dev, "merge", "main"), "migrate main first")
    fails(lambda: call(main, "merge", "dev", "ours, renumber"), "omit one side's schema change")

    main.executescript(migration)
    maniac(*suggestion(maniac("merge", "s.maniac", "dev", code=CONFLICT)))
    assert rows(main, "SELECT * FROM customer") == [(1, "Ada"), (2, "Ed"), (3, "Demo")]
    assert rows(main, "SELECT name FROM django_migrations") == [("0001",), ("0002",)]


@case
def choices_without_a_command():
    """The branch deletes a customer for whom main has taken an order."""
    main, dev = shop()
    dev.execute("DELETE FROM customer")
    main.execute("INSERT INTO orders(customer_id, goods) VALUES (1, 'tea')")

    refusal = maniac("merge", "s.maniac", "dev", code=CONFLICT)
    assert not suggestion(refusal)
    assert 'ours: customer_id=1 goods="tea"' in words(refusal)
    assert "--on-conflict ours, which discards 1 of our changes and 0 of theirs" in words(refusal)

    main.execute("DELETE FROM orders")
    maniac("merge", "s.maniac", "dev")
    assert rows(main, "SELECT * FROM customer") == []


@case
def review():
    """A preview shows only the branch's changes, and they are what the merge commits."""
    main, dev = shop()
    dev.executescript("UPDATE customer SET fax = 'platinum'; DROP TABLE notes")
    main.execute("INSERT INTO customer(name, fax) VALUES ('Ed', 0)")
    head = call(main, "head")

    for command in (
        ["merge", "s.maniac", "dev", "--dry-run"],
        ["diff", "s.maniac", "main...dev"],
        ["diff", "s.maniac", "main...dev", "--sql"],
    ):
        text = maniac(*command)
        assert "platinum" in text, text
        assert "notes" in text, text
        assert "Ed" not in text, text
    previewed = maniac_json("merge", "s.maniac", "dev", "--dry-run")
    assert call(main, "head") == head
    fails(lambda: rows(main, "SELECT * FROM maniac_diff('main...dev', 'main')"), "must be omitted")

    call(main, "merge", "dev")
    assert maniac_json("diff", "s.maniac", head) == previewed

    dev.execute("UPDATE customer SET name = 'Ada L.'")
    assert rows(main, "SELECT new FROM maniac_diff('main...dev')") == [('{"name":"Ada L."}',)]


@case
def advice_takes_no_lock():
    """Computing the advice for a refused merge writes nothing and needs no write lock."""
    main, dev = shop()
    sign_up(main, "Ed")
    sign_up(dev, "Demo")
    main.execute("BEGIN IMMEDIATE")
    assert suggestion(maniac("merge", "s.maniac", "dev", "--dry-run", code=CONFLICT))

    main.execute("ROLLBACK")

    # The connection itself applies the merge once. Drafts try the two policies.
    main.execute("UPDATE customer SET fax = 2 WHERE id = 1")
    dev.execute("UPDATE customer SET fax = 3 WHERE id = 1")
    statements = []
    main.set_trace_callback(statements.append)
    fails(lambda: call(main, "merge", "dev", "renumber"), "'ours' or 'theirs' resolves it")
    assert any("BEGIN IMMEDIATE" in sql for sql in statements)
    assert not any(re.search(r"\b(INSERT|UPDATE)\b", sql) for sql in statements), statements


@case
def an_undo_restores_a_user_beside_a_new_one():
    """Each user has default settings. One is deleted, and then another or the same one signs up."""
    add_user = """INSERT INTO users(name, created) VALUES ('{}', {});
        INSERT INTO settings(user_id) SELECT max(id) FROM users;"""
    for name in "cy", "bo":
        db = open_store(name)
        db.executescript(f"""PRAGMA foreign_keys = ON;
            CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT UNIQUE, created);
            CREATE TABLE settings(id INTEGER PRIMARY KEY, user_id REFERENCES users ON DELETE CASCADE,
                theme DEFAULT 'light');
            CREATE TABLE posts(id INTEGER PRIMARY KEY, user_id REFERENCES users ON DELETE CASCADE, text);
            {add_user.format("ada", 1)} {add_user.format("bo", 2)}
            INSERT INTO posts(user_id, text) VALUES (2, 'old'), (2, 'older');
            DELETE FROM users WHERE name = 'bo'""")
        mistake = call(db, "head")
        db.executescript(
            add_user.format(name, 9) + "INSERT INTO posts(user_id, text) VALUES (2, 'new')"
        )

        refusal = maniac("revert", f"{name}.maniac", mistake, "--apply", code=CONFLICT)
        command = suggestion(refusal)
        if name == "bo":
            # Only the user can know that the two rows are one person.
            assert not command
            assert "identified" not in refusal
            command = ["revert", "bo.maniac", mistake, "--renumber", "--on-conflict", "ours"]
            command += ["--rule", "users=identified by (name)", "--apply"]
        done = words(maniac(*command))

        posts = "SELECT name, text FROM posts JOIN users ON users.id = user_id ORDER BY 2"
        assert rows(db, posts) == [(name, "new"), ("bo", "old"), ("bo", "older")]
        assert ("created: ours 9, theirs 2" in done) == (name == "bo")
        assert ("the row gets another parent" in done) == (name == "bo")
        maniac(*command, code=CONFLICT)


@case
def an_undo_does_not_restore_a_replaced_row_that_is_back():
    """The undone versions have reused the row's id, so the undo would restore it by an update."""
    main = open_store("s")
    main.executescript("""CREATE TABLE t(id INTEGER PRIMARY KEY, name, note);
        INSERT INTO t(name) VALUES ('old');
        SELECT maniac_branch_create('dev')""")
    before = call(main, "head")
    main.executescript("DELETE FROM t; INSERT INTO t(name) VALUES ('new')")
    undo = ["revert", "s.maniac", f"{before}..{call(main, 'head')}", "--apply"]
    open_store("s", "dev").execute("UPDATE t SET note = 'keep'")
    call(main, "merge", "dev", "renumber, theirs")

    names = "SELECT id, name FROM t"
    assert rows(main, names) == [(1, "new"), (2, "old")]
    assert "is back already, with the id 2" in words(maniac(*undo, code=CONFLICT))
    assert rows(main, names) == [(1, "new"), (2, "old")]
    maniac(*undo, "--force")
    assert rows(main, names) == [(1, "old"), (2, "old")]


# In the random histories, each row has a tag that never changes. Each value begins with the tag of
# its row, and each order has the tag of its user, so a row that is taken for another one shows.
TAGGED = """
CREATE TABLE users(id INTEGER PRIMARY KEY {0}, tag, a, b);
CREATE TABLE orders(id INTEGER PRIMARY KEY {0}, tag, a, b,
    user_id INTEGER REFERENCES users ON DELETE CASCADE, owner);
INSERT INTO users(tag) VALUES ('u1'), ('u2');
INSERT INTO orders(tag, user_id, owner) VALUES ('o1', 2, 'u2');
"""
RENUMBER = "SELECT maniac_merge_rule('users', 'renumber'), maniac_merge_rule('orders', 'renumber');"
Row = collections.namedtuple("Row", "a b owner")


@dataclasses.dataclass(eq=False)
class Commit:
    """A state in the oracle's own history."""

    #: The rows, and their ids, by their tags.
    rows: dict
    ids: dict
    #: The commits that this one includes, with itself.
    ancestors: set

    @classmethod
    def read(cls, db, *parents):
        """Reads the state of `db` as a new commit, and checks each row against its tag."""
        all_rows = rows(
            db,
            """SELECT id, tag, a, b, NULL, NULL FROM users UNION ALL
               SELECT o.id, o.tag, o.a, o.b, owner, u.tag FROM orders o
               LEFT JOIN users u ON u.id = user_id""",
        )
        commit = cls({}, {}, set().union(*(parent.ancestors for parent in parents)))
        commit.ancestors.add(commit)
        for row_id, tag, a, b, owner, user in all_rows:
            assert tag not in commit.rows, f"{tag} exists twice"
            assert owner == user, f"{tag} has passed from {owner} to {user}"
            assert all(text.startswith(f"{tag} ") for text in (a, b) if text), (tag, a, b)

            commit.rows[tag] = Row(a, b, owner)
            commit.ids[tag] = row_id
        return commit

    def bases(self, other):
        """Returns the newest commits that both this one and `other` include."""
        common = self.ancestors & other.ancestors
        return [one for one in common if not any(one in c.ancestors for c in common - {one})]


class Conflict(Exception):
    pass


def choose(base, ours, theirs):
    """Merges a value or a row in three ways, or raises `Conflict`."""
    if theirs in (base, ours):
        return ours
    if ours == base:
        return theirs
    if all(isinstance(row, Row) for row in (base, ours, theirs)):
        return Row(*map(choose, base, ours, theirs))
    raise Conflict


def three_way(base, ours, theirs):
    """Returns the merged rows by their tags, or None if they conflict."""
    merged = {}
    try:
        for tag in base.rows | ours.rows | theirs.rows:
            row = choose(*(commit.rows.get(tag) for commit in (base, ours, theirs)))
            if row:
                merged[tag] = row
    except Conflict:
        return None
    has_orphans = any(row.owner and row.owner not in merged for row in merged.values())
    return None if has_orphans else merged


def pruned_copy(store, kept_versions=(), branch="main"):
    """Copies a store, and prunes the whole log of the copy. Tags keep some versions of a branch."""
    shutil.rmtree("pruned.maniac", ignore_errors=True)
    shutil.copytree(store, "pruned.maniac")
    tags = [f"SELECT maniac_tag('kept {version}', {version})" for version in kept_versions]
    prune = "SELECT maniac_retain(0); SELECT maniac_gc(); SELECT maniac_gc()"
    maniac("sql", "pruned.maniac", "--branch", branch, ";".join([*tags, prune]))
    return "pruned.maniac"


class Side:
    """A branch or a device, with the oracle's commit for each of its versions."""

    def __init__(self, store, branch, first):
        self.store = f"{store}.maniac"
        self.branch = branch
        self.db = open_store(store, branch)
        self.db.execute("PRAGMA foreign_keys = ON")
        self.history = [(call(self.db, "head"), first)]

    @property
    def head(self):
        return self.history[-1][1]

    def record(self, *sources):
        """Adds the current state to the history, if it is a new version or includes `sources`."""
        version = call(self.db, "head")
        if sources or version != self.history[-1][0]:
            self.history.append((version, Commit.read(self.db, self.head, *sources)))


class History:
    """Random writes, merges or pulls, undos and resets."""

    def __init__(self, seed, has_devices, seen):
        self.dice = random.Random(seed)
        self.seen = seen
        self.has_devices = has_devices
        self.log = []
        store = f"{seed}-main"
        db = open_store(store)
        db.executescript(TAGGED.format("AUTOINCREMENT" * (seed % 2)) + RENUMBER * (seed % 4 < 2))
        self.origin = Commit.read(db)
        self.sides = []
        for name in "main", "one", "two":
            if has_devices:
                if name == "main":
                    call(db, "push", f"{seed}-origin")
                else:
                    call(db, "clone", f"{seed}-origin", f"{seed}-{name}.maniac")
                self.sides.append(Side(f"{seed}-{name}", "main", self.origin))
            else:
                if name != "main":
                    call(db, "branch_create", name)
                self.sides.append(Side(store, name, self.origin))
        db.close()

    def play(self, steps):
        actions = [self.write] * 11 + [self.merge] * 5 + [self.undo] * 2 + [self.reset] * 2
        for step in range(steps):
            action = self.dice.choice(actions)
            action(self.dice.choice(self.sides), step)
        for side in self.sides:
            side.db.close()

    def note(self, side, text):
        """Adds a step to the log that a failure prints."""
        self.log.append(f"{side.store} {side.branch} at {side.history[-1][0]}: {text}")
        self.log.append(f"      had {side.head.ids}")

    def write(self, side, step):
        table = self.dice.choice(["users", "users", "orders"])
        column = self.dice.choice("ab")
        offset = self.dice.choice([0, 0, 1, 2])
        recent = f"id = (SELECT id FROM {{}} ORDER BY id DESC LIMIT 1 OFFSET {offset})"
        sql = self.dice.choice(
            [
                f"INSERT INTO users(tag) VALUES ('u{step + 10}')",
                f"INSERT INTO orders(tag, user_id, owner) SELECT 'o{step + 10}', id, tag FROM users "
                f"WHERE {recent.format('users')}",
                f"UPDATE {table} SET {column} = tag || ' {step}' WHERE {recent.format(table)}",
                f"DELETE FROM {table} WHERE {recent.format(table)}",
            ]
        )
        self.note(side, sql)
        side.db.execute(sql)
        side.record()

    def follow_advice(self, side, *arguments):
        """Runs a command, and then the one that it suggests. Returns the last one and its result."""
        self.note(side, " ".join(map(str, arguments)))
        done = run(*arguments)
        suggested = suggestion(done.stdout) if done.returncode == CONFLICT else None
        if suggested:
            self.seen["suggestions"] += 1
            arguments = suggested
            self.log.append(f"      suggested {' '.join(suggested)}")
            done = run(*arguments)
            assert done.returncode == 0, "the suggested command fails"
        self.log.append(f"      {done.stdout}{done.stderr}")
        assert done.returncode in (0, CONFLICT)
        return arguments, done.returncode == 0

    def run_after_pruning(self, side, command, kept_versions=()):
        """Runs a command on a pruned copy. Returns the resulting rows, or None if it is refused."""
        copy = pruned_copy(side.store, kept_versions, side.branch)
        done = run(*(copy if word == side.store else word for word in command))
        self.log.append(f"      after pruning: {done.stdout}{done.stderr}")
        if done.returncode == CONFLICT or "give the row an unused id" in done.stderr:
            return None
        assert done.returncode == 0, "the command fails after pruning"
        with contextlib.closing(open_store("pruned", side.branch)) as db:
            return Commit.read(db).rows

    def compare_with_pruned(self, rows_after_pruning, rows):
        """Checks that pruning has at most turned a result into a refusal. None is a refusal."""
        if rows_after_pruning is None:
            self.seen["refused after pruning"] += rows is not None
        else:
            self.seen["equal after pruning"] += 1
            assert rows_after_pruning == rows, f"pruning gives {rows_after_pruning}, not {rows}"

    def merge(self, side, step):
        """Merges another branch and sometimes undoes that, or pulls and pushes."""
        if self.has_devices:
            source = self.origin
            command = ["pull", side.store]
        else:
            other = self.dice.choice([other for other in self.sides if other is not side])
            source = other.head
            command = ["merge", side.store, other.branch, "--into", side.branch]
        before = side.head
        if source not in before.ancestors:
            self.merge_and_check(side, source, command)
        if self.has_devices and source in side.head.ancestors:
            self.note(side, "push")
            is_pushed = call(side.db, "push")["pushed"]
            side.record()
            if is_pushed:
                self.origin = side.head
        elif not self.has_devices and self.dice.random() < 0.3 and side.head is not before:
            self.undo(side, step, newest_only=True)

    def merge_and_check(self, side, source, command):
        """Runs a merge, with a policy if it conflicts, and compares the result with the oracle."""
        before = side.head
        bases = before.bases(source)
        expected = three_way(bases[0], before, source)
        after_pruning = self.run_after_pruning(side, [*command, "--renumber"])
        arguments, is_merged = self.follow_advice(side, *command)
        assert "--on-conflict" not in arguments
        self.compare_with_pruned(after_pruning, Commit.read(side.db).rows if is_merged else None)

        if len(bases) == 1:
            assert is_merged == (expected is not None), f"expected {expected}"
        if not is_merged:
            self.seen["conflicts"] += 1
            policy = self.dice.choice(["ours", "theirs"])
            _, is_resolved = self.follow_advice(
                side, *command, "--renumber", "--on-conflict", policy
            )
            assert is_resolved

        side.record(source)
        after = side.head
        if is_merged and len(bases) == 1:
            self.seen["merges"] += 1
            assert after.rows == expected, f"{after.rows} instead of {expected}"

        # The rows of main, or of the origin, keep their ids.
        if self.has_devices or "main" in command[2:]:
            published = before if command[-1] == "main" and not self.has_devices else source
            kept = published.ids.keys() & after.ids.keys()
            if published is source:
                # The user's own reset or undo may have given a row its earlier id again.
                for base in bases:
                    kept -= {tag for tag in base.ids if before.ids.get(tag) != base.ids[tag]}
            for tag in kept:
                assert after.ids[tag] == published.ids[tag], f"{tag} has lost its id"

    def undo(self, side, _step, newest_only=False):
        """Reverts a recent version, and compares the result with the oracle."""
        versions = [version for version, _ in side.history]
        candidates = [n for n in range(1, len(versions)) if versions[n] != versions[n - 1]]
        if not candidates:
            return
        index = candidates[-1] if newest_only else self.dice.choice(candidates[-3:])
        earlier, undone, latest = (side.history[n][1] for n in (index - 1, index, -1))
        if earlier.rows == undone.rows:
            return

        undone_range = f"{versions[index - 1]}..{versions[index]}"
        command = ["revert", side.store, undone_range, "--branch", side.branch, "--apply"]
        after_pruning = self.run_after_pruning(
            side, [*command, "--renumber", "--yes"], versions[index - 1 : index + 1]
        )
        arguments, is_undone = self.follow_advice(side, *command)
        assert "--on-conflict" not in arguments
        side.record()
        self.compare_with_pruned(after_pruning, side.head.rows if is_undone else None)

        assert is_undone or undone is not latest, "the newest version cannot be undone"
        if is_undone:
            self.seen["undos"] += 1
            expected = three_way(undone, latest, earlier)
            assert side.head.rows == expected, f"{side.head.rows} instead of {expected}"

    def reset(self, side, _step):
        """Resets a side to one of its recent versions, or to another branch."""
        self.seen["resets"] += 1
        if self.has_devices or self.dice.random() < 0.7:
            version, _ = self.dice.choice(side.history[-6:])
            self.note(side, f"reset {version}")
            call(side.db, "reset", version)
            side.record()
        else:
            other = self.dice.choice([other for other in self.sides if other is not side])
            self.note(side, f"reset {other.branch}")
            head = call(side.db, "head")
            if call(side.db, "reset", other.branch) != head:
                side.record(other.head)


def random_histories(has_devices):
    seen = collections.Counter()
    first = SEED * 1000
    for seed in range(first, first + int(os.environ.get("MANIAC_CASES", 8)) * SCALE):
        history = History(seed, has_devices, seen)
        try:
            history.play(50)
        except (AssertionError, sqlite3.Error) as error:
            raise AssertionError("\n".join([*history.log, f"seed {seed}: {error}"])) from error
    print(dict(seen))
    kinds = "merges", "suggestions", "conflicts", "undos", "resets", "equal after pruning"
    assert all(seen[name] for name in kinds)


@case(torture="random, and slow")
def random_branches_keep_each_row_apart():
    """Random merges, undos and resets of branches agree with the oracle."""
    random_histories(has_devices=False)


@case
def random_devices_keep_each_row_apart():
    """Random pulls, undos and resets of clones agree with the oracle."""
    random_histories(has_devices=True)


run_case(globals())
