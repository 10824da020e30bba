"""Lists the file descriptors of a process whose other threads may be closing them."""

import contextlib
import os
import pathlib


def open_paths(process="self", writable=False):
    """Returns the target of each descriptor, or of each that is open for writing."""
    paths = []
    for descriptor in pathlib.Path(f"/proc/{process}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            path = os.readlink(descriptor)
            if not writable:
                paths.append(path)
                continue
            is_writable = descriptor.lstat().st_mode & 0o200
            # Read the link again, because the number may have been reused for another file.
            if is_writable and os.readlink(descriptor) == path:
                paths.append(path)
    return paths
