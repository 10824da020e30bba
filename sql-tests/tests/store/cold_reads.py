"""Reads of a store that is not in the page cache.

Arguments: the SQLite extension, and the name of a case.
"""

import contextlib
import multiprocessing
import os
import random
import resource
import tempfile

from cases import case, run_case
from harness import DIST, connect, value
from page_cache import bytes_read_from_disk, evict

STORE = "shop.maniac?vfs=maniac"
ROWS = 100_000
PAGE_BYTES = 4096
ROWS_IN_A_PAGE = 8
LOOKUPS = 100
BLOBS = 1000
BLOB_BYTES = 60_000
BLOB_LOOKUPS = 20


def create():
    with contextlib.closing(connect(STORE)) as db:
        db.executescript(f"""CREATE TABLE t(id INTEGER PRIMARY KEY, body);
            WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {ROWS})
            INSERT INTO t SELECT i, randomblob(480) FROM s;
            SELECT maniac_checkpoint()""")


def create_blobs():
    with contextlib.closing(connect(STORE)) as db:
        db.executescript(f"""CREATE TABLE t(id INTEGER PRIMARY KEY, body);
            WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {BLOBS})
            INSERT INTO t SELECT i, randomblob({BLOB_BYTES}) FROM s;
            SELECT maniac_checkpoint()""")


def bytes_of_a_blob():
    """Returns the mean number of bytes that the lookup of a blob reads from the disk."""
    with contextlib.closing(connect(STORE)) as db:
        value(db, "SELECT max(id) FROM t")
        before = bytes_read_from_disk()
        for key in random.Random(1).sample(range(1, BLOBS), BLOB_LOOKUPS):
            assert len(value(db, "SELECT body FROM t WHERE id = ?", key)) == BLOB_BYTES
        return (bytes_read_from_disk() - before) // BLOB_LOOKUPS


def bytes_of_a_lookup():
    """Returns the mean number of bytes that a lookup by key reads from the disk."""
    with contextlib.closing(connect(STORE)) as db:
        value(db, "SELECT max(id) FROM t")
        before = bytes_read_from_disk()
        for key in random.Random(1).sample(range(1, ROWS), LOOKUPS):
            assert value(db, "SELECT length(body) FROM t WHERE id = ?", key) == 480
        return (bytes_read_from_disk() - before) // LOOKUPS


def faults_of_a_scan():
    """Returns the number of page faults that had to start a read of their own."""
    with contextlib.closing(connect(STORE)) as db:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_majflt
        assert value(db, "SELECT sum(length(body)) FROM t") == 480 * ROWS
        return resource.getrusage(resource.RUSAGE_SELF).ru_majflt - before


def on_a_cold_store(read, create=create):
    """Returns the result of `read` on a new store of which no page is cached."""
    # The usual directory for temporary files may be in memory. Each step has its own process,
    # because the kernel does not evict a page that is mapped.
    with (
        tempfile.TemporaryDirectory(dir=DIST) as directory,
        multiprocessing.get_context("fork").Pool(1, os.chdir, [directory], 1) as pool,
    ):
        pool.apply(create)
        evict(directory)
        return pool.apply(read)


@case
def a_lookup_reads_few_pages():
    read = on_a_cold_store(bytes_of_a_lookup)

    # A lookup reads a leaf, perhaps its parent, and their addresses. Each can span two blocks.
    assert 0 < read <= 8 * PAGE_BYTES, read


@case
def a_blob_is_no_scan():
    read = on_a_cold_store(bytes_of_a_blob, create_blobs)

    assert 0 < read <= 3 * BLOB_BYTES, read


@case
def a_scan_reads_ahead():
    faults = on_a_cold_store(faults_of_a_scan)

    assert 0 < faults < ROWS / ROWS_IN_A_PAGE / 10, faults


run_case(globals())
