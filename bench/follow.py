"""Measures what following a plain SQLite file costs its application, and prints Markdown.

Usage: follow.py EXTENSION DIRECTORY

MANIAC_LITESTREAM names the peer.
"""

import contextlib
import multiprocessing
import os
import pathlib
import random
import resource
import shutil
import sqlite3
import statistics
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tools"))
from cli import Shell  # noqa: E402

EXTENSION, DIRECTORY = sys.argv[1], pathlib.Path(sys.argv[2]) / "run"
MANIAC = pathlib.Path(EXTENSION).parent / "bin/maniac"
ROUNDS = 3 if os.environ.get("MANIAC_BENCH_SCALE", "1") == "1" else 1
SECONDS = 3
PACED_RATE = 1000
BUCKET = f"file://{DIRECTORY}/bucket"
FOLLOWERS = {
    "none": None,
    "Maniac": [MANIAC, "follow", "app.db"],
    "Maniac, with a folder as its bucket": [MANIAC, "follow", "app.db", "--remote", BUCKET],
    "Litestream, with a folder as its bucket": [os.environ["MANIAC_LITESTREAM"], "replicate", "app.db", BUCKET],
}


def connect(synchronous="NORMAL", timeout=0, name="app.db"):
    db = sqlite3.connect(f"file:{DIRECTORY}/{name}", uri=True, isolation_level=None, timeout=5)
    db.executescript(f"PRAGMA synchronous = {synchronous}; PRAGMA busy_timeout = {timeout}")
    return db


@contextlib.contextmanager
def application(follower=None, name="app.db", journal_mode="WAL"):
    """Yields a connection to a new database, and the process that follows it."""
    DIRECTORY.mkdir()
    db = connect(name=name, timeout=5000)
    db.executescript(f"PRAGMA journal_mode = {journal_mode}; CREATE TABLE t(id INTEGER PRIMARY KEY, n INT, note TEXT)")
    process = follower and subprocess.Popen(follower, cwd=DIRECTORY, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        if process:
            time.sleep(1.5)
        yield db, process
        assert not process or process.poll() is None, f"{follower} has ended"
    finally:
        if process:
            process.kill()
            process.wait()
        db.close()
        shutil.rmtree(DIRECTORY)


def write(synchronous, rate=None, timeout=0):
    """Commits single rows. Returns the seconds of each commit, and the number of SQLITE_BUSY."""
    db, times, busy, start = connect(synchronous, timeout), [], 0, time.perf_counter()
    while (now := time.perf_counter()) < start + SECONDS:
        try:
            db.execute("INSERT INTO t(n, note) VALUES (?, 'a note of about forty characters in all')", [len(times)])
            times.append(time.perf_counter() - now)
        except sqlite3.OperationalError:
            busy += 1
        if rate:
            time.sleep(max(0, start + (len(times) + busy) / rate - time.perf_counter()))
    db.close()
    return times, busy


def wal_megabytes():
    return (DIRECTORY / "app.db-wal").stat().st_size / 1e6


def costs(follower, synchronous):
    with application(follower):
        paced, busy = write(synchronous, PACED_RATE)
        rate = len(write(synchronous, timeout=5000)[0]) / SECONDS
        return statistics.median(paced) * 1e6, busy, rate, wal_megabytes()


def report_costs():
    print(
        f"Python commits single rows to a file in WAL mode: {PACED_RATE:,} a second without a busy timeout, and\n"
        f"then without pause. Each takes {SECONDS} s. Figures are medians of {ROUNDS} rounds, and ratios are to no follower.\n\n"
        "| follower | synchronous | paced p50, µs | ratio | SQLITE_BUSY | nonstop, commits a second | ratio | WAL, MB |\n"
        "|---|---|---|---|---|---|---|---|"
    )
    for synchronous in "FULL", "NORMAL":
        rounds = [[costs(follower, synchronous) for follower in FOLLOWERS.values()] for _ in range(ROUNDS)]
        for index, name in enumerate(FOLLOWERS):
            p50, busy, rate, wal = (statistics.median(each[index][n] for each in rounds) for n in range(4))
            latency, speed = (statistics.median(each[index][n] / each[0][n] for each in rounds) for n in (0, 2))
            print(f"| {name} | {synchronous} | {p50:.0f} | {latency:.2f} | {busy:.0f} | {rate:,.0f} | {speed:.2f} | {wal:.1f} |")


def report_overlapping_writers():
    print("\nThree processes commit without pause.\n\n| follower | commits a second | WAL, MB |\n|---|---|---|")
    for name, follower in FOLLOWERS.items():
        with multiprocessing.Pool(3) as pool, application(follower):
            commits = sum(len(times) for times, _ in pool.starmap(write, [("NORMAL", None, 5000)] * 3))
            print(f"| {name} | {commits / SECONDS:,.0f} | {wal_megabytes():.1f} |")


def delay(name):
    """Returns the median milliseconds from a commit until a query of a streaming mirror sees it."""
    with application(name=name) as (db, _):
        duckdb, delays = Shell(ROOT / ".venv/tools/duckdb", "-batch", "-unsigned", "-list", "-noheader", cwd=DIRECTORY), []
        duckdb.run(f"LOAD '{EXTENSION}.duckdb_extension'; CALL maniac_attach('{name.partition('?')[0]}', mode := 'streaming');")
        for n in range(1, 301):
            time.sleep(random.uniform(0, 0.01))
            db.execute("INSERT INTO t(id) VALUES (?)", [n])
            start = time.perf_counter()
            while duckdb.run("SELECT count(*) FROM app.t;") != str(n):
                pass
            delays.append(time.perf_counter() - start)
        duckdb.close()
        return statistics.median(delays) * 1e3


def processor_seconds(process):
    """Reads the process's CPU clock (clock_getcpuclockid(3)), which includes threads that have ended."""
    return time.clock_gettime(~process.pid << 3 | 2)


def idle_share(process):
    before = processor_seconds(process)
    time.sleep(10)
    return (processor_seconds(process) - before) / 10


def own_versions(journal_mode, synchronous, rate, megabytes):
    """Connects for each commit. Returns the share that became versions, and the CPU ms for each."""
    with application(journal_mode=journal_mode) as (db, _):
        db.execute("WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT ?) INSERT INTO t SELECT i, i, hex(randomblob(480)) FROM s", [megabytes * 1000])
        db.close()
        subprocess.run([*FOLLOWERS["Maniac"], "--once"], cwd=DIRECTORY, check=True, capture_output=True)
        with contextlib.closing(connect(name="app.db.maniac?vfs=maniac")) as store:
            store.execute("SELECT maniac_checkpoint()").fetchall()
            with subprocess.Popen(FOLLOWERS["Maniac"], cwd=DIRECTORY, stderr=subprocess.PIPE) as process:
                process.stderr.readline()
                before, commits, start = processor_seconds(process), rate * 5 * ROUNDS, time.perf_counter()
                for n in range(commits):
                    with contextlib.closing(connect(synchronous)) as request:
                        request.execute("UPDATE t SET n = n + 1 WHERE id = ?", [random.randint(1, megabytes * 1000)])
                    time.sleep(max(0, start + (n + 1) / rate - time.perf_counter()))
                used = processor_seconds(process) - before
                process.terminate()
            (versions,), = store.execute("SELECT count(*) FROM maniac_log WHERE version > 1 AND kind = 'transaction'").fetchall()
        return versions / commits, used / commits * 1e3


def report_short_connections():
    print(
        "\nThe application connects for each commit of one row.\n\n"
        "| journal mode | synchronous | commits a second | file, MB | commits that are their own version | follower's CPU for each, ms |\n"
        "|---|---|---|---|---|---|"
    )
    for journal_mode, rate, megabytes in ("DELETE", 10, 1000 if ROUNDS > 1 else 100), ("WAL", 100, 10):
        for synchronous in "FULL", "OFF":
            share, cost = own_versions(journal_mode, synchronous, rate, megabytes)
            print(f"| {journal_mode} | {synchronous} | {rate} | {megabytes:,} | {share:.1%} | {cost:.2f} |", flush=True)


def report_idle_files(files=300):
    print(f"\nOne service backs up {files} idle files to folders.\n\n| service | cores | anonymous memory, MB | threads |\n|---|---|---|---|")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for name, command, head, entry in (
        ("Maniac", [MANIAC, "serve"], "", '[[database]]\nfile = "{0}"\nremote = "file://{1}"\n'),
        ("Litestream", [os.environ["MANIAC_LITESTREAM"], "replicate", "-config"], "dbs:\n", "- {{path: {0}, replica: {{path: {1}}}}}\n"),
    ):
        with application():
            for n in range(files):
                with contextlib.closing(connect("OFF", name=f"{n}.db")) as db:
                    db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT 1 AS n")
            (DIRECTORY / "bucket").mkdir()
            (DIRECTORY / "config").write_text(head + "".join(entry.format(DIRECTORY / f"{n}.db", DIRECTORY / f"bucket/{n}") for n in range(files)))
            with subprocess.Popen([*command, DIRECTORY / "config"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
                while len(os.listdir(DIRECTORY / "bucket")) < files:
                    assert process.poll() is None, f"{name} has ended"
                    time.sleep(0.5)
                time.sleep(20)
                share = idle_share(process)
                status = {key: rest.split() for key, rest in (line.split(":", 1) for line in open(f"/proc/{process.pid}/status"))}
                process.kill()
            print(f"| {name} | {share:.3f} | {int(status['RssAnon'][0]) / 1e3:.0f} | {status['Threads'][0]} |")


def comparison_rate():
    """Returns the megabytes a second at which a changed file is compared."""
    with application(journal_mode="TRUNCATE") as (db, _), contextlib.closing(connect(name="app.db.maniac?vfs=maniac")) as store:
        db.execute("WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 1e6) INSERT INTO t SELECT i, i, hex(randomblob(100)) FROM s")
        rates = []
        for _ in range(10):
            db.execute("UPDATE t SET n = n + 1 WHERE id = 7")
            start = time.perf_counter()
            store.execute("SELECT maniac_follow(?)", [f"{DIRECTORY}/app.db"]).fetchall()
            rates.append((DIRECTORY / "app.db").stat().st_size / 1e6 / (time.perf_counter() - start))
        return statistics.median(rates)


def main():
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(EXTENSION)
    print("## Following a plain file\n")
    report_costs()
    report_overlapping_writers()
    report_short_connections()
    report_idle_files()
    with application(FOLLOWERS["Maniac"]) as (_, process):
        idle = idle_share(process)
    store, file = (statistics.median(delay(name) for _ in range(ROUNDS)) for name in ("app.maniac?vfs=maniac", "app.db"))
    print(
        "\n| measure | result |\n|---|---|\n"
        f"| commit to a store until a streaming native mirror shows it, p50 | {store:.1f} ms |\n"
        f"| the same for a followed file | {file:.1f} ms ({file / store:.2f}x) |\n"
        f"| processor time of an idle follower | {idle:.2%} of a core |\n"
        f"| comparing a cached file of 200 MB in the journal mode TRUNCATE | {comparison_rate():,.0f} MB a second |"
    )


if __name__ == "__main__":
    main()
