"""Measures the peak of anonymous memory of commands and table functions at two sizes. Prints Markdown.

Usage: memory.py EXTENSION DIRECTORY

It needs free disk space of about eight times the larger file.
"""

import contextlib
import json
import os
import pathlib
import shutil
import sqlite3
import subprocess
import sys
import time

DIST, DIRECTORY = pathlib.Path(sys.argv[1]).resolve().parent, pathlib.Path(sys.argv[2]).resolve()
DUCKDB = pathlib.Path(__file__).resolve().parent.parent / ".venv/tools/duckdb"
SCALE = int(os.environ.get("MANIAC_BENCH_SCALE", 1))
SIZES_MB = [200 // SCALE, 2000 // SCALE]
ROWS_PER_MB = 3400
POLL_SECONDS = 0.002
STORE = "app.db.maniac"
# The table functions that report only metadata.
SHARED_TABLES = ["branches", "follower", "remote", "store", "tables", "tags"]
SQLITE_TABLES = ["cluster", "conflicts", "durability", "functions", "metrics", "migrations", "origin", "route_log"]


def maniac(*arguments):
    return [DIST / "bin/maniac", *map(str, arguments)]


def sqlite(*tables):
    return maniac("sql", STORE, "".join(f"SELECT count(*) FROM maniac_{table};" for table in tables))


def duckdb(*tables):
    script = "".join(f"SELECT count(*) FROM maniac_{table};" for table in tables)
    return [DUCKDB, "-unsigned", "-bail", "-init", "/dev/null", "-c", f"LOAD '{DIST}/maniac.duckdb_extension'; {script}"]


def run(*arguments):
    return json.loads(subprocess.run(maniac(*arguments, "--json"), stdout=subprocess.PIPE, check=True).stdout or "null")


def head():
    return run("log", STORE, "-n", 1)[0]["version"]


def measure(command):
    """Returns the peak of RssAnon in MB, and the processor time in seconds."""
    with open("errors", "w") as errors:
        process, peak = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=errors), 0
    while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
        with open(f"/proc/{process.pid}/status") as status:
            peak = max([peak, *(int(line.split()[1]) for line in status if line.startswith("RssAnon"))])
        time.sleep(POLL_SECONDS)
    _, process.returncode, usage = ended
    # `status` reports as a problem that no follower is running.
    message = pathlib.Path("errors").read_text()
    if process.returncode and not (command[1] == "status" and "no process is following" in message):
        sys.exit(f"{command}: {message}")
    return peak * 1024 / 1e6, usage.ru_utime + usage.ru_stime


def write_file(script):
    with contextlib.closing(sqlite3.connect("app.db", isolation_level=None)) as db:
        db.executescript(f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; {script}; PRAGMA journal_mode = WAL")


def reading_steps(after):
    """Yields the name and the command of each step that reads the changes after a version, or the store."""
    bucket = f"file://{os.getcwd()}/bucket"
    yield "`follow --once`", maniac("follow", "app.db", "--once")
    for command in ("log", "status", "branch", "tag", "fsck", "gc"):
        yield f"`{command}`", maniac(command, STORE)
    yield "`log` of the file", maniac("log", "app.db")
    yield "`diff`", maniac("diff", STORE, after)
    yield "`sql`, printing all rows", maniac("sql", STORE, "SELECT * FROM events")
    yield "`publish`", maniac("publish", STORE, "-", "--once", *(["--after", after] if after else []))
    yield "`export`", maniac("export", STORE, "out/app.db")
    yield "`backup` to a directory", maniac("backup", STORE, "out/backup")
    for table in ("changes", "diff", "events"):
        yield f"SQLite: `maniac_{table}`", sqlite(f"{table}({after})")
        yield f"DuckDB: `maniac_{table}`", duckdb(f"{table}('{STORE}', from_version := {after})")
    yield "SQLite: `maniac_log` and the status tables", sqlite("log", *SHARED_TABLES, *SQLITE_TABLES)
    yield "DuckDB: `maniac_log` and the status tables", duckdb(*(f"{table}('{STORE}')" for table in ("log", *SHARED_TABLES)))
    yield "DuckDB: `maniac_scan`", duckdb(f"scan('{STORE}', 'events') WHERE body <> ''")
    yield "`backup` to a bucket", maniac("backup", STORE, bucket)
    yield "`restore`", maniac("restore", bucket, "out/app.db")


def first_copy(megabytes):
    write_file(f"""CREATE TABLE events(id INTEGER PRIMARY KEY, token TEXT, device INT, at TEXT, state TEXT, body TEXT);
        WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {megabytes * ROWS_PER_MB})
        INSERT INTO events SELECT n, lower(hex(randomblob(16))), n * 7919 % 5000, datetime(1700000000 + n, 'unixepoch'), 'new',
          json_object('kind', 'reading', 'unit', 'celsius', 'value', random() % 4000, 'battery', n % 100, 'firmware', '4.' || (n % 9),
            'site', printf('building %d, floor %d', n % 37, n % 11), 'labels', json_array('indoor', 'calibrated', 'mains'),
            'message', 'scheduled measurement completed') FROM s;
        CREATE INDEX events_at ON events(at)""")
    yield from reading_steps(0)
    yield "`import`", maniac("import", "app.db", "own.maniac")
    yield "`push`", maniac("push", "own.maniac", "origin")
    yield "`clone`", maniac("clone", "origin", "clone.maniac")


def update():
    statement, before = "UPDATE events SET state = 'old' WHERE id % 3 = 0", head()
    write_file(statement)
    yield from reading_steps(before)
    version = head()
    run("branch", STORE, "undo")
    yield "`revert` on a branch", maniac("revert", STORE, version, "--branch", "undo")
    yield "`reset` of a branch", maniac("reset", STORE, version, "--branch", "undo")
    run("branch", STORE, "other", "--at", before)
    run("sql", STORE, "--branch", "other", "UPDATE events SET device = 0 WHERE id = 1")
    yield "`merge`, row by row", maniac("merge", STORE, "main", "--into", "other")
    for directory in (STORE, "bucket"):
        shutil.rmtree(directory)
    yield "`sql`, running the update", maniac("sql", "own.maniac", statement)
    yield "`push`", maniac("push", "own.maniac")
    yield "`pull`", maniac("pull", "clone.maniac")
    pathlib.Path("index.sql").write_text("CREATE INDEX events_device ON events(device)")
    yield "`migrate`, adding an index", maniac("migrate", "own.maniac", "index.sql")


def figures(megabytes):
    """Returns the measurements by phase and step."""
    directory, results = DIRECTORY / f"memory{megabytes}", {}
    directory.mkdir(parents=True)
    os.chdir(directory)
    os.environ["MANIAC_CACHE_DIR"] = str(directory / "cache")
    for phase, steps in (("After the first copy", first_copy(megabytes)), ("After an update of every third row", update())):
        for name, command in steps:
            os.mkdir("out")
            memory, seconds = results.setdefault(phase, {})[name] = measure(command)
            print(f"{megabytes} MB, {name}: {memory:.0f} MB, {seconds:.2f} s", file=sys.stderr)
            shutil.rmtree("out")
    os.chdir(DIRECTORY)
    shutil.rmtree(directory)
    return results


def main():
    small, large = map(figures, SIZES_MB)
    print("## Memory of commands\n\nThe peak of anonymous memory (`RssAnon`) on a followed file with one table and one index.")
    print(f"It is sampled every {POLL_SECONDS * 1000:.0f} ms, so the peak of a very short command can be missed.")
    for phase, steps in small.items():
        print(f"\n{phase}:\n\n| step | {SIZES_MB[0]:,} MB file, MB | {SIZES_MB[1]:,} MB file, MB | {SIZES_MB[1]:,} MB file, CPU s |\n|---|---|---|---|")
        for name, (memory, _) in steps.items():
            more, seconds = large[phase][name]
            print(f"| {name} | {memory:.0f} | {more:.0f} | {seconds:.2f} |")


if __name__ == "__main__":
    main()
