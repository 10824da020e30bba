"""A migration belongs to its branch, and runs again only after it was undone."""

import sqlite3

from branching import assert_sound, call, dump, open_store, rows
from cases import case, run_case
from harness import fails, value

SETUP = """CREATE TABLE t(id INTEGER PRIMARY KEY, price, note); INSERT INTO t VALUES (1, 2, 0), (2, 3, 0);
CREATE TABLE keyless(a); INSERT INTO keyless VALUES (1), (2); CREATE VIRTUAL TABLE search USING fts5(a)"""
ADD = "ALTER TABLE t ADD x"
CENTS = "UPDATE t SET price = price * 100"
REBUILD = "CREATE TABLE n(id INTEGER PRIMARY KEY, price); INSERT INTO n SELECT id, price * 100 FROM t; DROP TABLE t; ALTER TABLE n RENAME TO t"
INSERT = "INSERT INTO t(id, price) VALUES (9, 9)"
EDIT = "UPDATE t SET price = 7 WHERE id = 1"
RESET = "SELECT maniac_reset({before})"
REVERT = "SELECT maniac_revert({cutover})"
ROLLBACK = "SELECT maniac_migration_rollback('m')"
DROP = "SELECT maniac_migration_drop('m')"
PRUNE = "SELECT maniac_retain(0); SELECT maniac_checkpoint(); SELECT maniac_gc()"


def later(script):
    """Returns SQL that runs `script` as another migration."""
    return f"SELECT maniac_migration_start('later', '{script}'); SELECT maniac_migration_cutover('later')"


def create(name):
    """Returns a connection to a new store with the tables of `SETUP`."""
    db = open_store(name)
    db.executescript(SETUP)
    return db


def migrate(db, script, name="m"):
    """Returns what running the script does. Only "runs" may change the branch."""
    head = call(db, "head")
    try:
        outcome = "skips" if call(db, "migration_start", name, script) == "Completed" else "runs"
        call(db, "migration_cutover", name)
    except sqlite3.Error as error:
        assert "already run" in str(error), error
        assert "--name" in str(error), error
        outcome = "refuses"
    assert (call(db, "head") != head) == (outcome == "runs")
    return outcome


@case
def reruns():
    """After later changes, a repeated script is skipped, runs again or is refused."""
    scripts = [
        ADD,
        CENTS,
        REBUILD,
        INSERT,
        "DELETE FROM keyless WHERE a = 1",
        "DROP TABLE t",
        "PRAGMA user_version = 3",
    ]
    cases = [(script, [RESET], "runs") for script in scripts]
    cases += [(script, ["INSERT INTO search VALUES (1)"], "skips") for script in scripts]
    cases += [
        (ADD, [INSERT, REVERT, EDIT, PRUNE], "runs"),
        (ADD, ["ALTER TABLE t ADD y"], "skips"),
        (ADD, [later("ALTER TABLE t RENAME x TO y")], "skips"),
        (ADD, [later("ALTER TABLE t DROP x")], "refuses"),
        (ADD, [later("ALTER TABLE t ADD y"), RESET], "runs"),
        (ADD, [RESET, "ALTER TABLE t ADD y"], "refuses"),
        (CENTS, [REVERT], "runs"),
        (CENTS, [ROLLBACK], "runs"),
        (CENTS, [INSERT, EDIT, "UPDATE t SET note = 1", "VACUUM", PRUNE], "skips"),
        (CENTS, [later("UPDATE t SET price = price + 1")], "skips"),
        (CENTS, [RESET, "SELECT maniac_reset({cutover})"], "skips"),
        (CENTS, [INSERT, REVERT], "refuses"),
        (CENTS, [RESET, EDIT], "refuses"),
        (CENTS, [RESET, "UPDATE t SET price = 7"], "refuses"),
        (CENTS, [later(ADD), REVERT], "refuses"),
        (f"{ADD}; {CENTS}", ["ALTER TABLE t DROP x"], "refuses"),
        (f"{ADD}; {CENTS}", [later("ALTER TABLE t DROP x")], "skips"),
        ("CREATE TABLE a(x)", ["ALTER TABLE a RENAME TO b"], "refuses"),
    ]

    for n, (script, steps, expected) in enumerate(cases):
        db = create(f"s{n}")
        before = call(db, "head")
        migrate(db, script)
        db.executescript(";".join(steps).format(before=before, cutover=call(db, "head")))

        if expected != "skips":
            fails(lambda: call(db, "migration_cutover", "m"), '"m"')
        outcome = migrate(db, script)
        assert outcome == expected, (script, steps, outcome)
        assert migrate(db, script) == expected.replace("runs", "skips"), (script, steps)
        db.close()


@case
def an_upgrade_runs_again():
    """After a reset, a sequence of migrations runs again as a whole."""
    db = create("s")
    before = call(db, "head")
    scripts = [ADD, CENTS, "ALTER TABLE t ADD y", "UPDATE t SET price = price + 1"]

    for expected in ["runs", "skips"] * 2:
        for n, script in enumerate(scripts):
            assert migrate(db, script, f"m{n}") == expected, script
        assert value(db, "SELECT min(price) FROM t") == 201
        if expected == "skips":
            call(db, "reset", before)


@case
def forks_and_merges():
    """A branch runs a script only if its own history lacks it, and leaves main unchanged."""
    fork = "SELECT maniac_branch_create('tenant')"
    early_fork = "SELECT maniac_branch_create('tenant', 'main', {before})"
    cases = [
        ([early_fork], [], "runs"),
        ([early_fork], ["SELECT maniac_merge('main')"], "skips"),
        ([fork], [INSERT], "skips"),
        ([fork], [RESET], "runs"),
        ([fork, RESET], [], "skips"),
        ([RESET, fork], [], "runs"),
        ([ROLLBACK, fork, PRUNE], [], "runs"),
        ([fork, ROLLBACK], [], "refuses"),
        ([DROP, fork, PRUNE], [], "refuses"),
    ]

    for n, (on_main, on_tenant, expected) in enumerate(cases):
        db = create(f"s{n}")
        before = call(db, "head")
        migrate(db, CENTS)
        db.executescript(";".join(on_main).format(before=before))
        tenant = open_store(f"s{n}", "tenant")
        content = dump(db)
        tenant.executescript(";".join(on_tenant).format(before=before))

        fails(lambda: call(tenant, "migration_rollback", "m"), "on this branch")

        outcome = migrate(tenant, CENTS)
        assert outcome == expected, (on_main, on_tenant, outcome)
        assert migrate(tenant, CENTS) == expected.replace("runs", "skips")
        assert value(tenant, "SELECT price FROM t WHERE id = 1") == 200
        assert dump(db) == content


@case
def dropped_branches():
    """A branch's migrations are dropped and renamed with it, and a failed drop removes nothing."""
    db = create("s")
    tenants = {}

    def refs():
        return rows(db, "SELECT name FROM maniac_branches UNION ALL SELECT name FROM maniac_tags")

    for name in "ab":
        call(db, "branch_create", name)
        tenants[name] = open_store("s", name)
        assert migrate(tenants[name], CENTS) == "runs"

    # A tag, a child or an open transaction blocks the drop.
    for block, unblock, reason in [
        ("SELECT maniac_tag('kept')", "SELECT maniac_untag('kept')", "kept"),
        ("SELECT maniac_branch_create('child')", "SELECT maniac_branch_drop('child')", "child"),
        (
            "SELECT maniac_branch_create('child', 'maniac/1/migration/m')",
            "SELECT maniac_branch_drop('child')",
            "child",
        ),
        ("BEGIN IMMEDIATE", "COMMIT", "busy"),
    ]:
        rows(tenants["a"], block)
        before = refs()
        fails(lambda: call(db, "branch_drop", "a"), reason)
        assert refs() == before
        rows(tenants["a"], unblock)

    # The migration of a renamed branch follows it.
    call(db, "branch_drop", "a")
    call(db, "branch_rename", "b", "a")
    assert rows(db, "SELECT name, branch FROM maniac_migrations") == [("m", "a")]
    assert migrate(open_store("s", "a"), CENTS) == "skips"

    # Main has merged the migration's effect, so the script must not run there again.
    call(db, "merge", "a")
    call(db, "branch_drop", "a")
    db.executescript(PRUNE)
    assert refs() == [("main",)]
    assert migrate(db, CENTS) == "refuses"
    assert_sound(db)


run_case(globals())
