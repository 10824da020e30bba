"""Runs a build, and shows its progress on one line. Prints its whole output only if it fails.

Usage: quiet_build.py COMMAND [ARGUMENT...]
"""

import subprocess
import sys
import time

#: A log file cannot overwrite a line, so it gets a new one after this many seconds.
LOG_INTERVAL = 60
CLEAR_LINE = "\r\x1b[K"


def show(text):
    """Replaces the progress line on a terminal, or appends one to a log."""
    if sys.stdout.isatty():
        print(CLEAR_LINE + text, end="", flush=True)
    else:
        print(text, flush=True)


def elapsed(start):
    minutes, seconds = divmod(int(time.monotonic() - start), 60)
    return f"{minutes} min {seconds} s"


def build(command):
    """Runs the command, and returns its exit status."""
    start = time.monotonic()
    last_shown = start
    crates = 0
    output = []
    show("Building Maniac. The first build takes several minutes.")
    process = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    )
    for line in process.stdout:
        output.append(line)
        words = line.split()
        if words[:1] != ["Compiling"]:
            continue
        crates += 1
        if sys.stdout.isatty() or time.monotonic() - last_shown >= LOG_INTERVAL:
            show(f"Building Maniac: {elapsed(start)}, crate {crates}: {words[1]}")
            last_shown = time.monotonic()

    status = process.wait()
    if sys.stdout.isatty():
        print(CLEAR_LINE, end="")
    if status == 0:
        print(f"Built Maniac in {elapsed(start)}.")
    else:
        sys.stderr.writelines(output)
    return status


if __name__ == "__main__":
    sys.exit(build(sys.argv[1:]))
