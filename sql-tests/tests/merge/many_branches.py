"""The space that branches take, their records after a drop, and resets to other branches."""

import contextlib
import pathlib

from branching import (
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
from harness import duckdb, fails, maniac, value


def write(branch, sql, store="s"):
    """Runs `sql` on a branch through a connection of its own."""
    with contextlib.closing(open_store(store, branch)) as db:
        db.executescript(sql)


def collect(db):
    """The first collection prunes the log, and the second one forgets the dropped branches."""
    db.executescript("SELECT maniac_retain(1); SELECT maniac_retain(0); SELECT maniac_gc();" * 2)


def size(pattern):
    """Returns the total size of the files that match `pattern`."""
    return sum(file.stat().st_size for file in pathlib.Path().glob(pattern))


def open_copy(kind, name):
    """Opens the tag or the branch `name` in the store of one kind of history."""
    if kind == "tags":
        return open_store(kind, parameters=f"&at={name}")
    return open_store(kind, name)


@case
def pages_are_shared():
    """Eight branches or tags take less than three times the space of one, however they arose."""
    for kind in "forks", "first_checkpoint", "tags", "old_forks", "resets", "erasure":
        main = open_store(kind)
        names = [f"b{n}" for n in range(8)]
        versions = []
        main.executescript(
            f"CREATE TABLE t(id INTEGER PRIMARY KEY, a, b); INSERT INTO t SELECT i, 100, randomblob(900) FROM {numbers(1000)}"
        )
        if kind == "resets":
            for name in names:
                call(main, "branch_create", name, "main", 1)
        if kind != "first_checkpoint":
            call(main, "checkpoint")
        main.execute("UPDATE t SET a = a + 1")
        for n, name in enumerate(names):
            change = f"UPDATE t SET a = a + 1 WHERE id % 250 = {10 * n}"
            main.execute(change)
            versions.append(call(main, "head"))
            if kind == "tags":
                call(main, "tag", name)
            elif kind == "resets":
                write(name, f"SELECT maniac_reset('main'); {change}", kind)
            elif kind != "old_forks":
                call(main, "branch_create", name)
                write(name, change, kind)
        main.execute("UPDATE t SET a = a + 5")
        if kind == "old_forks":
            for n in 7, 0, 3, 5, 1, 6, 2, 4:
                call(main, "checkpoint")
                call(main, "branch_create", names[n], "main", versions[n])
        readers = [open_copy(kind, name) for name in names]
        contents = [dump(db) for db in readers]

        if kind == "erasure":
            call(main, "erase", versions[0])
        collect(main)

        copies = size(f"{kind}.maniac/chunks/*.pack") / (value(main, "PRAGMA page_count") * 4096)
        assert copies < 2.8, (kind, copies)
        for name, content in zip(names, contents):
            assert_same(open_copy(kind, name), content, kind)
        assert_sound(main)


@case
def dropped_branches_are_forgotten():
    """The catalog does not grow with dropped branches, and keeps the merge bases in use."""
    main = open_store()
    sizes = []
    main.executescript(
        "CREATE TABLE t(id INTEGER PRIMARY KEY); SELECT maniac_branch_create('stale'); SELECT maniac_branch_create('shared')"
    )
    write("shared", "INSERT INTO t VALUES (-1)")
    write("stale", "SELECT maniac_merge('shared'); INSERT INTO t VALUES (-2)")
    base = call(main, "merge", "shared")["source"]
    main.executescript(
        "DELETE FROM t; SELECT maniac_branch_drop('shared'); SELECT maniac_branch_create('task-0')"
    )
    orphan = open_store(branch="task-0")
    assert rows(orphan, "SELECT * FROM t") == []

    # Ninety short-lived branches leave the catalog small.
    for n in range(90):
        call(main, "branch_create", f"task-{n + 1}")
        write(f"task-{n}", f"INSERT INTO t VALUES ({n})")
        assert call(main, "merge", f"task-{n}")["rows"] == 1

        call(main, "branch_drop", f"task-{n}")
        if n % 30 == 29:
            collect(main)
            sizes.append(size("s.maniac/catalog/*"))
    assert sizes[-1] < min(sizes[0] + 100, 1500), sizes

    # A connection to a forgotten branch fails, and a base on a dropped branch still serves.
    fails(lambda: rows(orphan, "SELECT * FROM t"), "")
    assert "has been dropped" in call(orphan, "last_error")
    assert call(main, "merge", "stale")["ancestor"] == base
    assert rows(main, "SELECT id FROM t") == [(n,) for n in (-2, *range(90))]
    assert_sound(main)


@case
def a_branch_is_reset_to_another_one():
    """A reset gives a branch the rows and schema of another one, and keeps its own history."""
    main = open_store()
    main.executescript("""CREATE TABLE t(id INTEGER PRIMARY KEY, a, b); INSERT INTO t VALUES (1, 1, 1), (2, 2, 2);
        SELECT maniac_branch_create('preview'); SELECT maniac_branch_create('other')""")
    preview, reader, other = (open_store(branch=name) for name in ("preview", "preview", "other"))
    run = duckdb("CALL maniac_attach('s.maniac', branch := 'preview', schema := 'm')")
    mistakes = (
        "DELETE FROM t; INSERT INTO t(a) VALUES (9)",
        "ALTER TABLE t DROP b",
        "ALTER TABLE t RENAME b TO c",
        "DROP TABLE t",
    )

    for mistake in mistakes:
        for has_moved in False, True:
            call(preview, "reset", "main")
            preview.executescript(mistake)
            spoilt = dump(reader)
            before = call(preview, "head")
            if has_moved:
                main.execute("INSERT INTO t(a, b) VALUES (3, 3)")
                fails(lambda: call(preview, "reset", call(main, "head")), "never had version")
                assert_same(
                    open_store(branch="preview", parameters=f"&at={call(main, 'head')}"), spoilt
                )
            assert call(preview, "reset", "main") == call(preview, "reset", "main") > before
            assert_same(reader, main)
            assert_mirrored(run, preview, "t", "a")
            assert_same(open_store(branch="preview", parameters=f"&at={before}"), spoilt)

            # A later merge brings only what has followed the reset.
            base = call(main, "head")
            total = value(main, "SELECT sum(a + b) FROM t")
            main.execute("UPDATE t SET b = b + 10")
            preview.execute("INSERT INTO t(a, b) VALUES (4, 4)")
            total += 10 * value(main, "SELECT count(*) FROM t") + 8
            merged = call(main, "merge", "preview")
            assert (
                merged["ancestor"],
                merged["rows"],
                value(main, "SELECT sum(a + b) FROM t"),
            ) == (base, 1, total), (mistake, merged)

    # A reset also takes the name of a tag, but refuses an ambiguous or unknown name.
    other.executescript("UPDATE t SET a = 50; SELECT maniac_tag('fifty')")
    tagged = dump(other)
    other.execute("ALTER TABLE t ADD z")
    collect(main)
    maniac("reset", "s.maniac", "other", "--branch", "preview")
    assert_same(reader, other)

    call(main, "tag", "other")
    fails(lambda: call(preview, "reset", "other"), "names a branch, and also")
    fails(lambda: rows(main, "SELECT * FROM maniac_diff('other')"), "is ambiguous")
    fails(lambda: call(main, "branch_create", "3"), "would be parsed as a version")
    fails(
        lambda: call(main, "branch_rename", "other", "2026-01-31"), "would be parsed as a version"
    )
    fails(lambda: call(preview, "reset", "unknown"), "no branch or tag")

    call(preview, "reset", "fifty")
    assert_mirrored(run, preview, "t", "a")

    # The branch keeps its rows after the tag and the other branch are gone.
    main.executescript("SELECT maniac_untag('fifty'); SELECT maniac_branch_drop('other')")
    collect(main)
    assert_same(open_store(branch="preview"), tagged)
    assert_sound(main)


run_case(globals())
