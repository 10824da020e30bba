"""Blobs read and written piece by piece, through apsw.

They have the same bytes as in a plain file, in other connections too. Each piece is a change of its
row in the stream, though most of the pieces touch nothing but overflow pages.
"""

import apsw

from apsw_host import open_uri
from cases import case, run_case


def rows(db):
    return db.execute("SELECT id, v, n FROM b ORDER BY id").fetchall()


def work(uri):
    """Writes pieces of blobs. Returns the connection, and what it has seen after each step."""
    db = open_uri(uri)
    db.execute("CREATE TABLE b(id INTEGER PRIMARY KEY, v BLOB, n INTEGER)")
    db.execute("INSERT INTO b VALUES (1, zeroblob(200000), 7), (2, zeroblob(10), 8)")

    seen = []
    for row, place, piece in (
        (1, 0, b"first"),
        (1, 199990, b"last bytes"),
        (1, 100000, bytes(range(256)) * 40),
        (2, 3, b"mid"),
    ):
        with db.blob_open("main", "b", "v", row, True) as blob:
            blob.seek(place)
            blob.write(piece)
        with db.blob_open("main", "b", "v", row, False) as blob:
            blob.seek(place)
            assert blob.read(len(piece)) == piece, (row, place)
        seen.append(rows(db))

    # A rollback takes a piece back.
    db.execute("BEGIN")
    with db.blob_open("main", "b", "v", 1, True) as blob:
        blob.write(b"never")
    db.execute("ROLLBACK")
    assert rows(db) == seen[-1]

    # A change of its row invalidates a handle.
    blob = db.blob_open("main", "b", "v", 2, True)
    db.execute("UPDATE b SET n = 9 WHERE id = 2")
    try:
        blob.write(b"x")
        refused = "not at all"
    except apsw.AbortError:
        refused = "aborted"
    try:
        blob.close()
    except apsw.AbortError:
        pass
    seen.append((refused, rows(db), db.execute("PRAGMA integrity_check").fetchall()))
    return db, seen


@case(python="venv")
def incremental_blob_writes_match_a_plain_file_and_are_captured():
    _, plain = work("file:plain.db")
    store, ours = work("file:shop.maniac?vfs=maniac")
    assert ours == plain, "a store has other bytes than a plain file"
    other = open_uri("file:shop.maniac?vfs=maniac")
    assert rows(other) == plain[-1][1], "another connection sees other bytes"

    # Version 1 made the table and 2 its rows; each piece and the update are one more.
    query = "SELECT version, op, key, new ->> 'v' FROM maniac_changes(2, 7)"
    changes = other.execute(query).fetchall()
    assert [change[:2] for change in changes] == [(n, "UPDATE") for n in range(3, 8)], changes
    for n in range(4):
        row = 1 if n < 3 else 2
        wanted = next(v for id, v, _ in plain[n] if id == row)
        assert changes[n][3].lower() == f"x'{wanted.hex()}'", f"version {n + 3}"


run_case(globals())
