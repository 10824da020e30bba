"""One run of a seeded random application on app.db, which ends with a close or a crash.

Arguments: the library (sqlite3 or apsw), the seed, the journal modes, and "states" to print the
digest of each committed state. It prints every result and error, and has no busy timeout.
TWIN_RESTARTS makes the file large enough, and the pauses long enough, for a capture to resume.
"""

import hashlib
import os
import random
import shutil
import sys
import time


def digest(db):
    """Returns a hash of the rows of all tables, except for the ballast."""
    tables = [
        name
        for (name,) in db.execute(
            "SELECT name FROM sqlite_schema WHERE type = 'table' AND name != 'ballast' ORDER BY 1"
        ).fetchall()
    ]
    rows = [
        (name, db.execute(f"SELECT * FROM {name} ORDER BY rowid").fetchall()) for name in tables
    ]
    return hashlib.md5(repr(rows).encode()).hexdigest()


class Application:
    def __init__(self, library, seed, modes, prints_states):
        self.library = __import__(library)
        self.dice = random.Random(seed)
        self.prints_states = prints_states
        self.is_apsw = library == "apsw"
        self.modes = modes.split(",")
        self.mode = self.dice.choice(self.modes)
        self.pause = self.dice.choice([0, 0, 0.001, 0.004])
        if "TWIN_RESTARTS" in os.environ and os.path.exists("app.db.maniac"):
            self.pause = 0.04
        self.open()

    def run(self, *statements):
        for sql in statements:
            try:
                rows = self.db.execute(sql).fetchall()
                # A checkpoint may have to wait for the capture, as it would for any reader.
                print(sql[:40], "" if "wal_checkpoint" in sql else rows)
            except self.library.Error as error:
                print(sql[:40], "error", error)
            if self.prints_states and not self.db.in_transaction and not sql.startswith("PRAGMA"):
                print("state", digest(self.db))

    def open(self):
        choice = self.dice.choice
        if self.is_apsw:
            self.db = self.library.Connection("app.db")
        else:
            self.db = self.library.connect("app.db", timeout=0, isolation_level=None)
        self.run(
            f"PRAGMA locking_mode = {choice(['NORMAL'] * 5 + ['EXCLUSIVE'])}",
            f"PRAGMA synchronous = {choice(['OFF', 'OFF', 'NORMAL', 'FULL'])}",
            f"PRAGMA secure_delete = {choice([0, 0, 1])}",
            f"PRAGMA journal_size_limit = {choice([-1, -1, 0])}",
            f"PRAGMA journal_mode = {self.mode}",
            f"PRAGMA wal_autocheckpoint = {choice([20, 1000])}",
            "PRAGMA cache_size = 20",
            "SELECT count(*) FROM sqlite_schema",
            "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, k, v)",
            "CREATE INDEX IF NOT EXISTS i ON t(k)",
        )
        if "TWIN_RESTARTS" in os.environ:
            self.run("CREATE TABLE IF NOT EXISTS ballast AS SELECT zeroblob(1100000)")
        if self.is_apsw and self.dice.random() < 0.2:
            ctypes = __import__("ctypes")
            enabled = ctypes.c_int(1)
            self.db.file_control(
                "main", self.library.SQLITE_FCNTL_PERSIST_WAL, ctypes.addressof(enabled)
            )

    def close(self):
        self.db.close()
        print("files", sorted(name for name in os.listdir() if "maniac" not in name))

    def change(self, rows):
        """Returns a statement that replaces `rows` consecutive rows."""
        first = self.dice.randrange(80)
        key = self.dice.randrange(10**9)
        size = self.dice.choice([3, 90, 500])
        return (
            f"WITH RECURSIVE s(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM s LIMIT {rows}) "
            f"REPLACE INTO t SELECT i, {key} + i, replace(hex(zeroblob({size})), '00', {key} + i) FROM s"
        )

    def write(self):
        self.run(self.change(self.dice.choice([1, 1, 4])))

    def delete(self):
        first = self.dice.randrange(140)
        self.run(f"DELETE FROM t WHERE id BETWEEN {first} AND {first + self.dice.choice([2, 40])}")

    def spill(self):
        self.run("BEGIN", self.change(60), self.change(60))
        # After this, SQLite before 3.50.2 loses the commits that are not checkpointed at a crash.
        if self.is_apsw or self.mode != "wal":
            self.run("SAVEPOINT s", self.change(60), "ROLLBACK TO s")
        time.sleep(self.pause * 8)
        self.run(self.dice.choice(["COMMIT", "ROLLBACK"]))

    def read(self):
        self.run("SELECT count(*), total(k), total(length(v)) FROM t", "PRAGMA integrity_check")

    def vacuum(self):
        full = [f"PRAGMA auto_vacuum = {self.dice.randrange(3)}", "VACUUM"]
        incremental = ["PRAGMA incremental_vacuum"]
        self.run(*self.dice.choice([full, incremental]))

    def checkpoint(self):
        mode = self.dice.choice(["PASSIVE", "FULL", "RESTART", "TRUNCATE"])
        self.run(f"PRAGMA wal_checkpoint({mode})")

    def switch_mode(self):
        self.mode = self.dice.choice(self.modes)
        self.run(
            f"PRAGMA journal_mode = {self.mode}",
            f"PRAGMA locking_mode = {self.dice.choice(['NORMAL', 'NORMAL', 'EXCLUSIVE'])}",
        )

    def reopen(self):
        self.close()
        self.open()

    def replace(self):
        """Replaces the closed file by an earlier copy, or deletes it."""
        self.run("VACUUM INTO 'new.db'", self.change(1))
        self.close()
        # A persistent WAL belongs to the old file.
        if not os.path.exists("app.db-wal"):
            replace_file = self.dice.choice(
                [os.rename, shutil.copyfile, lambda _, old: os.remove(old)]
            )
            replace_file("new.db", "app.db")
        if os.path.exists("new.db"):
            os.remove("new.db")
        self.open()

    def live(self):
        """Takes random steps, and ends the process once standard input is closed."""
        weights = {self.write: 40, self.delete: 12, self.reopen: 10, self.spill: 4, self.read: 3}
        weights |= {self.checkpoint: 3, self.vacuum: 2, self.switch_mode: 1, self.replace: 0.5}
        step_count = self.dice.choice([2, 10, 60])
        for step in self.dice.choices(list(weights), weights.values(), k=step_count):
            step()
            if self.pause:
                time.sleep(self.pause)

        ending = self.dice.choice(["close", "crash", "crash in a transaction"])
        if ending == "close":
            self.close()
        elif ending == "crash in a transaction" and self.mode != "memory":
            self.run("BEGIN", self.change(60), self.change(60))

        # The caller may examine the store while the connection is still open.
        print("end", self.mode, flush=True)
        sys.stdin.read()
        os._exit(0)


if __name__ == "__main__":
    Application(*sys.argv[1:]).live()
