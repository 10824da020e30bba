"""File controls that hosts ask a database for, through apsw, which has SQLite's C interface."""

import ctypes

import apsw

from apsw_host import open_uri
from cases import case, run_case


@case(python="venv")
def the_lock_state_is_the_level_that_sqlite_has():
    """`PRAGMA lock_status`, which builds for debugging have, asks the same."""
    db = open_uri("file:shop.maniac?vfs=maniac")

    def level():
        state = ctypes.c_int(-1)
        assert db.file_control("main", apsw.SQLITE_FCNTL_LOCKSTATE, ctypes.addressof(state))
        return state.value

    assert level() == apsw.SQLITE_LOCK_NONE
    for sql, expected in (
        ("CREATE TABLE t(a); BEGIN", apsw.SQLITE_LOCK_NONE),
        ("SELECT * FROM t", apsw.SQLITE_LOCK_SHARED),
        ("INSERT INTO t VALUES (1)", apsw.SQLITE_LOCK_RESERVED),
        ("COMMIT; BEGIN EXCLUSIVE", apsw.SQLITE_LOCK_EXCLUSIVE),
        ("ROLLBACK", apsw.SQLITE_LOCK_NONE),
    ):
        db.execute(sql).fetchall()
        assert level() == expected, (sql, level())


run_case(globals())
