"""Views do no needless work, and recompute where that is cheaper."""

from cases import case, run_case
from view_oracle import Oracle

TABLES = """CREATE TABLE device(id INTEGER PRIMARY KEY, name TEXT, seen INT);
    CREATE TABLE reading(id INTEGER PRIMARY KEY, device INT, v INT, seen INT);
    WITH g(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM g LIMIT 41000) INSERT INTO reading SELECT i, i % 4, i % 101, 0 FROM g;
    INSERT INTO device SELECT DISTINCT device, 'd' || device, 0 FROM reading"""
INSERT = "INSERT INTO reading VALUES (NULL, 1, 500, 0)"
# These are the results of work() for a view with one step.
NO_WORK = (0, 0)
UPDATED = (1, 0)
RECOMPUTED = (0, 1)


def work(oracle, change):
    """Returns how many steps the change updates incrementally, and how many it recomputes."""

    def counts():
        return oracle.run("SELECT incremental_updates, recomputations FROM maniac_views()")[0]

    before = counts()
    oracle.change(change)
    differences = oracle.differences()
    assert not differences, differences
    return tuple(new - old for old, new in zip(before, counts()))


def view(oracle, query):
    """Creates or replaces the only view."""
    reason = oracle.create("v", query)
    assert reason is None, reason


def written_rows(oracle):
    """Returns the number of rows that were ever inserted into the tables of the view's steps."""
    tables = oracle.run(
        "SELECT table_name FROM duckdb_tables() WHERE table_name LIKE '%maniac_step%'"
    )
    return sum(oracle.run(f"SELECT max(rowid) + 1 FROM {table}")[0][0] for (table,) in tables)


def check_work(in_memory):
    """Checks how much work each change causes in each kind of view."""
    oracle = Oracle(lambda db: db.execute(TABLES), in_memory=in_memory)

    # A join ignores columns that it does not read, and is recomputed if all its rows change.
    view(oracle, "SELECT r.id, r.seen, name FROM reading r JOIN device d ON d.id = r.device")
    assert work(oracle, "UPDATE device SET seen = 1") == NO_WORK
    assert work(oracle, "UPDATE reading SET seen = 1 WHERE id = 1") == UPDATED
    assert (
        work(oracle, "UPDATE device SET seen = 2; INSERT INTO device VALUES (9, 'new', 0)")
        == UPDATED
    )
    assert work(oracle, "UPDATE device SET name = name || '!'") == RECOMPUTED

    # Windows and limits write only the rows that differ.
    view(
        oracle,
        "SELECT device, v FROM (SELECT *, row_number() OVER (PARTITION BY device ORDER BY id DESC) AS n FROM reading) WHERE n = 1",
    )
    assert written_rows(oracle) == 4
    assert work(oracle, "UPDATE reading SET seen = 3 WHERE id = 1") == NO_WORK
    assert work(oracle, "UPDATE reading SET v = 3 WHERE id = 1") == UPDATED
    assert written_rows(oracle) == 4
    assert work(oracle, INSERT) == UPDATED
    assert written_rows(oracle) == 5

    view(oracle, "SELECT id, sum(v) OVER (PARTITION BY device ORDER BY id) AS total FROM reading")
    before = written_rows(oracle)
    assert work(oracle, INSERT) == UPDATED
    assert written_rows(oracle) == before + 1

    view(oracle, "SELECT id FROM reading ORDER BY id DESC LIMIT 10")
    assert work(oracle, INSERT) == UPDATED
    assert written_rows(oracle) == 11

    # In memory, a change to a partition with most of the rows recomputes the view.
    view(
        oracle, "SELECT id, sum(v) OVER (PARTITION BY device > 0 ORDER BY id) AS total FROM reading"
    )
    assert work(oracle, INSERT) == (RECOMPUTED if in_memory else UPDATED)

    for columns in "id", "count(*) AS n":
        view(oracle, f"SELECT {columns} FROM reading WHERE v > (SELECT avg(v) FROM reading)")
        _, recomputations = work(oracle, INSERT)
        assert recomputations == 1

    # After one comparison has found that all rows of a partition differ, the next ones are skipped.
    view(oracle, "SELECT id, v / sum(v) OVER (PARTITION BY device) AS share FROM reading")
    assert work(oracle, INSERT) == UPDATED
    assert work(oracle, INSERT) == (RECOMPUTED if in_memory else UPDATED)


@case(python="venv", duckdb="host", stderr="empty")
def work_follows_what_has_changed():
    check_work(in_memory=True)


@case(python="venv", duckdb="2.0.1", stderr="empty")
def work_follows_what_has_changed_in_the_newest_duckdb():
    check_work(in_memory=False)


run_case(globals())
