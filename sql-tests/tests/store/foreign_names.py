"""Hosts that call xOpen themselves. Arguments: the SQLite extension, and the name of a case."""

import ctypes
import mmap
import os
import sys
import unittest

import apsw

from cases import case, run_case

loader = apsw.Connection(":memory:")
loader.enable_load_extension(True)
loader.load_extension(sys.argv[1])
loader.execute("SELECT maniac_default_vfs()").fetchall()
raises = unittest.TestCase().assertRaises


@case(python="venv")
def bare_names():
    """Each name follows an unreadable page, and precedes bytes that look like a parameter."""
    memory = mmap.mmap(-1, 2 * mmap.PAGESIZE)
    vfs = ctypes.c_void_p()
    start = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(start), mmap.PAGESIZE, 0) == 0

    # Find the VFS and its xOpen.
    apsw.Connection("shop.maniac").file_control(
        "main", apsw.SQLITE_FCNTL_VFS_POINTER, ctypes.addressof(vfs)
    )
    address = next(
        details["xOpen"] for details in apsw.vfs_details() if details["zName"] == "maniac"
    )
    signature = ctypes.CFUNCTYPE(
        ctypes.c_int, *[ctypes.c_void_p] * 3, ctypes.c_int, ctypes.c_void_p
    )
    x_open = signature(address)
    file = ctypes.create_string_buffer(4096)

    for suffix, kind, code in [
        ("", apsw.SQLITE_OPEN_MAIN_DB, apsw.SQLITE_OK),
        ("-journal", apsw.SQLITE_OPEN_MAIN_JOURNAL, apsw.SQLITE_CANTOPEN),
        ("-wal", apsw.SQLITE_OPEN_WAL, apsw.SQLITE_CANTOPEN),
    ]:
        memory.seek(mmap.PAGESIZE)
        memory.write(f"{os.getcwd()}/shop.maniac{suffix}\0branch\0missing\0\0".encode())
        result = x_open(vfs, start + mmap.PAGESIZE, file, kind | apsw.SQLITE_OPEN_READWRITE, None)
        assert result == code, suffix


class Shim(apsw.VFS):
    def xOpen(self, name, flags):
        return apsw.VFSFile("", name, flags)


@case(python="venv")
def shim():
    """A VFS on top of ours reads stores, and also writes plain files."""
    _registered = Shim("shim", "")
    for mode in "delete", "wal":
        plain = apsw.Connection(f"{mode}.db", vfs="shim")
        plain.execute(f"PRAGMA journal_mode = {mode}; CREATE TABLE t(x)").fetchall()

    apsw.Connection("shop.maniac").execute("CREATE TABLE t AS SELECT 7")
    db = apsw.Connection("shop.maniac", vfs="shim")
    raises(apsw.CantOpenError, db.execute, "DELETE FROM t")
    assert "another VFS" in db.execute("SELECT maniac_last_error()").get
    assert db.execute("SELECT * FROM t").get == 7


run_case(globals())
