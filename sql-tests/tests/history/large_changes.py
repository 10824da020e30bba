"""Large transactions are read in pieces, and large values only where they are needed."""

import ctypes
import json

from cases import case, run_case
from following import STORE
from harness import connect, duckdb, maniac, maniac_json, value


def new_store(script):
    """Creates the store with `script`, and returns its connection."""
    db = connect(f"{STORE}?vfs=maniac")
    db.executescript(f"PRAGMA synchronous = OFF; {script}")
    return db


def numbers(count):
    """Returns a WITH clause for a table `s` with the numbers `n` from 1 to `count`."""
    return f"WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {count})"


def last_entry(db):
    """Returns the kind, the tables and the number of rows of the newest entry in the log."""
    return db.execute(
        "SELECT kind, tables, rows FROM maniac_log WHERE version = maniac_head()"
    ).fetchall()[0]


@case
def pieces_have_every_change_in_order():
    """Rows are deleted, updated, moved to other rowids and inserted, under each kind of key."""
    tables = {
        "a": "(k INTEGER PRIMARY KEY, v)",
        "b": "(k INT PRIMARY KEY, v)",
        "c": "(k INT PRIMARY KEY, v) WITHOUT ROWID",
    }
    db = new_store("")
    for name, definition in tables.items():
        db.executescript(
            f"CREATE TABLE {name}{definition}; {numbers(6000)} INSERT INTO {name} SELECT 2 * n, hex(randomblob(450)) FROM s"
        )
    start = value(db, "SELECT maniac_head()")
    expected = []

    db.execute("BEGIN")
    for name in tables:
        old = dict(db.execute(f"SELECT k, v FROM {name}"))
        db.execute(f"UPDATE {name} SET v = v || 'u' WHERE k % 10 = 0")
        db.execute(
            f"REPLACE INTO {name} SELECT k, iif(k % 10 = 2, v, v || 'r') FROM {name} WHERE k % 10 IN (2, 4) ORDER BY v"
        )
        db.execute(f"UPDATE {name} SET k = k + 1 WHERE k % 10 = 6")
        db.execute(f"DELETE FROM {name} WHERE k % 20 = 8")
        new = dict(db.execute(f"SELECT k, v FROM {name}"))
        expected += [(name, k, old[k], None) for k in old if k not in new]
        expected += [(name, k, old[k], v) for k, v in new.items() if old.get(k, v) != v]
        expected += [(name, k, None, v) for k, v in new.items() if k not in old]
        if name == "b":
            db.execute("INSERT INTO b VALUES (NULL, 'no key')")
            expected.append((name, None, None, "no key"))
    db.execute("COMMIT")

    assert value(db, "SELECT pages FROM maniac_log WHERE version > ?", start) > 4096, (
        "the log has the changeset"
    )
    assert last_entry(db) == ("transaction", '{"a":5400,"b":5401,"c":5400}', len(expected))

    for function in ("maniac_changes", "maniac_diff"):
        sql = f"SELECT table_name, key ->> 'k', old ->> 'v', new ->> 'v' FROM {function}({start})"
        assert db.execute(sql).fetchall() == expected, function
        assert db.execute(f"{sql} WHERE table_name = 'b'").fetchall() == [
            row for row in expected if row[0] == "b"
        ], function
    columns = (
        "value ->> '$.source.table', key ->> 'k', value ->> '$.before.v', value ->> '$.after.v'"
    )
    events = db.execute(
        f"SELECT {columns} FROM maniac_events({start}) WHERE op IN ('c', 'u', 'd') AND format = 'stored'"
    ).fetchall()
    assert events == expected


def anonymous_bytes():
    """Returns this process's anonymous resident memory, after releasing what malloc has freed."""
    ctypes.CDLL(None).malloc_trim(0)
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) * 1024 for line in status if line.startswith("RssAnon"))


@case
def memory_is_less_than_a_transaction():
    """Reading the changes of a large transaction holds only a part of them in memory."""
    fill = f"{numbers(20_000)} INSERT INTO t(v) SELECT printf('%.2000c', 'x') FROM s"
    db = new_store(f"BEGIN; CREATE TABLE t(id INTEGER PRIMARY KEY, v); {fill}; COMMIT")
    assert last_entry(db) == ("schema", None, None)

    start = value(db, "SELECT maniac_head()")
    db.execute("UPDATE t SET v = upper(v)")
    assert last_entry(db) == ("transaction", None, None)

    for function in ("maniac_changes", "maniac_diff", "maniac_events"):
        before = anonymous_bytes()
        rows = db.execute(f"SELECT 1 FROM {function}({start}) WHERE op IN ('UPDATE', 'u')")
        assert len(rows.fetchmany(10_000)) == 10_000
        assert anonymous_bytes() - before < 30e6, f"{function} holds much of a changeset of 80 MB"
        assert len(rows.fetchall()) == 10_000
    db.execute("DELETE FROM t WHERE id < 3")
    assert last_entry(db) == ("transaction", '{"t":2}', 2)


def peak_growth(db, sql):
    """Runs a statement, and returns how much the process had grown when it began to write rows."""
    before = anonymous_bytes()
    peaks = []

    def trace(statement):
        if not peaks and "UPDATE" in statement:
            peaks.append(anonymous_bytes())

    db.set_trace_callback(trace)
    db.execute(sql).fetchall()
    db.set_trace_callback(None)
    return peaks[0] - before


@case
def merges_spill_their_changes(options=""):
    """The first and the last row swap a unique value, so a deferred change outlives its piece."""
    db = connect(f"{STORE}?vfs=maniac{options}")
    db.executescript(f"""PRAGMA synchronous = OFF; CREATE TABLE t(id INTEGER PRIMARY KEY, u UNIQUE, w, v);
        {numbers(10_000)} INSERT INTO t SELECT n, n, 0, printf('%.3000c', 'x') || n FROM s; SELECT maniac_branch_create('side')""")
    connect(
        f"{STORE}?vfs=maniac&branch=side{options}"
    ).executescript("""BEGIN; UPDATE t SET v = upper(v);
        UPDATE t SET u = 0 WHERE id = 1; UPDATE t SET u = 1 WHERE id = 10000; UPDATE t SET u = 10000 WHERE id = 1; COMMIT""")
    db.executescript(
        "UPDATE t SET w = 1 WHERE id % 1000 = 5; UPDATE t SET v = 'ours' WHERE id = 7000"
    )
    before = db.execute("SELECT * FROM t").fetchall()

    assert peak_growth(db, "SELECT maniac_merge('side', 'theirs')") < 40e6, (
        "the merge holds a changeset of 60 MB"
    )
    assert db.execute("SELECT key FROM maniac_conflicts").fetchall() == [('{"id":7000}',)]

    swapped = {1: 10_000, 10_000: 1}
    assert db.execute("SELECT * FROM t").fetchall() == [
        (n, swapped.get(u, u), w, "X" * 3000 + str(n)) for n, u, w, _ in before
    ]

    assert peak_growth(db, "SELECT maniac_revert(maniac_head())") < 40e6, (
        "the revert holds a changeset of 60 MB"
    )
    assert db.execute("SELECT * FROM t").fetchall() == before


@case(torture="it repeats another case")
def encrypted_merges_spill_their_changes():
    with open("key", "w") as key:
        key.write("ab" * 32)
    merges_spill_their_changes("&keyfile=key")


@case
def shifted_unique_values_are_reverted_in_few_passes():
    db = new_store(
        f"CREATE TABLE t(id INTEGER PRIMARY KEY, u UNIQUE); {numbers(500)} INSERT INTO t SELECT n, n FROM s; UPDATE t SET u = u - 1"
    )
    statements = []
    db.set_trace_callback(statements.append)

    db.execute("SELECT maniac_revert(maniac_head())").fetchall()

    assert 500 < len(statements) < 20 * 500
    assert value(db, "SELECT sum(u = id) FROM t") == 500


def write_vector(db, offset):
    """Changes one byte of the first chunk through incremental blob I/O."""
    with db.blobopen("chunks", "vectors", 1) as blob:
        blob.seek(offset)
        blob.write(b"\1")


@case
def blobs_are_counted_and_abbreviated():
    db = new_store(
        "CREATE TABLE chunks(k PRIMARY KEY, vectors); INSERT INTO chunks VALUES (1, zeroblob(100000)), (2, zeroblob(100000))"
    )
    assert last_entry(db)[2] == 2

    for offset in (0, 50_000, 99_999):
        write_vector(db, offset)
        assert last_entry(db) == ("transaction", '{"chunks":1}', 1)

    # The text of a diff shows only a part of a blob, and its JSON has the whole.
    before = value(db, "SELECT maniac_head()") - 1
    text = maniac("diff", STORE, before)
    assert len(text) < 1000, text
    assert text.count("' (100000 bytes)") == 2, text
    assert "01' (" in text, text
    assert len(maniac_json("diff", STORE, before)[0]["new"]["vectors"]) == 200_003

    # Rewriting equal blobs changes no row.
    db.execute("REPLACE INTO chunks SELECT * FROM chunks")
    assert last_entry(db) == ("transaction", "{}", 0)

    db.execute("INSERT INTO chunks VALUES (3, ?)", ['é"' * 150])
    abbreviated = json.dumps('é"' * 19 + "é", ensure_ascii=False) + "... (300 characters)"
    assert abbreviated in maniac("diff", STORE, before)


@case
def a_mirror_skips_omitted_values():
    db = new_store(
        "CREATE TABLE notes(id INTEGER PRIMARY KEY, v); CREATE TABLE chunks(vectors); INSERT INTO chunks VALUES (zeroblob(100000))"
    )
    mirror = duckdb(
        f"CALL maniac_attach('{STORE}', schema := 'm', tables := ['note*'], admit := ['*'])"
    )
    for n in range(1, 6):
        db.executescript("BEGIN; INSERT INTO notes(v) VALUES (hex(zeroblob(50000)))")
        write_vector(db, n * 10_000)
        db.execute("COMMIT")
    lines = mirror("CALL maniac_wait('m'); SELECT count(*), sum(length(v)) FROM m.notes")
    assert lines[-1] == "5,500000"

    # A rename brings the omitted table into the mirror, with all of its rows.
    mirror("CALL maniac_pause('m')")
    write_vector(db, 0)
    db.executescript(
        "ALTER TABLE chunks RENAME TO notes2; INSERT INTO notes2 VALUES (zeroblob(100000))"
    )
    lines = mirror("CALL maniac_resume('m'); CALL maniac_wait('m'); SELECT count(*) FROM m.notes2")
    assert lines[-1] == "2"


run_case(globals())
