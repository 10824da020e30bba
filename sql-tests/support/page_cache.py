"""Removes files from Linux's page cache, and counts the bytes that are then read from the disk."""

import os
import pathlib


def evict(directory):
    """Removes the files in a directory tree from the page cache, except for their mapped pages."""
    for path in pathlib.Path(directory).rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                # The kernel evicts only pages that are on the disk.
                os.fsync(file)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def bytes_read_from_disk():
    """Returns the bytes that this process has made the kernel read, including its read-ahead."""
    lines = pathlib.Path("/proc/self/io").read_text().splitlines()
    counters = dict(line.split(": ") for line in lines)
    return int(counters["read_bytes"])
