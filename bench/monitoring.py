"""Measures what scraping /metrics once a second costs a busy mirror, and prints Markdown.

Usage: monitoring.py EXTENSION DIRECTORY
"""

import os
import pathlib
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
ROUNDS = 7 if os.environ.get("MANIAC_BENCH_SCALE", "1") == "1" else 2
SECONDS = 3
SCRAPER = """
import sys, time, urllib.request
while True:
    urllib.request.urlopen(sys.argv[1] + "/metrics").read()
    print(flush=True)
    time.sleep(1)
"""


def monitor_seconds(pid):
    """Returns the CPU time of the server's threads. A handler's thread ends after 10 idle seconds."""
    threads = [task for task in pathlib.Path(f"/proc/{pid}/task").iterdir() if (task / "comm").read_text() in ("maniac-http\n", "maniac-lag\n")]
    return sum(int((task / "schedstat").read_text().split()[0]) for task in threads) / 1e9


def commit_rate(db, duckdb):
    """Returns the transactions a second that were committed and then applied."""
    start, commits = time.perf_counter(), 0
    while time.perf_counter() - start < SECONDS:
        db.execute("INSERT INTO t(n, note) VALUES (?, 'a note')", [commits])
        commits += 1
    duckdb.run("CALL maniac_wait('shop');")
    return commits / (time.perf_counter() - start)


def scraped(db, duckdb):
    """Returns the rate, and the server's share of one core."""
    url, pid = duckdb.run("CALL maniac_dashboard(port := 0);"), duckdb.process.pid
    with subprocess.Popen([sys.executable, "-c", SCRAPER, url], stdout=subprocess.PIPE) as scraper:
        assert scraper.stdout.readline()
        start, before = time.perf_counter(), monitor_seconds(pid)
        rate = commit_rate(db, duckdb)
        share = (monitor_seconds(pid) - before) / (time.perf_counter() - start)
        assert scraper.poll() is None, "a scrape has failed"
        scraper.kill()
    duckdb.run("CALL maniac_dashboard(stop := true);")
    return rate, share


def measure(options):
    DIRECTORY.mkdir()
    db = sqlite3.connect(f"file:{DIRECTORY}/shop.maniac?vfs=maniac", uri=True, isolation_level=None)
    db.executescript("PRAGMA synchronous = NORMAL; CREATE TABLE t(id INTEGER PRIMARY KEY, n INT, note TEXT)")
    duckdb = Shell(ROOT / ".venv/tools/duckdb", "-unsigned", "-batch", "-csv", "-noheader", "olap.db", cwd=DIRECTORY)
    duckdb.run(f"""LOAD '{EXTENSION}.duckdb_extension'; LOAD '{ROOT}/.venv/tools/ducklake.duckdb_extension';
        ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files'); CALL maniac_attach('shop.maniac'{options});""")
    rounds = [(commit_rate(db, duckdb), *scraped(db, duckdb)) for _ in range(ROUNDS)]
    duckdb.close()
    db.close()
    shutil.rmtree(DIRECTORY)
    ratios = [rate / alone for alone, rate, _ in rounds]
    alone, _, share = map(statistics.median, zip(*rounds))
    return f"{alone:,.0f} | {statistics.median(ratios):.2f}x | {min(ratios):.2f}x to {max(ratios):.2f}x | {share * 100:.2f}"


loader = sqlite3.connect(":memory:")
loader.enable_load_extension(True)
loader.load_extension(EXTENSION)
print("## Scraping once a second\n")
print(f"One writer commits nonstop, in {ROUNDS} rounds of {SECONDS} s without a server and then with one.\n")
print("| mirror | commits/s without a server | scraped, median | range | the server's CPU, % of a core |\n|---|--:|--:|--:|--:|")
for name, options in ("native", ""), ("lake", ", lake := 'lake'"):
    print(f"| {name} | {measure(options)} |")
