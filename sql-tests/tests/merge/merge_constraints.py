"""With equal schemas, a policy resolves every violation of a constraint, and lists what has lost."""

import contextlib
import itertools
import json
import random
import sqlite3

from branching import SCALE, SEED, call, open_store, rows
from cases import case, run_case
from harness import fails, value

NAMES = (f"b{n}" for n in itertools.count())


def branch(db):
    """Creates a branch of `db`, and returns its name and a connection with foreign keys on."""
    name = next(NAMES)
    call(db, "branch_create", name)
    db = open_store(branch=name)
    db.executescript("PRAGMA foreign_keys = ON; PRAGMA synchronous = OFF")
    return name, db


def fork(root, setup):
    """Returns two branches, each as a name and a connection, whose base has run `setup`."""
    first = branch(root)
    first[1].executescript(f"BEGIN; {setup}; COMMIT")
    return first, branch(first[1])


def merge(db, source, options):
    """Merges `source` into `db`, checks the constraints, and returns `db`."""
    call(db, "merge", source, options)
    assert rows(db, "PRAGMA foreign_key_check") == []
    assert value(db, "PRAGMA integrity_check") == "ok"
    return db


def merges(winner, loser):
    """Yields the results of both directions of a merge, each on a temporary branch."""
    for (_, db), (source, _), policy in (winner, loser, "ours"), (loser, winner, "theirs"):
        name, merged = branch(db)
        yield merge(merged, source, policy)
        merged.close()
        call(db, "branch_drop", name)


def listed(db):
    """Returns the texts that the conflicts have as values."""
    records = [
        json.loads(text)
        for row in rows(db, "SELECT new, current FROM maniac_conflicts WHERE op NOT NULL")
        for text in row
        if text
    ]
    return {field for record in records for field in record.values()}


def family(child, grandchild="ON DELETE CASCADE"):
    """Returns the schema of a parent, a child and a grandchild, with the given references."""
    return f"""CREATE TABLE p(id PRIMARY KEY, code UNIQUE); INSERT INTO p VALUES (0, 'zero'), (1, 'one');
        CREATE TABLE c(id PRIMARY KEY, p {child}); CREATE TABLE g(id PRIMARY KEY, c REFERENCES c {grandchild})"""


def identity(columns, table="p"):
    """Returns SQL to append that declares which columns identify a table's rows."""
    return f"; SELECT maniac_merge_rule('{table}', 'identified by ({columns})')"


DELETE = "DELETE FROM p WHERE id = 1"
ADOPT = "INSERT INTO c VALUES ('c', 1), ('d', 1); INSERT INTO g VALUES ('g', 'd')"
RENAME = "UPDATE p SET code = 'uno' WHERE id = 1"
BY_CODE = "INSERT INTO c VALUES ('c', 'one')"
TAGS = """CREATE TABLE p(id INTEGER PRIMARY KEY, name); CREATE UNIQUE INDEX u ON p(lower(name) DESC) WHERE name != '';
    CREATE TABLE c(note, p REFERENCES p, PRIMARY KEY (note, p));
    CREATE TABLE g(note, p, FOREIGN KEY (note, p) REFERENCES c)"""
# The schema, the changes of both sides, and the merged rows of each table. No policy has a say.
ACTIONS = [
    (family("REFERENCES p ON DELETE CASCADE"), DELETE, ADOPT, "0,zero||"),
    (family("REFERENCES p ON DELETE SET NULL"), DELETE, ADOPT, "0,zero|c,None d,None|g,d"),
    (
        family("DEFAULT (1 - 1) REFERENCES p ON DELETE SET DEFAULT"),
        DELETE,
        ADOPT,
        "0,zero|c,0 d,0|g,d",
    ),
    (family("NOT NULL REFERENCES p ON DELETE SET NULL"), DELETE, ADOPT, "0,zero 1,one|c,1 d,1|g,d"),
    (family("REFERENCES p"), DELETE, ADOPT, "0,zero 1,one|c,1 d,1|g,d"),
    (
        family("REFERENCES p ON DELETE CASCADE", "ON DELETE RESTRICT"),
        DELETE,
        ADOPT,
        "0,zero 1,one|c,1 d,1|g,d",
    ),
    (family("REFERENCES p(code) ON UPDATE CASCADE"), RENAME, BY_CODE, "0,zero 1,uno|c,uno|"),
    (family("REFERENCES p(code) ON DELETE CASCADE"), RENAME, BY_CODE, "0,zero 1,one|c,one|"),
    (
        family("REFERENCES p ON UPDATE CASCADE").replace("UNIQUE", ""),
        "UPDATE p SET id = 7 WHERE id = 1",
        ADOPT,
        "0,zero 1,one 7,one|c,1 d,1|g,d",
    ),
    (
        family("REFERENCES p ON UPDATE CASCADE") + identity("code"),
        "UPDATE p SET id = 7 WHERE id = 1",
        ADOPT,
        "0,zero 7,one|c,7 d,7|g,d",
    ),
    (
        family("REFERENCES p ON DELETE CASCADE"),
        "REPLACE INTO p VALUES (7, 'one')",
        ADOPT,
        "0,zero 7,one||",
    ),
    (
        family("REFERENCES p ON DELETE CASCADE") + identity("code"),
        "REPLACE INTO p VALUES (7, 'one')",
        ADOPT,
        "0,zero 7,one|c,7 d,7|g,d",
    ),
    (
        "CREATE TABLE p(id PRIMARY KEY, up REFERENCES p); INSERT INTO p VALUES (1, NULL), (2, 1), (3, 1)",
        "DELETE FROM p",
        "INSERT INTO p VALUES (4, 2)",
        "1,None 2,1 4,2",
    ),
    (
        "CREATE TABLE p(id TEXT PRIMARY KEY COLLATE NOCASE); CREATE TABLE c(p REFERENCES p ON DELETE CASCADE);"
        "CREATE INDEX i ON c(p COLLATE NOCASE); INSERT INTO p VALUES ('a'), (1)",
        "DELETE FROM p",
        "INSERT INTO c VALUES ('A'), (1)",
        "|",
    ),
]
# The first side wins.
CHOICES = [
    (
        TAGS,
        "INSERT INTO p VALUES (1, 'x'); INSERT INTO c VALUES ('n', 1)",
        "INSERT INTO p VALUES (2, 'X'); INSERT INTO c VALUES ('n', 2), ('m', 2); INSERT INTO g VALUES ('n', 2)",
        "1,x|n,1|",
    ),
    (
        TAGS + identity("name"),
        "INSERT INTO p VALUES (1, 'x'); INSERT INTO c VALUES ('n', 1)",
        "INSERT INTO p VALUES (2, 'X'); INSERT INTO c VALUES ('n', 2), ('m', 2); INSERT INTO g VALUES ('n', 2)",
        "1,x|m,1 n,1|n,1",
    ),
    (
        TAGS + identity("name"),
        "INSERT INTO p VALUES (1, 'x'), (2, 'y'); INSERT INTO c VALUES ('n', 1)",
        "INSERT INTO p VALUES (1, 'y'), (2, 'x'); INSERT INTO c VALUES ('m', 1), ('m', 2), ('o', 1)",
        "1,x 2,y|m,1 m,2 n,1 o,2|",
    ),
    (
        family("REFERENCES p", "") + "; INSERT INTO c VALUES ('old', 1)",
        "INSERT INTO p VALUES (2, 'a'); INSERT INTO c VALUES ('a', 2)",
        "INSERT INTO p VALUES (2, 'b'); UPDATE c SET p = 2; INSERT INTO c VALUES ('b', 2); INSERT INTO g VALUES ('g', 'b')",
        "0,zero 1,one 2,a|a,2 old,1|",
    ),
    (
        family("REFERENCES p(code) ON UPDATE CASCADE"),
        "INSERT INTO p VALUES (2, 'uno')",
        f"{BY_CODE}; {RENAME}",
        "0,zero 1,one 2,uno|c,one|",
    ),
    (
        "CREATE TABLE p(id PRIMARY KEY, a, b, c, CHECK (a < b)); INSERT INTO p VALUES (1, 1, 9, 0)",
        "UPDATE p SET a = 5",
        "UPDATE p SET b = 3, c = 1",
        "1,5,9,1",
    ),
    (
        family("REFERENCES p ON DELETE CASCADE"),
        f"{DELETE}; CREATE VIEW v AS SELECT 1",
        f"{ADOPT}; CREATE VIEW w AS SELECT 2",
        "0,zero||",
    ),
    (
        "CREATE TABLE p(id PRIMARY KEY, a, b AS (lower(a)) UNIQUE); CREATE TABLE c(p REFERENCES p)"
        + identity("b"),
        "INSERT INTO p VALUES (1, 'A')",
        "INSERT INTO p VALUES (2, 'a'); INSERT INTO c VALUES (2)",
        "1,A,a|1",
    ),
]


@case
def examples():
    """Each example is refused without a policy, and has its expected rows with one."""
    root = open_store()
    swapped_actions = [
        (setup, second, first, expected) for setup, first, second, expected in ACTIONS
    ]
    for setup, first, second, expected in ACTIONS + swapped_actions + CHOICES:
        winner, loser = fork(root, setup)
        winner[1].executescript(first)
        loser[1].executescript(second)

        fails(
            lambda db=winner[1], name=loser[0]: call(db, "merge", name),
            "'ours' or 'theirs' resolves",
        )
        for db in merges(winner, loser):
            tables = [
                rows(db, f"SELECT * FROM {name}")
                for (name,) in rows(
                    db,
                    "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'maniac%'",
                )
            ]
            content = "|".join(
                " ".join(sorted(",".join(map(str, row)) for row in table)) for table in tables
            )
            assert content == expected, (setup, first, second, content)
            assert listed(db), (setup, first, second, content)


@case
def searches_and_counters():
    """Deleted, restored and united rows reach the indexes, and their counter is listed."""
    add = "INSERT INTO {0}(rowid, id) VALUES (new.rowid, new.id);"
    root = open_store()
    for grandchild, change, expected in [
        ("ON DELETE CASCADE", DELETE, []),
        ("", DELETE, ["c", "d"]),
        (
            "",
            "INSERT INTO p(id, code) VALUES (3, 'two'); INSERT INTO c VALUES ('f', 3)",
            ["c", "d", "f", "old"],
        ),
    ]:
        one, other = fork(
            root,
            family("REFERENCES p ON DELETE CASCADE", grandchild)
            + f""";
            ALTER TABLE p ADD n DEFAULT 0;
            CREATE VIRTUAL TABLE own USING fts5(id); CREATE VIRTUAL TABLE external USING fts5(id, content = c);
            CREATE TRIGGER added AFTER INSERT ON c BEGIN
                UPDATE p SET n = n + 1 WHERE id = new.p; {add.format("own")} {add.format("external")} END;
            CREATE TRIGGER removed AFTER DELETE ON c BEGIN
                UPDATE p SET n = n - 1 WHERE id = old.p; DELETE FROM own WHERE rowid = old.rowid;
                INSERT INTO external(external, rowid, id) VALUES ('delete', old.rowid, old.id); END;
            INSERT INTO c VALUES ('old', 1); SELECT maniac_merge_rule('p.n', 'sum')"""
            + identity("code"),
        )
        one[1].executescript(change)
        other[1].executescript(
            ADOPT + "; INSERT INTO p(id, code) VALUES (2, 'two'); INSERT INTO c VALUES ('e', 2)"
        )

        for db in merges(one, other):
            assert rows(
                db, "SELECT table_name, key ->> 'name' FROM maniac_conflicts WHERE kind = 'counter'"
            ) == [("p", "n")]
            assert [
                name for (name,) in rows(db, "SELECT id FROM c WHERE id != 'e' ORDER BY id")
            ] == expected
            for index, word in itertools.product(["own", "external"], [*"cdef", "old"]):
                assert rows(db, f"SELECT rowid FROM {index}(?)", word) == rows(
                    db, "SELECT rowid FROM c WHERE id = ?", word
                )


@case
def pulls():
    """A local table follows a united row, and a deleted row's values reach the review."""
    first = open_store("first")
    first.executescript(
        family("REFERENCES p ON DELETE CASCADE")
        + """; CREATE TABLE pins(p REFERENCES p);
        SELECT maniac_merge_rule('pins', 'local'); SELECT maniac_push('origin'); SELECT maniac_clone('origin', 's.maniac')"""
    )
    first.executescript(f"{DELETE}; INSERT INTO p VALUES (2, 'two'); SELECT maniac_push()")
    db = open_store()
    db.executescript(
        "INSERT INTO c VALUES ('c', 1); INSERT INTO p VALUES (3, 'two'); INSERT INTO pins VALUES (3)"
    )

    call(db, "pull", "theirs, p=identified by (code)")

    assert rows(db, "SELECT * FROM pins") == [(2,)]
    assert rows(db, "SELECT local, resolution FROM maniac_resolved_conflicts ORDER BY kind") == [
        ('{"id":3,"code":"two"}', "replaced"),
        ('{"id":"c","p":1}', "replaced"),
    ]


@case
def invalid_data():
    """A side's own orphan is kept and listed, and an invalid foreign key is reported."""
    (_, db), (name, other) = fork(
        open_store(), family("REFERENCES p ON DELETE CASCADE, q REFERENCES g(missing)")
    )
    other.executescript(
        "PRAGMA foreign_keys = OFF; INSERT INTO c VALUES ('own', 9, 1), ('new', 1, 1)"
    )
    db.executescript(f"PRAGMA foreign_keys = OFF; {DELETE}; PRAGMA foreign_keys = ON")

    assert call(db, "merge", name, "ours")["unchecked"] == ["c(q) REFERENCES g"]
    assert rows(db, "SELECT id FROM c") == [("own",)]
    assert rows(db, "SELECT key ->> 'id', resolution FROM maniac_conflicts") == [
        ("own", "replaced"),
        ("new", "omitted"),
    ]


@case
def cost():
    """With indexes, the number of SQLite's instructions does not depend on the size of the tables."""
    root = open_store()
    steps = []
    for size in 10, 20_000:
        (_, db), (name, other) = fork(
            root,
            family("REFERENCES p ON DELETE CASCADE")
            + f""";
            CREATE INDEX cp ON c(p); CREATE INDEX gc ON g(c);
            WITH n(i) AS (SELECT 10 UNION ALL SELECT i + 1 FROM n LIMIT {size}) INSERT INTO p SELECT i, i FROM n;
            INSERT INTO c SELECT id, id FROM p; INSERT INTO g SELECT id, id FROM p""",
        )
        db.executescript(ADOPT + "; INSERT INTO p VALUES (2, 'x'); INSERT INTO c VALUES ('x', 2)")
        other.executescript(DELETE + "; INSERT INTO p VALUES (3, 'x')")

        steps.append([])
        db.set_progress_handler(lambda: steps[-1].append(1), 1)
        assert call(db, "merge", name, "theirs, p=identified by (code)")["conflicts"] == 4
    assert 0 < len(steps[1]) < 2 * len(steps[0]), [len(counted) for counted in steps]


def random_schema(rng):
    """Each row has a `mark` that identifies it, and a `note` that is never written twice."""
    tables = []
    parents = []
    for n in range(3):
        key = rng.choice(["id", "id", "id", "id, a", "x, y", None])
        unique = rng.sample(["a", "a, b", "x, b", "y"], rng.randrange(3))
        parents += [(f"t{n}", columns) for columns in [key, key, *unique] if columns]
        parts = [f"PRIMARY KEY ({key})"] * bool(key) + [f"UNIQUE ({columns})" for columns in unique]
        parts += rng.sample(
            ["CHECK (a <= b + 1)", "CHECK (x NOT NULL)", "CHECK (x != y)"], rng.randrange(2)
        )
        tables.append((parts, "WITHOUT ROWID" if key and rng.random() < 0.3 else ""))
        for column in rng.sample("xy", rng.randrange(bool(n), 3)) if parents else []:
            parent, to = rng.choice(parents)
            actions = rng.choices(
                ["CASCADE", "CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION"], k=2
            )
            parts.append(
                f"FOREIGN KEY ({column}{', b' * (',' in to)}) REFERENCES {parent}({to}) ON DELETE {actions[0]} ON UPDATE {actions[1]}"
            )
    return ";".join(
        f"CREATE TABLE t{n}({', '.join(['id INTEGER, a INT, b INT, x INT DEFAULT 1, y INT, mark, note', *parts])}) {options}"
        + f"; CREATE INDEX x{n} ON t{n}(x); CREATE INDEX y{n} ON t{n}(y)" * rng.randrange(2)
        for n, (parts, options) in enumerate(tables)
    )


def write_randomly(rng, db, weights):
    """Runs 100 random statements. `weights` are for inserts, updates, notes and deletes."""

    def number():
        return rng.choice([1, 2, 3, 4, 5, "NULL"])

    db.execute("BEGIN")
    for _ in range(100):
        table = f"t{rng.randrange(3)}"
        text = f"'{rng.getrandbits(48):x}'"
        row = f"mark = (SELECT mark FROM {table} ORDER BY mark LIMIT 1 OFFSET {rng.randrange(8)})"
        statements = [
            f"INSERT INTO {table} VALUES ({rng.randrange(1, 9)}, {number()}, {rng.randrange(1, 4)}, {number()}, {number()}, {text}, {text})",
            f"UPDATE {table} SET {rng.choice(['id', *'abxy'])} = {number()} WHERE {row}",
            f"UPDATE {table} SET note = {text} WHERE {row}",
            f"DELETE FROM {table} WHERE {row}",
        ]
        db.execute("SAVEPOINT s")
        with contextlib.suppress(sqlite3.IntegrityError):
            db.execute(rng.choices(statements, weights)[0])
        # SQLite's actions can leave orphans if foreign keys overlap.
        if rows(db, "PRAGMA foreign_key_check"):
            db.execute("ROLLBACK TO s")
    db.execute("COMMIT")


def notes(db):
    """Returns the notes in all three tables."""
    return {note for n in range(3) for (note,) in rows(db, f"SELECT note FROM t{n}")}


@case
def random_constraints():
    """Under random constraints, each note that should survive a merge is in a row or a conflict."""
    root = open_store()
    reasons = set()
    for seed in range(SEED, SEED + 40 * SCALE):
        rng = random.Random(seed)
        schema = random_schema(rng)
        winner = branch(root)
        print(seed, schema)
        winner[1].executescript(
            schema + "".join(identity("a, b, x, y", f"t{n}") for n in range(3) if seed % 2)
        )
        write_randomly(rng, winner[1], [1, 0, 0, 0])
        base = notes(winner[1])
        loser = branch(winner[1])
        for _, db in winner, loser:
            write_randomly(rng, db, [rng.choice([2, 12]), 4, 1, rng.choice([0.3, 2])])
        one = notes(winner[1])
        other = notes(loser[1])

        if seed % 3:
            results = merges(winner, loser)
        else:
            results = [merge(winner[1], loser[0], rng.choice(["ours", "theirs"]) + ", renumber")]

        added = (one | other) - base
        kept_by_both = one & other
        for db in results:
            missing = (added | kept_by_both) - notes(db) - listed(db)
            assert not missing, (seed, missing)
            reasons |= {
                reason
                for (reason,) in rows(
                    db, "SELECT reason FROM maniac_conflicts WHERE reason NOT NULL"
                )
            }

    # The seeds have reached every way to resolve a violation.
    for outcome in (
        "is united",
        "the row is withdrawn",
        "deletion is withdrawn",
        "the row is deleted",
        "loses its reference",
    ):
        assert any(outcome in reason for reason in reasons), outcome


run_case(globals())
