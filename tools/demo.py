"""`make demo`: flights of a year go from SQLite through three Raft nodes into a DuckLake.

Drives the stock `sqlite3` and `duckdb` command lines; everything it does could be typed. What it makes lies in .demo/
and is recreated each time.
"""

import concurrent.futures
import contextlib
import itertools
import pathlib
import shlex
import shutil
import socket
import statistics
import subprocess
import sys
import threading
import time
import zipfile

from cli import Failed, Shell

ROOT = pathlib.Path(__file__).resolve().parent.parent
TOOLS = ROOT / ".venv" / "tools"
MANIAC = ROOT / "dist/bin/maniac"
PLACE = ROOT / ".demo"
NAMES = "abc"

COLUMNS = """year INTEGER, month INTEGER, day INTEGER, dep_time INTEGER, sched_dep_time INTEGER, dep_delay INTEGER,
  arr_time INTEGER, sched_arr_time INTEGER, arr_delay INTEGER, carrier TEXT, flight INTEGER, tailnum TEXT, origin TEXT,
  dest TEXT, air_time INTEGER, distance INTEGER, hour INTEGER, minute INTEGER, time_hour DATETIME"""
# The data writes NA where nothing is known.
MISSING = {"dep_time", "dep_delay", "arr_time", "arr_delay", "tailnum", "air_time"}

QUESTIONS = [
    (
        "Which carriers are late?",
        """SELECT carrier, count(*) AS flights, round(avg(arr_delay), 1) AS late_min,
  round(100.0 * sum(arr_delay > 15) / count(arr_delay), 1) AS late_pct
FROM {flights} GROUP BY carrier ORDER BY late_min DESC LIMIT 5""",
    ),
    (
        "Which routes lose the most time?",
        """SELECT origin || '-' || dest AS route, count(*) AS flights, sum(arr_delay) AS minutes_lost
FROM {flights} WHERE arr_delay > 0 GROUP BY ALL ORDER BY minutes_lost DESC LIMIT 5""",
    ),
    (
        "How did the worst hour of the day change over the year?",
        """WITH hourly AS (
  SELECT month, hour, avg(dep_delay) AS delay FROM {flights} GROUP BY month, hour),
ranked AS (
  SELECT *, row_number() OVER (PARTITION BY month ORDER BY delay DESC) AS place FROM hourly)
SELECT month, hour AS worst_hour, round(delay, 1) AS delay_min,
  round(delay - lag(delay) OVER (ORDER BY month), 1) AS change
FROM ranked WHERE place = 1 ORDER BY month LIMIT 6""",
    ),
]


def say(text=""):
    print(text, flush=True)


def heading(text):
    say()
    say(f"== {text}")


def indented(text):
    for line in text.splitlines():
        say(f"   {line}")


@contextlib.contextmanager
def step(text):
    """Shows a step, counts its seconds while it runs (on a terminal), and ends the line with its time."""
    print(f"   {text} ...", end="", flush=True)
    start = time.perf_counter()
    done = threading.Event()

    def tick():
        while not done.wait(1):
            print(f"\r   {text} ... {time.perf_counter() - start:.0f} s", end="", flush=True)

    if sys.stdout.isatty():
        threading.Thread(target=tick, daemon=True).start()
    try:
        yield
    finally:
        done.set()
    seconds = time.perf_counter() - start
    print(f"\r   {text} ... done in {seconds:.1f} s" if sys.stdout.isatty() else f" done in {seconds:.1f} s", flush=True)


def sqlite(name):
    shell = Shell("sqlite3", "-batch", "-init", "/dev/null", cwd=PLACE)
    shell.run(f".load '{ROOT / 'dist' / 'maniac'}'")
    shell.run(f".open 'file:{name}.maniac?vfs=maniac'\n.timeout 60000")
    return shell


def duckdb():
    shell = Shell(TOOLS / "duckdb", "-batch", "-unsigned", "-init", "/dev/null", "olap.db", cwd=PLACE)
    shell.run(f"LOAD '{TOOLS / 'ducklake.duckdb_extension'}'; LOAD '{ROOT / 'dist' / 'maniac.duckdb_extension'}';")
    return shell


def number(shell, sql):
    """One number that a query gives, in either command line."""
    shell.run(".mode list\n.headers off")
    return int(shell.run(sql).split()[-1])


def seconds_until(shell, committed, question, answer):
    """How long after the commit returned the question has this answer."""
    while number(shell, question) != answer:
        if time.perf_counter() - committed > 60:
            raise Failed(f"DuckDB did not see the change within a minute: {question}")
    return time.perf_counter() - committed


def commit(writer, sql):
    """Runs it, and returns the time at which it finished."""
    writer.run(sql)
    return time.perf_counter()


def import_flights(writer):
    with step("unpacking flights.csv (nycflights13: departures from New York in 2013)"):
        with zipfile.ZipFile(TOOLS / "flights.csv.zip") as archive:
            archive.extract("flights.csv", PLACE)
    names = [part.split()[0] for part in COLUMNS.replace("\n", " ").split(",")]
    values = ", ".join(f"nullif({name}, 'NA')" if name in MISSING else name for name in names)
    with step("importing into the store, through the stock sqlite3"):
        writer.run(f"CREATE TABLE flights(id INTEGER PRIMARY KEY, {COLUMNS});")
        writer.run(".mode csv\n.import --schema temp flights.csv raw")
        writer.run(f"INSERT INTO flights SELECT rowid, {values} FROM temp.raw; DROP TABLE temp.raw;")
    rows = number(writer, "SELECT count(*) FROM flights;")
    size = sum(file.stat().st_size for file in (PLACE / "a.maniac").rglob("*") if file.is_file())
    say(f"   {rows:,} flights, store of {size / 1e6:.0f} MB at version {number(writer, 'SELECT maniac_head();')}")
    return rows


class Cluster:
    """Three services on free ports. The member a has the data."""

    def __init__(self, stack):
        self.stack, self.processes = stack, {}
        free = {name: socket.create_server(("127.0.0.1", 0)) for name in NAMES}
        self.addresses = {name: f"127.0.0.1:{free[name].getsockname()[1]}" for name in NAMES}
        members = ", ".join(f'{name} = "{address}"' for name, address in self.addresses.items())
        for name in NAMES:
            free[name].close()
            config = f'[[database]]\nstore = "{name}.maniac"\n[database.cluster]\nname = "{name}"\nseed = "a"\nmembers = {{ {members} }}\n'
            (PLACE / f"{name}.toml").write_text(config)
        indented(config)

    def start(self, names):
        for name in names:
            with open(PLACE / f"{name}.log", "a") as log:
                self.processes[name] = self.stack.enter_context(subprocess.Popen([MANIAC, "serve", f"{name}.toml"], cwd=PLACE, stderr=log))
            self.stack.callback(self.processes[name].terminate)
        deadline = time.monotonic() + 180
        for name in names:
            run = lambda *command: subprocess.run([MANIAC, *command, f"{name}.maniac"], cwd=PLACE, capture_output=True, text=True)
            while (status := run("cluster", "status")).returncode or (status := run("status")).returncode:
                if time.monotonic() > deadline:
                    raise Failed(f"node {name} is not healthy: {status.stderr}")
                time.sleep(0.3)

    def leader(self, shell):
        shell.run(".mode list\n.headers off")
        names = {address: name for name, address in self.addresses.items()}
        while not (address := shell.run("SELECT address FROM maniac_cluster WHERE role = 'leader';")):
            time.sleep(0.1)
        return names[address]


def attach(analyst, cluster, rows):
    url = f"maniac://{','.join(cluster.addresses.values())}/main?cache_dir=cache"
    analyst.run("ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'lake_files');")
    with step(f"CALL maniac_attach('maniac://...', lake := 'lake'): initial load of {rows:,} rows"):
        analyst.run(f"CALL maniac_attach('{url}', schema := 'flights', lake := 'lake'); CALL maniac_wait('flights');")
    copied = number(analyst, "SELECT count(*) FROM lake.flights.flights;")
    if copied != rows:
        raise Failed(f"the mirror has {copied} rows instead of {rows}")


def ask(writer, analyst):
    writer.run(".mode list")
    for question, sql in QUESTIONS:
        say(f"   {question}")
        analyst.run(".mode box\n.headers on")
        printed, fast = analyst.timed(sql.format(flights="lake.flights.flights") + ";")
        indented(printed)
        _, slow = writer.timed(sql.format(flights="flights").replace("GROUP BY ALL", "GROUP BY 1") + ";")
        say(f"   DuckDB {fast * 1000:.0f} ms; the same in SQLite {slow * 1000:.0f} ms: {slow / fast:.0f}x")
        if question != QUESTIONS[-1][0]:
            say()


def change(writer, analyst):
    flights = "lake.flights.flights"
    late = "carrier = 'UA' AND month = 1 AND dep_delay BETWEEN 1 AND 5"
    changes = [
        (f"UPDATE flights SET dep_delay = 0 WHERE {late};", late, "updated"),
        ("DELETE FROM flights WHERE dep_time IS NULL;", "dep_time IS NULL", "deleted"),
    ]
    for sql, gone, what in changes:
        say(f"   sqlite> {sql}")
        committed = commit(writer, sql)
        delay = seconds_until(analyst, committed, f"SELECT count(*) FROM {flights} WHERE {gone};", 0)
        count = number(writer, "SELECT changes();")
        say(f"   {count:,} rows {what}; DuckDB, open all the while, showed it {delay * 1000:.0f} ms after the commit")


def fail_over(cluster, writer, analyst):
    leader = cluster.leader(writer)
    survivor, first = sqlite(NAMES.replace(leader, "")[0]), 1_000_000
    acknowledged, ages, done = [], [], threading.Event()

    def book():
        while not done.wait(0.02):
            # The outcome of a failed commit may be unknown, so the statement is idempotent.
            with contextlib.suppress(Failed):
                acknowledged.append(commit(survivor, f"INSERT OR IGNORE INTO flights(id, carrier) VALUES ({first + len(acknowledged)}, 'UA');"))

    def observe(bookings):
        goal, deadline = len(acknowledged) + bookings, time.monotonic() + 120
        while len(acknowledged) < goal:
            if time.monotonic() > deadline:
                raise Failed("the cluster accepts no commits: see .demo/*.log")
            asked = time.perf_counter()
            missing = acknowledged[number(analyst, booked):]
            ages.append(max(0, asked - missing[0]) if missing else 0)
            time.sleep(0.2)

    booked = f"SELECT count(*) FROM lake.flights.flights WHERE id >= {first};"
    with concurrent.futures.ThreadPoolExecutor() as pool:
        booking = pool.submit(book)
        try:
            observe(100)
            say(f"   a follower has added {len(acknowledged)} flights, one at a time; kill -9 of the leader, node {leader}")
            cluster.processes[leader].kill()
            observe(150)
        finally:
            done.set()
        booking.result()
    pause = max(after - before for before, after in itertools.pairwise(acknowledged))
    say(f"   node {cluster.leader(survivor)} leads now; the writer paused for {pause:.1f} s")
    say(f"   the lake's lag: median {statistics.median(ages):.1f} s, max {max(ages):.1f} s (tiered := true gives milliseconds)")
    seconds_until(analyst, time.perf_counter(), booked.replace(";", f" AND id < {first + len(acknowledged)};"), len(acknowledged))
    say(f"   the lake has all {len(acknowledged)} acknowledged flights")
    survivor.close()
    with step(f"node {leader} starts again, and catches up"):
        cluster.start(leader)


def compare(writer):
    reader = Shell(TOOLS / "duckdb", "-batch", "-init", "/dev/null", cwd=PLACE)
    reader.run(f"LOAD '{TOOLS / 'ducklake.duckdb_extension'}'; ATTACH 'ducklake:lake.ducklake' AS lake (READ_ONLY);")
    with step("comparing every value with an export of SQLite's table"):
        writer.run(".mode csv\n.headers off\n.once expected.csv\nSELECT * FROM main.flights;")
        reader.run("CREATE VIEW actual AS FROM lake.flights.flights; CREATE TABLE expected AS FROM actual LIMIT 0; COPY expected FROM 'expected.csv' (HEADER false);")
        differing = number(reader, "SELECT count(*) FROM ((FROM actual EXCEPT ALL FROM expected) UNION ALL (FROM expected EXCEPT ALL FROM actual));")
    if differing:
        raise Failed(f"{differing} rows differ between SQLite and the lake")
    say(f"   all {number(reader, 'SELECT count(*) FROM actual;'):,} rows are equal")
    reader.close()


def branch(writer, analyst):
    with step("SELECT maniac_branch_create('what_if')"):
        writer.run("SELECT maniac_branch_create('what_if');")
    writer.run("ATTACH 'file:a.maniac?vfs=maniac&branch=what_if' AS what_if;")
    say("   sqlite> DELETE FROM what_if.flights WHERE dep_delay > 60;")
    writer.run("DELETE FROM what_if.flights WHERE dep_delay > 60;")
    writer.run(".mode box\n.headers on")
    indented(
        writer.run(
            "SELECT 'main' AS branch, count(*) AS flights, round(avg(dep_delay), 2) AS delay FROM main.flights\n"
            "UNION ALL SELECT 'what_if', count(*), round(avg(dep_delay), 2) FROM what_if.flights;"
        )
    )
    on_main = number(writer, "SELECT count(*) FROM main.flights;")
    analyst.run("CALL maniac_wait('flights');")
    in_lake = number(analyst, "SELECT count(*) FROM lake.flights.flights;")
    if in_lake != on_main:
        raise Failed(f"the mirror of main has {in_lake} rows, main has {on_main}")
    say(f"   the mirror of main still has its {in_lake:,} flights")


def maniac(*arguments):
    say(f"   $ maniac {shlex.join(arguments)}")
    printed = subprocess.run([MANIAC, *arguments], cwd=PLACE, check=True, stdout=subprocess.PIPE, text=True).stdout
    indented(printed)
    return printed


def follow_plain_file(writer, analyst):
    writer.run("SELECT maniac_export('app.db');")
    application = Shell("sqlite3", "-batch", "-init", "/dev/null", "app.db", cwd=PLACE)
    application.run("PRAGMA journal_mode = WAL;")
    rows = number(application, "SELECT count(*) FROM flights;")
    with step(f"CALL maniac_attach('app.db'): a store and a mirror of {rows:,} rows"):
        analyst.run("CALL maniac_attach('app.db');")
    maniac("query", "app.db", "SELECT count(*) AS flights, median(distance) AS miles FROM flights")
    heading("A mistake, found and undone while the application runs")
    mistake = "DELETE FROM flights WHERE carrier = 'HA';"
    say(f"   sqlite3 without any extension> {mistake}")
    committed = commit(application, mistake)
    delay = seconds_until(analyst, committed, "SELECT count(*) FROM app.flights WHERE carrier = 'HA';", 0)
    say(f"   DuckDB showed it {delay * 1000:.0f} ms after the commit")
    later = "INSERT INTO flights(carrier, flight) VALUES ('UA', 9999);"
    say(f"   sqlite3 without any extension> {later}")
    application.run(later)
    version = maniac("log", "app.db", "--op", "delete", "--since", "10 minutes ago").split()[0]
    maniac("show", "app.db", version, "--table", "flights", "--key", "163")
    maniac("revert", "app.db", version, "--apply")
    if number(application, "SELECT count(*) FROM flights;") != rows + 1:
        raise Failed(f"the file does not have its {rows} flights and the later one")
    seconds_until(analyst, time.perf_counter(), "SELECT count(*) FROM app.flights;", rows + 1)
    say(f"   the application and DuckDB have all {rows:,} flights again, and the later one")
    application.close()


def demo(stack):
    start = time.perf_counter()
    shutil.rmtree(PLACE, ignore_errors=True)
    PLACE.mkdir()
    heading("SQLite: a store")
    writer = sqlite("a")
    rows = import_flights(writer)
    heading("Raft: three nodes")
    cluster = Cluster(stack)
    with step("maniac serve a.toml, b.toml and c.toml: founding the cluster, and copying the store"):
        cluster.start(NAMES)
    heading("DuckDB: the same data in a DuckLake, kept fresh")
    analyst = duckdb()
    attach(analyst, cluster, rows)
    heading("Three questions")
    ask(writer, analyst)
    heading("Changes, while DuckDB is open")
    change(writer, analyst)
    heading("The leader dies under load")
    fail_over(cluster, writer, analyst)
    heading("A branch")
    branch(writer, analyst)
    heading("A plain SQLite file, followed without changing its application")
    follow_plain_file(writer, analyst)
    analyst.close()
    heading("The lake, read by a DuckDB without Maniac")
    compare(writer)
    writer.close()
    say()
    say(f"Done in {time.perf_counter() - start:.0f} s. Everything lies in {PLACE.relative_to(ROOT)}/: read it with")
    say(f"  sqlite3 -cmd '.load dist/maniac' -cmd \".open 'file:{PLACE.name}/a.maniac?vfs=maniac'\"")


if __name__ == "__main__":
    try:
        with contextlib.ExitStack() as services:
            demo(services)
    except Failed as error:
        sys.exit(f"\ndemo: {error}")
