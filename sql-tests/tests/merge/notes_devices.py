"""Three devices run a notes application, sync about daily, and get its upgrades at different times.

Each edit writes a unique word, which also names its note. In the end, every word is in that note,
was deleted by a device that had seen it, or is listed as the loser of a conflict.
"""

import collections
import os
import random
import re
import shutil
import sqlite3

from branching import SCALE, SEED, assert_sound, call, open_store, rows
from cases import case, run_case
from harness import value

DAYS = int(os.environ.get("MANIAC_DAYS", 60))
KEYS = ["INTEGER PRIMARY KEY AUTOINCREMENT", "TEXT PRIMARY KEY", "INTEGER PRIMARY KEY"]
TABLES = ["folders", "notes", "comments", "tags", "note_tags"]
SCHEMA = """
CREATE TABLE folders(id {key}, name TEXT, note_count INT NOT NULL DEFAULT 0);
CREATE TABLE notes(id {key}, name TEXT, folder {type} NOT NULL REFERENCES folders ON DELETE RESTRICT,
    title TEXT DEFAULT '', body TEXT DEFAULT '', views INT DEFAULT 0, starts INT DEFAULT 0,
    ends INT DEFAULT 9, updated_at INT, link {type} REFERENCES notes ON DELETE SET NULL,
    CHECK (starts <= ends));
CREATE TABLE comments(id {key}, note {type} NOT NULL REFERENCES notes ON DELETE CASCADE, word TEXT,
    duration INT);
CREATE TABLE tags(id {key}, name TEXT NOT NULL UNIQUE);
CREATE TABLE note_tags(note {type} REFERENCES notes ON DELETE CASCADE,
    tag {type} REFERENCES tags ON DELETE CASCADE, word TEXT, tag_name TEXT, PRIMARY KEY (note, tag));
CREATE TABLE settings(name TEXT PRIMARY KEY, value);
CREATE TABLE schema_migrations(version INTEGER PRIMARY KEY, applied_at INT);
CREATE VIRTUAL TABLE search USING fts5(title, body, content = notes);
CREATE TRIGGER inserted AFTER INSERT ON notes BEGIN
    UPDATE folders SET note_count = note_count + 1 WHERE id = new.folder;
    INSERT INTO search(rowid, title, body) VALUES (new.rowid, new.title, new.body);
END;
CREATE TRIGGER deleted AFTER DELETE ON notes BEGIN
    UPDATE folders SET note_count = note_count - 1 WHERE id = old.folder;
    INSERT INTO search(search, rowid, title, body) VALUES ('delete', old.rowid, old.title, old.body);
END;
CREATE TRIGGER moved AFTER UPDATE OF folder ON notes BEGIN
    UPDATE folders SET note_count = note_count - 1 WHERE id = old.folder;
    UPDATE folders SET note_count = note_count + 1 WHERE id = new.folder;
END;
CREATE TRIGGER edited AFTER UPDATE OF title, body ON notes BEGIN
    INSERT INTO search(search, rowid, title, body) VALUES ('delete', old.rowid, old.title, old.body);
    INSERT INTO search(rowid, title, body) VALUES (new.rowid, new.title, new.body);
END;
SELECT maniac_merge_rule('folders.note_count', 'sum'), maniac_merge_rule('notes.views', 'sum'),
    maniac_merge_rule('notes.updated_at', 'max'), maniac_merge_rule('notes.title', 'newest by updated_at'),
    maniac_merge_rule('settings', 'local'), maniac_merge_rule('tags', 'identified by (name)');
"""
UPGRADES = [
    "ALTER TABLE notes ADD slug TEXT; UPDATE notes SET slug = upper(name)",
    "UPDATE comments SET duration = duration * 60",
    """CREATE TABLE new(id {key}, note {type} NOT NULL REFERENCES notes ON DELETE CASCADE,
           word TEXT NOT NULL, seconds INT NOT NULL);
       INSERT INTO new SELECT * FROM comments; DROP TABLE comments; ALTER TABLE new RENAME TO comments;
       CREATE INDEX comments_note ON comments(note)""",
]


def words(content):
    """Returns the unique words that occur anywhere in `content`."""
    return set(re.findall(r"\b[nf]\d+(?:e\d+)?\b", str(content)))


class Simulation:
    """The state that the devices share, with a record of what they have written and deleted."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.key = KEYS[seed % len(KEYS)]
        self.clock = 0
        self.written = set()
        self.deleted = set()
        self.views = collections.Counter()
        self.has_integer_keys = "INTEGER" in self.key
        self.origin_version = 0

    def sql(self, template):
        return template.format(key=self.key, type=self.key.split()[0])

    def word(self, prefix):
        """Returns a new unique word, and records it as written."""
        self.clock += 1
        self.written.add(f"{prefix}{self.clock}")
        return f"{prefix}{self.clock}"

    def new_id(self):
        return None if self.has_integer_keys else f"{self.rng.getrandbits(128):032x}"


class Device:
    """A clone with the application, which always pulls with the same policy."""

    def __init__(self, simulation, name):
        self.simulation = simulation
        self.rng = simulation.rng
        self.name = name
        self.db = open_store(name)
        self.policy = self.rng.choice(["ours", "theirs"])
        self.db.execute("PRAGMA foreign_keys = ON")

    def version(self):
        return value(self.db, "SELECT count(*) FROM schema_migrations")

    def upgrade(self, version):
        """Runs the upgrades that this device lacks, up to `version`."""
        for number in range(self.version(), version):
            self.db.executescript(f"""PRAGMA foreign_keys = OFF; BEGIN; {self.simulation.sql(UPGRADES[number])};
                INSERT INTO schema_migrations VALUES ({number + 1}, {self.simulation.clock}); COMMIT;
                PRAGMA foreign_keys = ON""")

    def pick(self, table):
        """Prefers the newest rows, so that the devices often change the same ones."""
        query = f"SELECT id, name FROM {table} ORDER BY substr(name, 2) + 0 DESC LIMIT ?"
        return self.rng.choice(rows(self.db, query, self.rng.choice([4, 4, 100])) or [(None, None)])

    def content(self):
        return {
            table: sorted(rows(self.db, f"SELECT * FROM {table}"), key=repr) for table in TABLES
        }

    def delete(self, sql, *parameters):
        """Runs a deletion, and records the words that it has removed."""
        before = words(self.content())
        self.db.execute(sql, parameters)
        self.simulation.deleted |= before - words(self.content())

    def update(self, note, assignment, argument):
        self.db.execute(
            f"UPDATE notes SET {assignment}, updated_at = ? WHERE id = ?",
            [argument, self.simulation.clock, note],
        )

    def edit(self):
        """Makes one random change, as the application's current version would."""
        simulation = self.simulation
        rng = self.rng
        run = self.db.execute
        folder, _ = self.pick("folders")
        note, name = self.pick("notes")
        action = rng.randrange(20)

        if folder is None or action == 0:
            run(
                "INSERT INTO folders(id, name) VALUES (?, ?)",
                [simulation.new_id(), simulation.word("f")],
            )
        elif note is None or action < 3:
            name = simulation.word("n")
            run(
                "INSERT INTO notes(id, name, folder, updated_at) VALUES (?, ?, ?, ?)",
                [simulation.new_id(), name, folder, simulation.clock],
            )
            if self.version():
                run("UPDATE notes SET slug = upper(name) WHERE name = ?", [name])
        elif action < 7:
            column = rng.choice(["title", "body"])
            self.update(note, f"{column} = {column} || ' ' || ?", simulation.word(name + "e"))
        elif action < 9:
            run("UPDATE notes SET views = views + 1 WHERE id = ?", [note])
            simulation.views[name] += 1
        elif action < 11:
            minute = 60 if self.version() >= 2 else 1
            run(
                "INSERT INTO comments VALUES (?, ?, ?, ?)",
                [simulation.new_id(), note, simulation.word(name + "e"), minute],
            )
        elif action < 13:
            tag = f"t{simulation.clock // 30 + rng.randrange(2)}"
            run("INSERT OR IGNORE INTO tags VALUES (?, ?)", [simulation.new_id(), tag])
            if not rows(
                self.db, "SELECT 1 FROM note_tags WHERE note = ? AND tag_name = ?", note, tag
            ):
                run(
                    "INSERT INTO note_tags SELECT ?, id, ?, name FROM tags WHERE name = ?",
                    [note, simulation.word(name + "e"), tag],
                )
        elif action < 15:
            self.update(
                note,
                rng.choice(["starts = min(?, ends)", "ends = max(?, starts)"]),
                rng.randrange(10),
            )
        elif action < 17:
            self.update(
                note, *rng.choice([("folder = ?", folder), ("link = ?", self.pick("notes")[0])])
            )
        elif action == 17:
            self.delete("DELETE FROM notes WHERE id = ?", note)
        elif action == 18:
            self.delete("DELETE FROM folders WHERE id = ? AND note_count = 0", folder)
        else:
            self.delete("DELETE FROM tags WHERE id = ?", self.pick("tags")[0])

    def sync(self):
        """Only another schema than the origin's may stop a pull. A listed counter is recomputed."""
        before = call(self.db, "head")
        may_wait = self.version() != self.simulation.origin_version
        try:
            call(self.db, "pull", self.policy)
        except sqlite3.Error as error:
            assert may_wait and "upgrade" in str(error), (
                error,
                rows(self.db, "SELECT * FROM maniac_conflicts"),
            )
            assert call(self.db, "head") == before
        else:
            if rows(
                self.db,
                "SELECT 1 FROM maniac_conflicts WHERE kind = 'counter' AND key ->> 'name' = 'note_count'",
            ):
                self.db.execute(
                    "UPDATE folders SET note_count = (SELECT count(*) FROM notes WHERE folder = folders.id)"
                )
            call(self.db, "push")
            self.simulation.origin_version = self.version()
        self.check()

    def check(self):
        """Checks the application's invariants, and that the local settings have stayed."""
        version = self.version()
        violations = [
            "PRAGMA foreign_key_check",
            "SELECT * FROM notes WHERE starts > ends"
            + (" OR slug IS NOT upper(name)" if version else ""),
            "SELECT * FROM folders WHERE (id, note_count) NOT IN (SELECT folder, count(*) FROM notes GROUP BY 1)"
            " AND (note_count OR id IN (SELECT folder FROM notes))",
            "SELECT * FROM comments JOIN notes n ON n.id = note WHERE word NOT LIKE name || 'e%'",
            "SELECT * FROM note_tags JOIN notes n ON n.id = note JOIN tags t ON t.id = tag"
            " WHERE word NOT LIKE n.name || 'e%' OR t.name != tag_name",
            "SELECT * FROM notes WHERE replace(title || body, name || 'e', '') LIKE '%n%'",
            f"SELECT * FROM comments WHERE {'seconds' if version == 3 else 'duration'} != {60 if version >= 2 else 1}",
            "INSERT INTO search(search, rank) VALUES ('integrity-check', 1)",
        ]
        for query in violations:
            violating_rows = rows(self.db, query)
            assert not violating_rows, (query, violating_rows)
        assert rows(self.db, "SELECT value FROM settings") == [(self.name,)]


def create_devices(simulation):
    """Creates the database on one device, and clones it to two others."""
    first = Device(simulation, "phone")
    first.db.executescript(simulation.sql(SCHEMA))
    if simulation.has_integer_keys:
        for table in TABLES[:4]:
            call(first.db, "merge_rule", table, "renumber")
    call(first.db, "push", "origin")

    devices = [first]
    for name in "laptop", "tablet":
        call(first.db, "clone", "origin", f"{name}.maniac")
        devices.append(Device(simulation, name))
    for device in devices:
        device.db.execute("INSERT INTO settings VALUES ('device', ?)", [device.name])
    return devices


def check_result(simulation, devices):
    """Checks that the devices agree and no word is lost. Counts the conflicts by kind."""
    db = devices[0].db
    content = devices[0].content()
    conflicts = rows(
        db,
        "SELECT kind, iif(resolution = 'replaced', local, origin), * FROM maniac_resolved_conflicts",
    )
    lost = words([conflict[1] for conflict in conflicts])
    missing = simulation.written - words(content) - simulation.deleted - lost
    assert not missing, missing
    for device in devices:
        assert device.content() == content
        assert device.version() == len(UPGRADES)
        assert value(device.db, "PRAGMA integrity_check") == "ok"
        assert_sound(device.db)

    # Where SQLite reuses ids, two devices that keep a deleted note each keep their own copy.
    copies = words(rows(db, "SELECT name FROM notes GROUP BY name HAVING count(*) > 1"))
    assert copies <= (
        simulation.deleted & words(conflicts) if simulation.key == KEYS[2] else set()
    ), copies

    # The views add up, and the search finds exactly the notes that have a word.
    index = collections.defaultdict(set)
    for rowid, name, text, views in rows(db, "SELECT rowid, name, title || body, views FROM notes"):
        # A note that was deleted and then restored by a policy lacks the views of the deleting device.
        assert views == simulation.views[name] or name in simulation.deleted, (
            name,
            views,
            simulation.views[name],
        )
        for word in text.split():
            index[word].add((rowid,))
    for word in simulation.written:
        assert set(rows(db, "SELECT rowid FROM search(?)", word)) == index[word], word
    return collections.Counter(conflict[0] for conflict in conflicts)


def simulate(simulation):
    """Lets the devices edit and sync for `DAYS` days, and checks the final state."""
    devices = create_devices(simulation)
    rng = simulation.rng
    for day in range(DAYS):
        published = day * (len(UPGRADES) + 1) // DAYS
        for device in devices:
            for _ in range(rng.randrange(6)):
                if rng.random() < 0.1:
                    device.upgrade(published)
                device.edit()
        for device in rng.sample(devices, rng.choice([1, 2, 3, 3])):
            device.sync()

    for device in devices:
        device.upgrade(len(UPGRADES))
    for device in devices * 3:
        device.sync()

    conflicts = check_result(simulation, devices)
    for device in devices:
        device.db.close()
    return conflicts


def run_seeds(seeds):
    for seed in seeds:
        print("seed", seed, end=" ", flush=True)
        os.mkdir(str(seed))
        os.chdir(str(seed))
        print(dict(simulate(Simulation(seed))))
        os.chdir("..")
        shutil.rmtree(str(seed))


@case
def devices_converge():
    """The devices converge, and lose no edit silently."""
    run_seeds(range(SEED, SEED + int(os.environ.get("MANIAC_CASES", SCALE))))


@case
def known_histories_converge():
    """Two devices keep a deleted note (15). An upgrade meets an index by hidden rowids (19)."""
    run_seeds([15, 19])


run_case(globals())
