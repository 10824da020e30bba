"""Finding and reading a change: `maniac log`, `show`, `blame` and `diff`."""

import fcntl
import json
import math
import os
import pty
import random
import re
import struct
import subprocess
import termios
import time
import unicodedata

from cases import case, run_case
from following import STORE, create
from harness import MANIAC, connect, fails, maniac, maniac_json, value


def new_store():
    """Returns a connection, and a function that commits a script and returns its version."""
    db = connect(f"{STORE}?vfs=maniac")
    db.execute("PRAGMA synchronous = OFF")

    def commit(script):
        db.executescript(f"BEGIN; {script}; COMMIT")
        return value(db, "SELECT maniac_head()")

    return db, commit


def versions(*options):
    """Returns the versions that `maniac log` lists with the given options."""
    return [row["version"] for row in maniac_json("log", STORE, *options)]


@case
def filters():
    """The log is filtered by table, operation, key, version and time."""
    db, commit = new_store()
    commit("CREATE TABLE t(id INTEGER PRIMARY KEY, v); CREATE TABLE u(x)")
    commit("INSERT INTO t VALUES (1, 'a'), (2, 'b'); INSERT INTO u VALUES (1)")
    time.sleep(0.01)
    commit("UPDATE t SET v = zeroblob(50000) WHERE id = 1; DELETE FROM u")
    commit("DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (3, 'c'), (4, 'd')")
    commit("CREATE INDEX i ON t(v)")
    for _ in range(100):
        commit("INSERT INTO u VALUES (2)")
    last = commit("DROP TABLE t")

    assert versions("-t", "T") == [last, 5, 4, 3, 2, 1]
    assert versions("-t", "t", "-n", 2) == [last, 5]
    assert versions("--op", "delete") == [4, 3]
    assert versions("--op", "delete", "-t", "t") == [4]
    assert versions("--op", "schema,UPDATE") == [last, 5, 3, 1]
    assert versions("-t", "t", "-k", 1) == [last, 3, 2]
    assert versions("-t", "t", "-k", 2, "--op", "insert") == [2]

    [row] = maniac_json("log", STORE, "--since", 2, "--until", 3)
    assert row["operations"] == {"t": {"update": 1}, "u": {"delete": 1}}

    counts = [
        row[name] for name in ("inserts", "updates", "deletes", "schema_changes", "estimated")
    ]
    assert counts == [0, 1, 1, 0, 0]
    assert versions("--since", row["time"], "--until", 4) == [4, 3]
    assert versions("--since", "2001-01-01", "--until", "2999-01-01", "--op", "update") == [3]
    assert versions("--until", "2001-01-01") == []
    assert "is in the future" in maniac("log", STORE, "--since", "2999-01-01", code=2)

    lines = [line.split("Z  ")[1] for line in maniac("log", STORE, "-t", "t", "-n", 4).splitlines()]
    assert lines == ["drop table t  drop index i", "create index i", "t +2 -1", "u -1  t ~1"], lines
    assert maniac_json("show", STORE, 4, "--stat") == [
        {"table_name": "t", "inserts": 2, "updates": 0, "deletes": 1}
    ]
    assert maniac_json("diff", STORE, 2, 4) == maniac_json("diff", STORE, "2..4")

    maniac("show", STORE, last + 1, code=4)
    fails(lambda: value(db, "SELECT 1 FROM maniac_log WHERE only_op = 'drop'"), "must be insert")
    fails(lambda: value(db, "SELECT 1 FROM maniac_log WHERE only_key = 1"), "needs a table")


@case
def relative_times():
    """A filter can give a time relative to now."""
    db, commit = new_store()
    commit("CREATE TABLE t(x)")
    db.close()

    assert versions("--since", "2 hours ago") == [1]
    assert versions("--until", "2 hours ago") == []


@case
def smoke_keys():
    """Every key that a diff prints finds its row's changes again."""
    db, commit = new_store()
    db.create_collation("reversed", lambda a, b: (a < b) - (a > b))
    definitions = [
        "(k, v)",
        "(k PRIMARY KEY, v)",
        "(k PRIMARY KEY COLLATE reversed, v)",
        "(v, j DEFAULT 1, k, PRIMARY KEY(k, j)) WITHOUT ROWID",
    ]
    for n, columns in enumerate(definitions):
        commit(f"""CREATE TABLE t{n}{columns}; INSERT OR IGNORE INTO t{n}(k) VALUES
            (1), ('1'), (1.5), (x'0A'), ('x''0A'''), (9e999), ('Infinity'), (NULL)""")
        commit(f"UPDATE t{n} SET v = 1")
        commit(f"DELETE FROM t{n} WHERE typeof(k) = 'text'")

    changes = db.execute("SELECT * FROM maniac_changes").fetchall()
    rows = {(change[2], change[4]) for change in changes}
    assert len(rows) == 31

    for row in rows:
        expected = [change for change in changes if (change[2], change[4]) == row]
        history = db.execute("SELECT * FROM maniac_row_history(?, ?)", row).fetchall()
        assert history == expected[::-1], row

        logged = db.execute("SELECT version FROM maniac_log(NULL, ?, ?)", row).fetchall()
        assert logged == [change[:1] for change in expected]

    # The command takes a composite key as a JSON array.
    assert versions("-t", "t3", "-k", "[1.5, 1]") == [11, 10]
    assert "is (k, j)" in maniac("log", STORE, "-t", "t3", "-k", 1, code=1)

    # A text key is not read as a number.
    version = commit(
        "CREATE TABLE s(k TEXT PRIMARY KEY, v); INSERT INTO s VALUES ('1.50', CAST(x'ff' AS TEXT)), ('1.5', 0)"
    )
    [change] = maniac_json("show", STORE, version, "-t", "s", "-k", "1.50")
    assert change["new"] == {"k": "1.50", "v": {"text_bytes": "x'FF'"}}


@case
def smoke_blame():
    """Blame finds the version of each value through changes of the schema and a VACUUM."""
    db, commit = new_store()
    commit(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, gone, a, g AS (id), b, c); INSERT INTO t VALUES (1, 0, 0, 0, 0)"
    )
    commit("DELETE FROM t")
    commit("INSERT INTO t VALUES (1, 0, 0, 0, 0), (2, 0, 0, 0, 0)")
    commit("UPDATE t SET a = 'new'")
    commit("ALTER TABLE t ADD d DEFAULT 7")
    commit("UPDATE t SET b = 1")
    for change in ("RENAME a TO z", "DROP gone", "RENAME TO u"):
        commit(f"ALTER TABLE t {change}")
    for _ in range(100):
        commit("UPDATE u SET c = c + 1 WHERE id = 2")
    db.execute("VACUUM")

    def blamed(*arguments):
        return [
            (row["column_name"], row["version"], row["value"])
            for row in maniac_json("blame", STORE, *arguments)
        ]

    assert blamed("u", 1) == [("id", 3, 1), ("z", 4, "new"), ("b", 6, 1), ("c", 3, 0), ("d", 5, 7)]
    assert blamed("t", 1, "--at", 5)[3] == ("b", 3, 0)
    assert value(db, "SELECT group_concat(version) FROM maniac_row_history('u', 1)") == "6,4,3,2,1"
    assert "no such row" in maniac("blame", STORE, "u", 3, code=4)

    # A value that is older than the history has no version.
    db.executescript(
        "SELECT maniac_retain('0 seconds'); SELECT maniac_checkpoint(); SELECT maniac_gc()"
    )
    last = commit("UPDATE u SET c = -1")
    assert [version for _, version, _ in blamed("u", 1)] == [None, None, None, last, None]


@case
def mass_changes():
    """The counts of huge transactions are estimates, but the filters stay exact."""
    db, commit = new_store()
    commit("""CREATE TABLE t(id INTEGER PRIMARY KEY, v); CREATE TABLE small(x);
        WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < 80000)
        INSERT INTO t SELECT n, printf('%.480c', 'x') FROM s""")
    commit("UPDATE t SET v = upper(v); DELETE FROM t WHERE id = 777")
    commit("DELETE FROM t WHERE id % 2 = 0; INSERT INTO small VALUES (1)")

    log = maniac_json("log", STORE)

    deleted, updated, inserted = log
    assert all(row["estimated"] and row["rows"] is None for row in log), log
    for estimate, rows in (
        (inserted["inserts"], 80000),
        (updated["updates"], 80000),
        (deleted["deletes"], 40000),
    ):
        assert math.isclose(estimate, rows, rel_tol=0.1), log
    assert updated["deletes"] == 0, "the samples miss the single delete"
    assert versions("--op", "delete") == [3, 2]
    assert versions("--op", "update") == [2]
    assert versions("-t", "small") == [3, 1]
    assert deleted["operations"]["small"] == {"insert": 1}
    assert versions("-t", "t", "-k", 777) == [2, 1]
    assert value(db, "SELECT group_concat(version) FROM maniac_blame('t', 5)") == "1,2"
    assert "(estimated)" in maniac("log", STORE, "-n", 1)


@case
def following_the_log():
    """`maniac log --follow` prints each new commit that passes its filter."""
    db = create()
    maniac("follow", "app.db", "--once")
    with subprocess.Popen(
        [MANIAC, "log", "app.db", "--follow", "--json", "-t", "t"], stdout=subprocess.PIPE
    ) as process:
        try:
            assert json.loads(process.stdout.readline())["version"] == 1
            db.execute("CREATE TABLE other(x)")
            maniac("log", "app.db")
            db.execute("INSERT INTO t VALUES (1, 1)")
            assert json.loads(process.stdout.readline())["operations"] == {"t": {"insert": 1}}
        finally:
            process.terminate()


def on_terminal(width, *arguments):
    """Runs the command on a terminal of `width` columns, and returns its output."""
    reader, writer = pty.openpty()
    fcntl.ioctl(writer, termios.TIOCSWINSZ, struct.pack("4H", 24, width, 0, 0))
    environment = os.environ | {"TERM": "xterm", "COLUMNS": "", "NO_COLOR": ""}
    with subprocess.Popen(
        ["sh", "-c", r'"$@"; printf "\0"', "-", MANIAC, *arguments], stdout=writer, env=environment
    ):
        return b"".join(iter(lambda: os.read(reader, 1), b"\0")).decode()


@case
def terminal_diffs():
    """On a terminal a diff is coloured and abbreviated to fit, and in a pipe it is complete."""
    _, commit = new_store()
    commit(f"""CREATE TABLE t(id INTEGER PRIMARY KEY, v, w); CREATE VIRTUAL TABLE f USING fts5(x);
        INSERT INTO t VALUES (1, '{"a" * 500} before', 1), (2, '{"漢" * 500}', zeroblob(9000))""")
    commit(f"""UPDATE t SET v = replace(v, 'before', 'after'); DELETE FROM t WHERE id = 2; INSERT INTO f VALUES ('x');
        INSERT INTO t VALUES (3, char(7), NULL); CREATE TABLE {"long" * 30}(x)""")

    for width in (40, 72):
        coloured = on_terminal(width, "show", STORE, "2")
        text = re.sub("\x1b\\[\\d+m", "", coloured)
        assert "\x1b[31m- id=2" in coloured
        assert "\x1b[32m+ id=3" in coloured
        assert all(
            sum(1 + (unicodedata.east_asian_width(c) == "W") for c in line) <= width
            for line in text.splitlines()
        ), text
    assert all(
        part in text
        for part in (
            'before" (507 characters)',
            'after"',
            "(9000 bytes)",
            r'v="\u0007"  w=NULL',
            "f_content: 1",
        )
    ), text
    assert "\x1b" not in maniac("show", STORE, 2)

    commit(
        f"CREATE TABLE many(id INTEGER PRIMARY KEY); INSERT INTO many SELECT value FROM json_each('{list(range(130))}')"
    )
    assert "and 30 more" in on_terminal(72, "show", STORE, "3")
    assert maniac("show", STORE, 3).count("+ id=") == 130


def dump(db):
    """Returns the schema, the header and all rows with their rowids. Texts are not decoded."""
    db.text_factory = lambda data: ("text", data)
    schema = db.execute(
        "SELECT name, sql, rootpage > 0 AND type = 'table' FROM sqlite_schema WHERE sql NOT NULL ORDER BY 1"
    ).fetchall()
    rows = []
    for (_, name), (_, sql), has_rows in schema:
        if has_rows:
            rowid = "" if b"WITHOUT" in sql or b"sqlite_" in name else "oid, "
            cursor = db.execute(f'SELECT {rowid}* FROM "{name.decode()}"')
            rows.append(sorted(map(repr, cursor)))
    return schema, rows, value(db, "PRAGMA user_version")


@case
def scripts_are_exact():
    """The script of a diff turns an export of any version into exactly any other version."""
    db, commit = new_store()
    db.execute("PRAGMA foreign_keys = ON")
    commit("""CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, u UNIQUE, v, g AS (u + 1)); CREATE TABLE audit(rowid);
        CREATE TABLE "a b"(k TEXT PRIMARY KEY, t REFERENCES t ON DELETE CASCADE);
        CREATE TABLE w(a, b, c, PRIMARY KEY(b, a)) WITHOUT ROWID; CREATE UNIQUE INDEX i ON w(abs(c));
        CREATE TRIGGER logged AFTER UPDATE ON t BEGIN INSERT INTO audit VALUES (new.id); END; CREATE VIEW everything AS SELECT * FROM t;
        INSERT INTO t VALUES (1, 1, 'a'), (2, 2, 'b'), (3, 3, 'c'); INSERT INTO "a b" VALUES ('x', 1), (NULL, 2), ('z', 3);
        INSERT INTO w VALUES (1, 2, 1), (3, 4, 2)""")
    commit("""UPDATE t SET u = -u; UPDATE t SET u = 3 + u; DELETE FROM t WHERE id = 3; UPDATE w SET c = c + 10; UPDATE w SET c = 13 - c;
        UPDATE "a b" SET k = 'y' WHERE t = 1; CREATE VIRTUAL TABLE f USING fts5(x); INSERT INTO f VALUES ('one'); PRAGMA user_version = 3""")
    generator = random.Random(1)
    values = [
        -(2**63),
        -0.0,
        5e-324,
        math.inf,
        -math.inf,
        "",
        "it's\0\r\n" * 700,
        b"",
        b"\0\xff",
        *struct.unpack("200d", generator.randbytes(1600)),
    ]
    values += [round(generator.random() * 10 ** (n % 19), n % 13) for n in range(300)]
    db.execute(f"INSERT INTO t(v) VALUES (CAST(x'ff' AS TEXT)){', (?)' * len(values)}", values)
    commit(
        "UPDATE t SET v = 0 WHERE id = 1; INSERT INTO f VALUES ('two'); ALTER TABLE w ADD d DEFAULT 1; DROP VIEW everything"
    )
    last = commit(
        """ALTER TABLE t RENAME TO renamed; DROP TABLE f; CREATE TABLE f(x); DROP INDEX i"""
    )

    for start in range(last + 1):
        for end in range(1, last + 1):
            name = f"{start}-{end}.db"
            if start:
                maniac("export", STORE, name, "--at", start)
            connect(name).executescript(
                "PRAGMA synchronous = OFF; PRAGMA foreign_keys = ON;"
                + maniac("diff", STORE, start, end, "--sql")
            )
            assert value(connect(name), "PRAGMA integrity_check") == "ok"
            assert dump(connect(name)) == dump(connect(f"{STORE}?vfs=maniac&at={end}")), name

    assert value(connect("1-4.db"), "SELECT x FROM f('two')") == "two"

    script = maniac("show", STORE, 4, "--sql", "-t", "t")
    assert 'UPDATE "t" SET "v" = 0 WHERE "id" = 1;' in script, script
    assert '"w"' not in script, script


run_case(globals())
