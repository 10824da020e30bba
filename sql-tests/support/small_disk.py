"""Runs a case on a small file system of its own."""

import functools
import os
import subprocess
import sys


def on_disk(megabytes):
    """Runs a case in a file system of its own, whose default min_free is a twentieth of its size."""

    def run(case):
        if "HAS_MOUNT_NAMESPACE" not in os.environ:
            assert subprocess.run(["unshare", "-rm", "true"]).returncode == 0, (
                "this test needs `unshare -rm`"
            )
            os.execvpe(
                "unshare",
                ["unshare", "-rm", sys.executable, "-B", *sys.argv],
                {**os.environ, "HAS_MOUNT_NAMESPACE": "1"},
            )
        os.mkdir("disk")
        subprocess.run(
            ["mount", "-t", "tmpfs", "-o", f"size={megabytes}m", "tmpfs", "disk"], check=True
        )
        os.chdir("disk")
        case()

    return lambda case: functools.partial(run, case)
