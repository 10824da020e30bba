"""`maniac revert` and `maniac merge` on a followed file."""

import contextlib
import itertools
import os
import pathlib
import random
import shutil
import subprocess
import threading

from cases import case, run_case
from following import STORE, assert_equal_to_file, catch_up, create
from harness import MANIAC, ROOT, Service, connect, maniac, maniac_json, value
from polling import eventually

SCHEMA = """
CREATE TABLE project(id INTEGER PRIMARY KEY, name TEXT UNIQUE, issues INT DEFAULT 0 CHECK (issues >= 0));
CREATE TABLE issue(id INTEGER PRIMARY KEY, project REFERENCES project ON DELETE CASCADE, title, score);
CREATE TABLE label(issue INT REFERENCES issue ON DELETE CASCADE, name, PRIMARY KEY (issue, name)) WITHOUT ROWID;
CREATE TABLE audit(what);
CREATE TRIGGER opened AFTER INSERT ON issue BEGIN
    UPDATE project SET issues = issues + 1 WHERE id = new.project; INSERT INTO audit VALUES ('opened ' || new.id); END;
CREATE TRIGGER closed AFTER DELETE ON issue BEGIN
    UPDATE project SET issues = issues - 1 WHERE id = old.project; INSERT INTO audit VALUES ('closed ' || old.id); END;
"""
# The triggers of `rebuilt` use SELECT, so an undo does not run them.
INDEXES = {
    "own": "",
    "external": ", content=issue, content_rowid=id",
    "rebuilt": ", content=issue, content_rowid=id",
    "bare": ", content=''",
}
# The command's exit code for a conflict.
CONFLICT = 3
COUNTER = "--rule", "project.issues=sum"


def fill(db):
    """Creates the issue tracker with its four full-text indexes, and returns `db`."""
    db.executescript("PRAGMA foreign_keys = ON; BEGIN;" + SCHEMA)
    script = ""
    for name, options in INDEXES.items():
        if name == "rebuilt":
            values = "SELECT new.id, new.title;"
        else:
            values = "VALUES (new.id, new.title);"
        add = f"INSERT INTO {name}(rowid, title) {values}"
        if options:
            remove = (
                f"INSERT INTO {name}({name}, rowid, title) VALUES ('delete', old.id, old.title);"
            )
        else:
            remove = "DELETE FROM own WHERE rowid = old.id;"
        script += f"""CREATE VIRTUAL TABLE {name} USING fts5(title{options});
            CREATE VIRTUAL TABLE temp.{name}_terms USING fts5vocab(main, {name}, instance);
            CREATE TRIGGER {name}_i AFTER INSERT ON issue BEGIN {add} END;
            CREATE TRIGGER {name}_d AFTER DELETE ON issue BEGIN {remove} END;
            CREATE TRIGGER {name}_u AFTER UPDATE OF title ON issue BEGIN {remove} {add} END;"""
    db.executescript(f"""BEGIN; {script}
        INSERT INTO project(id, name) VALUES (1, 'a'), (2, 'b'), (3, 'c'), (4, 'd');
        INSERT INTO issue SELECT 4 * (q.id - 1) + p.id, p.id, p.name || ' ' || q.name, 0 FROM project p, project q;
        INSERT INTO label SELECT id, 'bug' FROM issue WHERE id <= 8; COMMIT""")
    return db


def state(db):
    """Returns the rows, the indexed terms and the triggers of the issue tracker."""
    tables = ["project", "issue", "label", "audit", "own", *(f"{name}_terms" for name in INDEXES)]
    tables.append("(SELECT sql FROM sqlite_schema WHERE type = 'trigger')")
    # A vocabulary table does not notice by itself that another connection has changed its index.
    for name in INDEXES:
        db.execute(f"SELECT rowid FROM {name}('a')").fetchall()
    return {table: sorted(map(repr, db.execute(f"SELECT * FROM {table}"))) for table in tables}


def replay(*statements):
    """Returns the state of a new issue tracker after `statements`."""
    db = fill(connect(":memory:"))
    db.executescript(";".join(statements))
    return state(db)


def commit(db, sql):
    """Commits `sql` to the followed file, and returns the version that has captured it."""
    db.executescript(f"BEGIN IMMEDIATE; {sql}; COMMIT")
    return catch_up()


def revert(*arguments, code=0):
    return maniac("revert", "app.db", *arguments, code=code)


def shell(script):
    """Runs a script in SQLite's shell, and returns its errors."""
    return subprocess.run(
        ["sqlite3", "-init", "/dev/null", "app.db"], input=script, text=True, capture_output=True
    ).stderr


def undo(flag, *arguments):
    """Undoes a change in the file, through `--apply` or by running the output of `--sql`."""
    output = revert(*arguments, flag)
    errors = shell(output) if flag == "--sql" else ""
    assert not errors, (errors, output)


@case
def preview_and_apply():
    """A preview changes nothing, and both ways to apply it equal a replay without the mistake."""
    db = fill(create())
    with Service():
        later = []
        for number, flag in enumerate(["--apply", "--sql"]):
            bad = commit(db, "DELETE FROM issue WHERE id = 1")
            later.append(f"INSERT INTO issue VALUES ({20 + number}, 1, 'later', x'00ff')")
            head = commit(db, later[-1])
            assert "project.issues changed again" in revert(bad, code=CONFLICT), (
                "the count is as before the mistake, and must not stay so"
            )

            preview = revert(bad, *COUNTER)
            assert f"issues: {4 + number} -> {5 + number}" in preview
            assert preview == revert(bad, *COUNTER, "--apply", "--dry-run")
            assert catch_up() == head

            undo(flag, bad, *COUNTER)
            assert state(db) == replay(*later)
            assert catch_up() == head + 1

            # The same mistake cannot be undone twice, and a cascading deletion can be undone.
            revert(bad, *COUNTER, flag, code=CONFLICT)
            undo(flag, commit(db, "DELETE FROM project"))
            assert state(db) == replay(*later)
        assert_equal_to_file()
        bad = commit(db, "INSERT INTO t VALUES (1, 1)")
    db.close()

    # A copy of the store writes only to the file beside it.
    shutil.copytree(
        STORE,
        f"copy/{STORE}",
        ignore=lambda folder, names: [
            name for name in names if pathlib.Path(folder, name).is_socket()
        ],
    )
    assert "may be a copy" in maniac("revert", f"copy/{STORE}", bad, "--apply", code=1)

    shutil.copy("app.db", "copy")
    assert "copy/app.db" in maniac("revert", f"copy/{STORE}", bad, "--apply")
    assert [
        value(connect(file), "SELECT count(*) FROM t") for file in ("app.db", "copy/app.db")
    ] == [1, 0]
    assert "first copy" in revert(1, "--apply", "--yes", code=1)


@case
def selection():
    """An undo can be limited to one row or one table of a range of versions."""
    db = fill(create("encoding = 'UTF-16le'"))
    with Service():
        start = catch_up()
        commit(
            db,
            "UPDATE issue SET title = 'oops'; UPDATE project SET name = id; PRAGMA user_version = 7",
        )
        end = commit(db, "UPDATE issue SET score = 1")

        undo("--apply", f"{start}..{end}", "--table", "issue", "--key", 3)
        assert state(db) == replay(
            "UPDATE issue SET title = 'oops', score = 1 WHERE id <> 3; UPDATE project SET name = id"
        )

        undo("--sql", f"{start}..", "--table", "ISSUE")
        assert state(db) == replay("UPDATE project SET name = id")
        assert value(db, "PRAGMA user_version") == 7

        maniac("revert", STORE, f"{start}..", "--apply")
        assert state(db) == replay()
        assert value(db, "PRAGMA user_version") == 0
        assert "no such table" in revert(end, "--table", "typo", code=1)
        assert "virtual table own" in revert(end, "--table", "own_data", code=1)


@case
def smoke_conflicts():
    """A later write that the undo would lose or invalidate is a conflict of the expected kind."""
    db = fill(create())
    with Service():
        for mistake, later, kind in [
            (
                "UPDATE issue SET score = 1",
                ["UPDATE issue SET score = 2 WHERE id = 16"],
                "both changed",
            ),
            (
                "UPDATE issue SET score = 3",
                ["UPDATE issue SET score = 4 WHERE id = 9", "UPDATE issue SET score = 3"],
                "both changed",
            ),
            (
                "INSERT INTO t VALUES (1, 1)",
                ["DELETE FROM t", "INSERT INTO t VALUES (1, 1)"],
                "both changed",
            ),
            ("DELETE FROM t", ["INSERT INTO t(v) VALUES (2)"], "both changed"),
            (
                "UPDATE project SET name = id",
                ["INSERT INTO project VALUES (5, 'd', 0)"],
                "constraint",
            ),
            (
                "INSERT INTO project VALUES (6, 'f', 0)",
                ["UPDATE issue SET project = '6' WHERE id = 16"],
                "foreign key",
            ),
            ("DELETE FROM label", ["DELETE FROM issue WHERE id = 2"], "foreign key"),
        ]:
            bad = commit(db, mistake)
            script = revert(bad, "--sql")
            for sql in later:
                head = commit(db, sql)

            for flags in [], ["--apply"]:
                listed = maniac_json("revert", "app.db", bad, *flags, code=CONFLICT)
                assert [row["kind"] for row in listed] == [kind], mistake
            assert len(later) > 1 or "constraint failed" in shell(script), mistake
            assert catch_up() == head, "nothing is half done"

        # Options override a foreign key, and decide for one of two values.
        undo("--apply", bad, "--ignore-foreign-keys")
        for policy, expected in ("ours", "a b"), ("theirs", "a a"):
            commit(db, "REPLACE INTO t VALUES (1, 'a'), (2, 'a')")
            bad = commit(db, "UPDATE t SET v = NULL")
            commit(db, "UPDATE t SET v = 'b' WHERE id = 2")
            undo("--apply", bad, "--on-conflict", policy)
            assert value(db, "SELECT group_concat(v, ' ') FROM t") == expected


@case
def smoke_reused_keys():
    """An undo does not mistake a new row for the deleted one whose key it has."""
    db = create()
    db.executescript(
        "INSERT INTO t VALUES (1, 'a'), (2, 'b'); CREATE TABLE card(owner REFERENCES t); INSERT INTO card VALUES (2)"
    )
    with Service():
        cards = commit(db, "DELETE FROM card")
        values = commit(db, "UPDATE t SET v = NULL")
        for sql in (
            "ALTER TABLE t RENAME TO u",
            "ALTER TABLE u ADD name",
            "DELETE FROM u WHERE id = 2",
            "INSERT INTO u(name) VALUES ('eve')",
        ):
            head = commit(db, sql)
        maniac("branch", "app.db", "fix")

        for flags in ["--apply"], ["--branch", "fix"]:
            assert "its key was used again" in revert(values, *flags, code=CONFLICT)
            assert "its parent's id in t was used again" in revert(cards, *flags, code=CONFLICT)

        # Undoing the reuse first makes the older undos possible.
        for version in head, head - 1, values, cards:
            revert(version, "--branch", "fix", "--apply")
        assert maniac_json(
            "sql", "app.db", "--branch", "fix", "SELECT v FROM card JOIN u ON id = owner"
        ) == [{"v": "b"}]

        # A child alone does not come back under a new parent with the id of its old one.
        commit(db, "INSERT INTO card VALUES (2)")
        both = commit(db, "DELETE FROM card; DELETE FROM u WHERE id = 2")
        commit(db, "INSERT INTO u(name) VALUES ('mallory')")
        assert "its parent's id" in revert(both, "--table", "card", code=CONFLICT)


@case
def smoke_counters_change_once():
    """Of two concurrent undos of a counter only one applies, and only --force repeats it."""
    db = create()
    db.execute("INSERT INTO t VALUES (1, 100)")
    with Service():
        arguments = [str(commit(db, "UPDATE t SET v = v - 10")), "--rule", "t.v=sum", "--apply"]
        commit(db, "UPDATE t SET v = v + 3")

        commands = [
            subprocess.Popen([MANIAC, "revert", "app.db", *arguments], stdout=subprocess.DEVNULL)
            for _ in range(2)
        ]
        assert sorted(command.wait() for command in commands) == [0, CONFLICT]
        assert value(db, "SELECT v FROM t") == 103

        revert(*arguments, "--yes", code=CONFLICT)
        revert(*arguments, "--force")
        assert value(db, "SELECT v FROM t") == 113


@case
def smoke_counters_change_once_across_branches():
    """An undo is not repeated by way of a branch, or with another spelling of its key."""
    db = create()
    db.execute("INSERT INTO t VALUES (1, 100)")
    rule = "--rule", "t.v=sum"

    def subtract():
        return commit(db, "UPDATE t SET v = v - 10")

    def undo_on(branch, version, code=0):
        maniac("branch", "app.db", branch)
        revert(version, "--branch", branch, "--apply", *rule, code=code)

    def merge(branch, code=0):
        maniac("merge", "app.db", branch, *rule, "--apply", code=code)

    with Service():
        bad = subtract()
        undo_on("first", bad)
        undo_on("second", bad)
        merge("first")
        merge("second", code=CONFLICT)
        revert(bad, *rule, "--apply", code=CONFLICT)

        bad = subtract()
        undo_on("before", bad)
        revert(bad, *rule, "--apply")
        merge("before", code=CONFLICT)
        undo_on("after", bad, code=CONFLICT)

        bad = subtract()
        for key, code in ("1", 0), ("[1]", CONFLICT):
            revert(bad, "--table", "t", "--key", key, *rule, "--apply", code=code)
        assert value(db, "SELECT v FROM t") == 100


@case
def rowids_come_back():
    """A restored row gets its hidden rowid back, unless another row has taken it."""
    db = create()
    db.executescript(
        "CREATE TABLE u(a, b, PRIMARY KEY (b COLLATE NOCASE, a)); INSERT INTO u(rowid, a, b) VALUES (3, 1, 'x'), (4, 2, 'y')"
    )

    def rows():
        return db.execute("SELECT rowid, a FROM u ORDER BY a").fetchall()

    with Service():
        for flag, mistake in itertools.product(
            ["--apply", "--sql"], ["DROP TABLE u", "DELETE FROM u WHERE a = 1"]
        ):
            undo(flag, commit(db, mistake))
            assert rows() == [(3, 1), (4, 2)], (flag, mistake)
        bad = commit(db, "DELETE FROM u WHERE a = 2")
        commit(db, "INSERT INTO u VALUES (3, 'z')")
        undo("--apply", bad)
        assert rows() == [(3, 1), (5, 2), (4, 3)]

        # A full-text index by rowid still finds the restored row.
        add = "INSERT INTO f(rowid, c) VALUES (new.rowid, new.c);"
        remove = "DELETE FROM f WHERE rowid = old.rowid;"
        triggers = [
            f"CREATE TRIGGER on_{op} AFTER {op} ON u BEGIN {body} END;"
            for op, body in [("insert", add), ("delete", remove), ("update", remove + add)]
        ]
        commit(
            db,
            f"ALTER TABLE u ADD c; CREATE VIRTUAL TABLE f USING fts5(c); {''.join(triggers)} UPDATE u SET c = b",
        )
        undo(
            "--apply",
            commit(db, "DELETE FROM u WHERE a = 1; INSERT INTO u VALUES (1, 'x', 'wrong')"),
        )
        assert value(db, "SELECT a FROM f('x') JOIN u ON u.rowid = f.rowid") == 1


@case
def dropped_objects():
    """A dropped table or column comes back with its rows, indexes and triggers."""
    db = create()

    def schema():
        return sorted(db.execute("SELECT sql FROM sqlite_schema"))

    with Service():
        for flag, column in ("--apply", "b"), ("--sql", "b"), ("--apply", "b NOT NULL"):
            commit(
                db,
                f"""DROP TABLE IF EXISTS u; CREATE TABLE u(id INTEGER PRIMARY KEY AUTOINCREMENT, a, {column}); CREATE TABLE w(x);
                INSERT INTO u VALUES (1, 1, 0.1), (2, 2, 'it''s'), (3, 3, 3); CREATE INDEX by_a ON u(a);
                CREATE TRIGGER copy AFTER INSERT ON u BEGIN INSERT INTO t(v) VALUES (new.a); END; DELETE FROM t""",
            )
            expected = [row for row in schema() if "w(x)" not in row[0]]

            bad = commit(db, "DROP TABLE u; DROP TABLE w")
            assert "+ CREATE TABLE u" in revert(bad)

            undo(flag, bad, "--table", "u")
            assert schema() == expected
            assert value(db, "SELECT count(*) FROM t") == 0

            # The column comes back too, and later changes of the table stay.
            bad = commit(db, "ALTER TABLE u DROP b")
            commit(
                db,
                "UPDATE u SET a = 5 WHERE id = 1; DELETE FROM u WHERE id = 3"
                + "; INSERT INTO u(a) VALUES (4)" * (column == "b"),
            )
            undo(flag, bad)
            expected_rows = [(1, 5, 0.1), (2, 2, "it's")]
            if column == "b":
                expected_rows.append((4, 4, None))
            assert db.execute("SELECT * FROM u").fetchall() == expected_rows
            assert schema() == expected
        assert "as a whole" in revert(commit(db, "CREATE TABLE new(x)"), "--sql", code=1)
        assert_equal_to_file()


@case
def resync_and_branch():
    """A version of several transactions needs --yes, and a fix on a branch merges into the file."""
    db = create(journal_mode="delete")
    maniac("follow", "app.db", "--once")
    db.executescript("INSERT INTO t VALUES (1, 1); INSERT INTO t VALUES (2, 2)")
    maniac("branch", "app.db", "fix")

    for flags in ["--apply", "--assume-locks"], ["--sql"], ["--branch", "fix", "--apply"]:
        assert "several transactions" in revert(2, *flags, code=1)

    advice = subprocess.run(
        [MANIAC, "revert", "app.db", "2"], check=True, capture_output=True, text=True
    ).stderr
    assert "--yes" in advice
    assert "--assume-locks" in advice

    revert(2, "--branch", "fix", "--apply", "--yes", "--table", "t", "--key", 1)
    db.execute("INSERT INTO t VALUES (3, 3)")
    assert [row["op"] for row in maniac_json("merge", "app.db", "fix")] == ["DELETE"]
    assert maniac_json("merge", "app.db", "fix", "--apply", "--assume-locks")["rows"] == 1
    assert value(db, "SELECT group_concat(id) FROM t") == "2,3"
    assert value(db, "PRAGMA journal_mode") == "delete"
    maniac("merge", "app.db", "fix", "--apply", "--assume-locks", code=CONFLICT)


@case
def foreign_files():
    """The command refuses to write to a file that another SQLite library may be using."""

    def files():
        return [
            path.read_bytes() for path in sorted(pathlib.Path().glob("app.db*")) if path.is_file()
        ]

    def refused(text, *flags):
        before = files()
        message = revert(2, "--apply", "--yes", *flags, code=1)
        assert text in message, message
        assert files() == before, message

    def start(setup):
        shutil.rmtree(STORE, ignore_errors=True)
        pathlib.Path("app.db").unlink(missing_ok=True)
        assert not shell(f"{setup}\nCREATE TABLE IF NOT EXISTS t(v); CREATE TABLE u(x);")

        maniac("follow", "app.db", "--once")
        assert not shell("INSERT INTO u VALUES (1);")
        catch_up()

    start(".filectrl reserve_bytes 8")
    refused("reserved bytes")

    start("PRAGMA journal_mode = WAL;")
    pathlib.Path("app.db-tshm").touch()
    refused("-tshm")
    os.remove("app.db-tshm")

    for mode in "DELETE", "WAL":
        start(f"PRAGMA journal_mode = {mode};")
        with contextlib.closing(connect("app.db?vfs=unix-none")) as unlocked:
            unlocked.executescript(
                "PRAGMA locking_mode = EXCLUSIVE; BEGIN; INSERT INTO u VALUES (2)"
            )
            refused("--assume-locks")

    start("""CREATE TABLE t(v, body TEXT); INSERT INTO t VALUES (1, 'a'); CREATE INDEX near ON t(v) WHERE 0; PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET sql = 'CREATE INDEX near ON t(libsql_vector_idx(v))' WHERE name = 'near';""")
    refused("index near", "--assume-locks")
    for prefix in "", "SELECT 1 WHERE 0; ; /* comment */":
        process = subprocess.run(
            [MANIAC, "sql", "app.db", f"{prefix} SELECT count(*) FROM t"],
            capture_output=True,
            text=True,
        )
        assert process.returncode == 1, process
        assert 'index "near"' in process.stderr, process
    assert maniac_json("sql", "app.db", "SELECT count(*) AS n FROM t NOT INDEXED") == [{"n": 1}]


@case
def loaded_extension():
    """With --load, an undo keeps an index that needs the application's collation."""
    # The entry point needs only sqlite3_create_collation, the 44th function of SQLite's table.
    source = """static int compare(void *p, int m, const char *a, int n, const char *b) { return m - n; }
        int sqlite3_extension_init(void *db, char **error, int (**api)(void *, const char *, int, void *, void *)) {
            return api[43](db, "by_length", 1, 0, compare); }"""
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-xc", "-", "-o", "length.so"],
        input=source,
        text=True,
        check=True,
    )
    db = create()
    db.create_collation("by_length", lambda a, b: len(a) - len(b))
    db.executescript(
        "CREATE INDEX short ON t(v COLLATE by_length); INSERT INTO t(v) VALUES ('aaa'), ('b'), ('cc')"
    )
    with Service():
        bad = commit(db, "DELETE FROM t")

        assert "--load" in revert(bad, "--apply", code=1)
        assert "--load" in revert(bad, code=1)
        assert "aaa" in revert(bad, "--load", "length.so")

        undo("--apply", bad, "--load", "length.so")
        assert value(db, "PRAGMA integrity_check") == "ok"
        assert maniac(
            "sql", "app.db", "--load", "length.so", "SELECT v FROM t ORDER BY v COLLATE by_length"
        ).split() == ["v", "b", "cc", "aaa"]


@case
def the_oldest_sqlite_keeps_its_computed_values():
    """The application's SQLite rounds 484.5 * 1.19 up, and the command's own rounds it down."""

    def application(script):
        command = [ROOT / ".venv/hosts/old_sqlite/bin/sqlite3", "-bail", "app.db"]
        return subprocess.run(
            command, input=script, text=True, capture_output=True, check=True
        ).stdout

    def capture(script):
        application(script)
        maniac("follow", "app.db", "--once")
        return catch_up()

    gross = "round(net * 1.19, 2)"
    items = "SELECT * FROM items ORDER BY id; PRAGMA integrity_check;"
    maniac("sql", "own.maniac", "--create", "CREATE TABLE t(x)")
    assert "576.55" in maniac("sql", "own.maniac", "SELECT round(484.5 * 1.19, 2)")
    for columns, index in [
        (f", gross AS ({gross}) STORED", ""),
        (f", gross AS ({gross})", "CREATE INDEX by_gross ON items(net) WHERE gross > 576.555;"),
        ("", f"CREATE INDEX by_gross ON items({gross});"),
    ]:
        shutil.rmtree(STORE, ignore_errors=True)
        pathlib.Path("app.db").unlink(missing_ok=True)
        capture(f"""PRAGMA journal_mode = WAL; CREATE TABLE items(id INTEGER PRIMARY KEY, net REAL{columns});
            {index} INSERT INTO items(net) VALUES (484.5), (10);""")
        expected = application(items)

        # A row on which both releases agree comes back at once.
        revert(capture("DELETE FROM items WHERE id = 2;"), "--apply", "--yes")
        assert application(items) == expected
        for mistake in (
            "DELETE FROM items;",
            "UPDATE items SET net = 1;",
            "INSERT INTO items(net) VALUES (484.5);",
            "DROP TABLE items;",
        ):
            catch_up()
            bad = capture(mistake)
            assert "--sql" in revert(bad, "--apply", "--yes", code=1), (columns, index, mistake)
            assert catch_up() == bad

            application(revert(bad, "--sql", "--yes"))
            assert application(items) == expected, (columns, index, mistake)

        # The application has never computed the values of a branch's new row.
        maniac("branch", "app.db", "fix")
        maniac("sql", "app.db", "--branch", "fix", "INSERT INTO items(net) VALUES (484.5)")
        assert "needs a new value" in maniac("merge", "app.db", "fix", "--apply", code=1)

    # The releases also disagree on a day that its month does not have.
    capture(
        "CREATE TABLE days(id INTEGER PRIMARY KEY, day); INSERT INTO days VALUES (1, '2023-02-31');"
    )
    bad = capture("DELETE FROM days;")
    capture("CREATE INDEX by_day ON days(date(day));")
    assert "needs a new value" in revert(bad, "--apply", "--yes", code=1)
    application(revert(bad, "--sql", "--yes"))
    assert application("SELECT day FROM days; PRAGMA integrity_check;") == "2023-02-31\nok\n"

    # A check of the backup names the index, and does not call it corrupt.
    backup = pathlib.Path("backup").absolute().as_uri()
    maniac("follow", "app.db", "--once", "--remote", backup)
    restore = [
        MANIAC,
        "restore",
        backup,
        "restored.maniac",
        "--options",
        '{"integrity_check": true}',
    ]
    done = subprocess.run(restore, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "probably computes its expression differently" in done.stderr, done.stderr


@case
def smoke_commit_after_the_plan():
    """The application holds the write lock until the command has made its plan and waits."""
    db = create()
    db.executescript(
        "INSERT INTO t VALUES (1, 1), (2, 2); CREATE TABLE log(x); INSERT INTO log VALUES ('a')"
    )
    with Service():
        for mistake, later, code, query, expected in [
            ("UPDATE t SET v = 0", "UPDATE t SET v = 9 WHERE id = 2", 3, "v) FROM t", "0,9"),
            ("DELETE FROM log", "INSERT INTO log VALUES ('b')", 0, "x) FROM log", "b,a"),
            ("CREATE TABLE u(x)", "INSERT INTO u VALUES ('kept')", 3, "x) FROM u", "kept"),
            ("UPDATE t SET v = 5", "ALTER TABLE t RENAME TO renamed", 0, "v) FROM renamed", "0,9"),
        ]:
            bad = commit(db, mistake)

            db.executescript(f"BEGIN IMMEDIATE; {later}")
            command = subprocess.Popen(
                [MANIAC, "revert", "app.db", str(bad), "--apply"], stdout=subprocess.DEVNULL
            )
            status = pathlib.Path(f"/proc/{command.pid}/status")

            def voluntary_switches():
                return int(status.read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0])

            # The command sleeps between its attempts to get the lock.
            eventually(lambda: voluntary_switches() > 200)
            db.execute("COMMIT")

            assert command.wait() == code, mistake
            assert value(db, f"SELECT group_concat({query}") == expected, mistake


@contextlib.contextmanager
def writer():
    """Commits to the table t throughout a block, and then checks that no commit is lost."""
    stop = threading.Event()
    outcome = []

    def write():
        db = connect()
        count = value(db, "SELECT count(*) FROM t")
        while not stop.wait(0.003):
            count += db.execute("INSERT INTO t(v) VALUES (randomblob(50))").rowcount
        outcome.append(value(db, "SELECT count(*) FROM t") == count)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    assert outcome == [True]


@case
def random_histories(journal_mode="wal", capture=Service):
    """An undo equals a replay without the mistakes, or is refused if a later write overlaps."""
    seed = int(os.environ.get("MANIAC_SEED", 1))
    rng = random.Random(seed)
    ids = itertools.count(100)
    db = fill(create(journal_mode=journal_mode))
    history = []

    def whole(issue):
        return {(issue, column) for column in ("title", "score", "label")}

    def transaction(skipped):
        """Returns SQL, and the values that it writes, as pairs of an issue and a column."""
        free = [
            row
            for row in db.execute("SELECT id, project FROM issue ORDER BY id")
            if row[0] not in skipped
        ]
        issue, project = rng.choice(free[:4])
        new = next(ids)
        return rng.choice([
            (f"UPDATE issue SET title = 'w{new} {rng.choice('abc')}' WHERE id = {issue}", {(issue, "title")}),
            (f"UPDATE issue SET score = {new}.1 WHERE id = {issue}", {(issue, "score")}),
            *[(f"INSERT INTO issue VALUES (-{new}, {project}, 'n{new}', NULL); INSERT INTO label VALUES (-{new}, 'new')", whole(-new))] * 2,
            *[(f"DELETE FROM issue WHERE id = {issue}", whole(issue))] * 2 * (len(free) > 4),
        ])  # fmt: skip

    maniac("follow", "app.db", "--once")
    with capture():
        for number in range(int(os.environ.get("MANIAC_CASES", 15))):
            start = catch_up()
            written = set()
            mistakes = []
            for _ in range(rng.randint(1, 2)):
                sql, values = transaction({issue for issue, _ in written})
                end = commit(db, sql)
                written |= values
                mistakes.append(sql)

            with writer():
                later = []
                is_independent = True
                for _ in range(rng.randint(0, 3)):
                    sql, values = transaction(())
                    commit(db, sql)
                    later.append(sql)
                    if values & written:
                        is_independent = False

                flag = rng.choice(["--apply", "--apply", "--sql"])
                arguments = (f"{start}..{end}", *COUNTER, "--yes")
                if flag == "--apply" and journal_mode != "wal":
                    arguments += ("--assume-locks",)
                print(seed, number, flag, mistakes, later)
                if is_independent:
                    undo(flag, *arguments)
                else:
                    revert(*arguments, flag, code=CONFLICT)

            history += later if is_independent else mistakes + later
            assert state(db) == replay(*history)
        assert_equal_to_file()


@case
def random_histories_with_a_journal():
    """The random histories also hold for a file with a rollback journal."""
    random_histories("delete")


@case
def random_histories_without_a_capture():
    """The command then reads the file itself, which must not release its SQLite's locks."""
    random_histories(capture=contextlib.nullcontext)


run_case(globals())
