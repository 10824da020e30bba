"""Runs SQLite's own benchmark, speedtest1, on a store and on a file in WAL mode, and prints Markdown.

Usage: speedtest1.py EXTENSION DIRECTORY

The program's source comes from the source package of the distribution's SQLite, and is not changed.
"""

import os
import pathlib
import re
import shutil
import statistics
import subprocess
import sys
import tarfile

ROUNDS = 3 if os.environ.get("MANIAC_BENCH_SCALE", "1") == "1" else 1
# A test that takes less than this many seconds in SQLite is too short for its own ratio.
MIN_SECONDS = 0.05
LOADER = """
#include <sqlite3.h>
#include <stdlib.h>
__attribute__((constructor)) static void load(void) {
    sqlite3 *db;
    sqlite3_open(":memory:", &db);
    sqlite3_enable_load_extension(db, 1);
    if (sqlite3_load_extension(db, EXTENSION, 0, 0) != SQLITE_OK) abort();
}
"""


def output(*command, cwd=None):
    return subprocess.run(command, cwd=cwd, check=True, stdout=subprocess.PIPE, text=True).stdout


def download_source(directory):
    """Returns the text of speedtest1.c. The system's apt configuration is read, and not changed."""
    archives = output(
        "apt-get",
        "indextargets",
        "--format",
        "$(REPO_URI) $(RELEASE)",
        "Component: main",
        "Label: Debian",
    )
    (directory / "sources.list").write_text(
        "".join(f"deb-src {line} main\n" for line in set(archives.splitlines()))
    )
    (directory / "lists/partial").mkdir(parents=True)
    paths = {
        "Etc::sourcelist": "sources.list",
        "Etc::sourceparts": "none",
        "State::lists": "lists",
        "Cache": ".",
    }
    apt = ["apt-get", "-qq", *(f"-oDir::{name}={directory / path}" for name, path in paths.items())]
    output(*apt, "update")
    output(*apt, "source", "--download-only", "sqlite3", cwd=directory)
    with tarfile.open(next(directory.glob("sqlite3_*.orig.tar.*"))) as archive:
        return next(
            archive.extractfile(file).read()
            for file in archive
            if file.name.endswith("/test/speedtest1.c")
        )


def measure(directory, is_store):
    """Returns the seconds of each test, by its title, and the hash of all results."""
    run = directory / "run"
    run.mkdir()
    database = ["--vfs", "maniac", run / "test.maniac"] if is_store else [run / "test.db"]
    report = output(directory / "speedtest1", "--journal", "wal", "--verify", *database)
    shutil.rmtree(run)
    times = re.findall(r"^ *(?:\d+ - )?(.+?)\.+ +(\d+\.\d+)s$", report, re.MULTILINE)
    return [(title, float(seconds)) for title, seconds in times], re.search(
        "Verification Hash: (.*)", report
    )[1]


def main(extension, directory):
    (directory / "speedtest1.c").write_bytes(download_source(directory))
    (directory / "loader.c").write_text(LOADER)
    output(
        "cc",
        "-O2",
        f'-DEXTENSION="{extension}"',
        "-ospeedtest1",
        "speedtest1.c",
        "loader.c",
        "-lsqlite3",
        cwd=directory,
    )
    rounds = [[measure(directory, is_store) for is_store in (False, True)] for _ in range(ROUNDS)]
    if len({digest for pair in rounds for _, digest in pair}) != 1:
        sys.exit("speedtest1: the results on a store differ from SQLite's")
    print(
        "## speedtest1\n\nSQLite's own benchmark runs with `--journal wal --verify` on a file and on a store, in turns. Their\n"
        f"results have the same hash. Times are the medians of {ROUNDS}. Tests shorter than {MIN_SECONDS} s are not listed.\n\n"
        "| test | SQLite, s | store, s | speed |\n|---|---|---|---|"
    )
    for index, (title, _) in enumerate(rounds[0][0][0]):
        plain, store = (
            statistics.median(pair[side][0][index][1] for pair in rounds) for side in (0, 1)
        )
        if plain >= MIN_SECONDS:
            print(f"| {title} | {plain:.3f} | {store:.3f} | {plain / store:.2f} |")


if __name__ == "__main__":
    main(sys.argv[1], pathlib.Path(sys.argv[2]))
