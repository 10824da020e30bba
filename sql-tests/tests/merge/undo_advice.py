"""Whatever a user does after a refused undo, no row changes that the undo has not listed.

Each history has users with two unique keys, their posts, and a count of posts that triggers keep.
A token identifies each row, whatever its id is.
"""

import collections
import json
import os
import random
import re
import shlex
import subprocess

from branching import SCALE, SEED, call, open_store, rows
from cases import case, run_case
from harness import MANIAC

SCHEMA = """PRAGMA foreign_keys = ON;
CREATE TABLE users(id INTEGER PRIMARY KEY {0}, name TEXT UNIQUE, token TEXT UNIQUE, posts DEFAULT 0);
CREATE TABLE posts(id INTEGER PRIMARY KEY {0}, user_id INTEGER REFERENCES users ON DELETE CASCADE, token, text);
CREATE TRIGGER added AFTER INSERT ON posts BEGIN UPDATE users SET posts = posts + 1 WHERE id = new.user_id; END;
CREATE TRIGGER removed AFTER DELETE ON posts BEGIN UPDATE users SET posts = posts - 1 WHERE id = old.user_id; END;
INSERT INTO users(name, token) VALUES ('a', '<a>'), ('b', '<b>');
INSERT INTO posts(user_id, token) VALUES (1, '<a1>'), (2, '<b1>'), (2, '<b2>')"""
SUGGESTION = re.compile(r"^  maniac revert \S+ \S+ ((?:.*\\\n)*.*)", re.MULTILINE)
CHOICE = re.compile(r"- Add (.*?--on-conflict \w+),")
UNITING = ["--renumber", "--on-conflict", "ours", "--rule", "users=identified by (name)"]
CONFLICT = 3


def write(db, dice, step):
    last = "(SELECT id FROM {} ORDER BY id DESC LIMIT 1 OFFSET %d)" % dice.choice([0, 0, 1])
    user = last.format("users")
    post = last.format("posts")
    statements = [
        f"INSERT OR IGNORE INTO users(name, token) VALUES ('{dice.choice('ab')}', '<u{step}>')",
        f"INSERT INTO posts(user_id, token) SELECT id, '<p{step}>' FROM users WHERE id = {user}",
        f"UPDATE posts SET text = {step} WHERE id = {post}",
        f"DELETE FROM posts WHERE id = {post}",
        f"DELETE FROM users WHERE id = {user}",
    ]
    db.execute(dice.choices(statements, [3, 3, 2, 1, 2])[0])


def content(db):
    """Returns each row by its token: a user's name, or a post's text and the token of its user."""
    users = rows(db, "SELECT token, name FROM users")
    posts = rows(
        db, "SELECT p.token, text, u.token FROM posts p LEFT JOIN users u ON u.id = user_id"
    )
    return {token: tuple(values) for token, *values in users + posts}


def revert(store, version, *options):
    command = [MANIAC, "revert", f"{store}.maniac", str(version), *options]
    return subprocess.run(command, capture_output=True, text=True)


def offered_options(refusal):
    """Returns the options of the suggested command if there is one, and of each described choice."""
    suggestion = SUGGESTION.search(refusal)
    suggested = suggestion and shlex.split(suggestion[1].replace("\\\n", ""))
    return suggested, [shlex.split(text) for text in CHOICE.findall(" ".join(refusal.split()))]


class Mistake:
    """A history with a mistake in its middle."""

    def __init__(self, seed):
        dice = random.Random(seed)
        self.store = f"s{seed}"
        self.db = open_store(self.store)
        self.db.executescript(SCHEMA.format("AUTOINCREMENT" * (seed % 2)))
        self.branches = 0
        before = after = content(self.db)
        step = 0
        while before == after:
            step += 1
            write(self.db, dice, step)
            after = content(self.db)
        self.version = call(self.db, "head")
        self.tokens_by_id = collections.defaultdict(set)
        self.note_ids()
        for step in range(100, 100 + dice.randint(1, 5)):
            write(self.db, dice, step)
        self.note_ids()

        # A row that the mistake has changed gets its old state, and any other keeps its present
        # one.
        changed = {token for token in before | after if before.get(token) != after.get(token)}
        self.expected = content(self.db) | {token: before.get(token) for token in changed}

    def note_ids(self):
        for table in "users", "posts":
            for row_id, token in rows(self.db, f"SELECT id, token FROM {table}"):
                self.tokens_by_id[table, row_id].add(token)

    def follow(self, options):
        """Undoes the mistake on a new branch. Returns the listed conflicts, or None if it is refused."""
        self.branches += 1
        branch = f"try{self.branches}"
        call(self.db, "branch_create", branch)
        done = revert(self.store, self.version, "--branch", branch, "--json", "--apply", *options)
        if done.returncode == CONFLICT:
            return None
        assert done.returncode == 0, done.stderr
        listed = [json.loads(line)["resolved"] for line in done.stderr.splitlines()]

        # The conflict of an update has only the id, and any other has the whole row.
        tokens = set(re.findall(r"<\w+>", done.stderr))
        for conflict in listed:
            if conflict["op"] == "UPDATE":
                tokens |= self.tokens_by_id[
                    conflict["table_name"], json.loads(conflict["key"])["id"]
                ]
        result = open_store(self.store, branch)
        actual = content(result)
        for token in (self.expected.keys() | actual.keys()) - tokens:
            assert actual.get(token) == self.expected.get(token), (token, options, actual, listed)
        stale = rows(
            result,
            "SELECT * FROM users u WHERE posts <> (SELECT count(*) FROM posts WHERE user_id = u.id)",
        )
        assert not stale or any(conflict["kind"] == "counter" for conflict in listed), (
            options,
            stale,
            listed,
        )
        result.close()
        return listed


@case
def random_mistakes_change_no_unlisted_row():
    seen = collections.Counter()
    for seed in range(SEED * 1000, SEED * 1000 + int(os.environ.get("MANIAC_CASES", 60)) * SCALE):
        print("seed", seed)
        mistake = Mistake(seed)
        if mistake.follow([]) is not None:
            seen["at once"] += 1
            continue

        suggested, choices = offered_options(revert(mistake.store, mistake.version).stdout)
        if suggested:
            seen["suggested"] += 1
            assert mistake.follow(suggested) == [], suggested
        for options in choices:
            seen["choices"] += 1
            assert "identified" not in " ".join(options), options
            assert mistake.follow(options), options
        listed = mistake.follow(UNITING) or []
        seen["new parents"] += any("another parent" in (row["reason"] or "") for row in listed)
        mistake.db.close()
    print(dict(seen))
    assert all(seen[kind] for kind in ("at once", "suggested", "choices", "new parents")), seen


run_case(globals())
