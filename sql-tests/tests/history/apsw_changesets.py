"""Hands a store's changesets to the session functions of apsw's SQLite.

Applied, inverted and concatenated there, they must lead from one version of the store to the other.
"""

import apsw

from apsw_host import open_uri
from cases import case, run_case

STORE = "file:shop.maniac?vfs=maniac"
TABLES = ["items", "pairs", "rowless", "loose"]
SCHEMA = """
    CREATE TABLE items(id INTEGER PRIMARY KEY, name TEXT, price REAL);
    CREATE TABLE pairs(a TEXT, b INT, v BLOB, PRIMARY KEY (b, a));
    CREATE TABLE rowless(k TEXT PRIMARY KEY, n) WITHOUT ROWID;
    CREATE TABLE loose(x, y);
"""
FIRST = """
    INSERT INTO items WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500)
        SELECT i, 'item ' || i, i / 4.0 FROM n;
    INSERT INTO pairs VALUES ('x', 1, x'00ff'), ('x', 2, NULL), ('y', 1, zeroblob(9000));
    INSERT INTO rowless VALUES ('k', 9223372036854775807), ('', 'text');
    INSERT INTO loose VALUES (1, 'same'), (1, 'same'), (NULL, NULL);
"""
SECOND = """
    UPDATE items SET price = price + 1 WHERE id % 7 = 0;
    DELETE FROM items WHERE id > 400;
    UPDATE pairs SET a = 'z' WHERE b = 2;
    INSERT INTO pairs VALUES ('new', 3, 1.5);
    UPDATE rowless SET n = -0.5 WHERE k = 'k';
    DELETE FROM loose WHERE x IS NULL;
    INSERT INTO loose VALUES (2, 'other');
"""


def rows(connection):
    """Returns the rows of each table, in an order that does not depend on how they are stored."""
    return {
        table: sorted(map(repr, connection.execute(f"SELECT * FROM {table}"))) for table in TABLES
    }


def plain():
    """Returns a database in memory with the schema and no rows."""
    connection = apsw.Connection(":memory:")
    connection.execute(SCHEMA)
    return connection


def apply(changeset, connection):
    """Applies a changeset with apsw's SQLite, and fails at any conflict."""

    def conflict(reason, change):
        raise AssertionError(f"conflict {reason}: {change}")

    apsw.Changeset.apply(changeset, connection, conflict=conflict)


def expect(connection, expected, what):
    """Asserts that the connection's tables hold the expected rows."""
    assert rows(connection) == expected, f"{what}: {rows(connection)}"


@case(python="venv")
def apsw_applies_inverts_and_joins_what_a_store_gives():
    store = open_uri(STORE)

    # Make three versions, and keep the rows of each.
    versions = []
    states = []
    for sql in [SCHEMA, FIRST, SECOND]:
        store.execute(sql)
        versions.append(store.execute("SELECT maniac_head()").get)
        states.append(rows(store))
    assert states[0] != states[1] != states[2]

    def changeset(n, m):
        return store.execute("SELECT maniac_changeset(?, ?)", (versions[n], versions[m])).get

    first = changeset(0, 1)
    second = changeset(1, 2)
    both = changeset(0, 2)
    connection = plain()

    # The changesets lead forward one by one.
    apply(first, connection)
    expect(connection, states[1], "the first")
    apply(second, connection)
    expect(connection, states[2], "the second after it")

    # Inverted, they lead back.
    apply(apsw.Changeset.invert(second), connection)
    expect(connection, states[1], "the second undone")
    apply(apsw.Changeset.invert(first), connection)
    expect(connection, states[0], "both undone")

    # Concatenated by SQLite, they do the same as the store's changeset of the whole range.
    apply(apsw.Changeset.concat(first, second), connection)
    expect(connection, states[2], "both in one")
    apply(apsw.Changeset.invert(both), connection)
    expect(connection, states[0], "the range undone")
    apply(both, connection)
    expect(connection, states[2], "the range")


run_case(globals())
