"""Measures a restart of tenants, their idle cost, and a busy one among them. Prints Markdown.

Usage: tenants.py EXTENSION DIRECTORY

Each measurement runs in a process of its own, under a limit of 1,024 open files. The control is a
process that has the same tables and one ordinary mirror.
"""

import json
import os
import pathlib
import resource
import statistics
import subprocess
import sys
import time

EXTENSION, DIRECTORY = pathlib.Path(sys.argv[1]).resolve(), pathlib.Path(sys.argv[2]).resolve()
ROOT = pathlib.Path(__file__).resolve().parent.parent
SCALE = int(os.environ.get("MANIAC_BENCH_SCALE", 1))
TENANTS = 1000 // SCALE
COMMITS = 100 if SCALE > 1 else 500
IDLE_SECONDS = 3 if SCALE > 1 else 20
# The tenants that commit while DuckDB is down.
CHANGED = range(0, TENANTS, 10)
# The time after which all stores have been closed.
SETTLE_SECONDS = 11
TABLES = """CREATE TABLE orders(id INTEGER PRIMARY KEY, amount INTEGER, note TEXT);
    CREATE TABLE customers(id INTEGER PRIMARY KEY, name TEXT);
    WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 100)
    INSERT INTO orders SELECT i, i, hex(randomblob(10)) FROM s;
    INSERT INTO customers SELECT id, note FROM orders"""
# The folder, the suffix of a tenant, and the arguments of maniac_attach_all.
KINDS = {
    "stores": ("stores", ".maniac", "'stores/*.maniac'"),
    "plain files": ("files", ".db", "'files/*.db'"),
    "branches": ("saas", None, "'saas.maniac', branches := 't*'"),
}


def connect(kind, number):
    folder, suffix, _ = KINDS[kind]
    uri = {
        ".maniac": f"{folder}/{number}.maniac?vfs=maniac",
        ".db": f"{folder}/{number}.db",
        None: f"{folder}.maniac?vfs=maniac" + ("" if number is None else f"&branch=t{number}"),
    }
    db = apsw.Connection(f"file:{uri[suffix]}", apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI)
    db.execute("PRAGMA synchronous = OFF;" + ("PRAGMA journal_mode = WAL" if suffix == ".db" else "")).fetchall()
    return db


def create(kind):
    if kind == "branches":
        db = connect(kind, None)
        db.execute(TABLES + "".join(f"; SELECT maniac_branch_create('t{number}')" for number in range(TENANTS))).fetchall()
        return db.close()
    os.mkdir(KINDS[kind][0])
    for number in range(TENANTS):
        db = connect(kind, number)
        db.execute(TABLES)
        db.close()


def change(kind):
    for number in CHANGED:
        db = connect(kind, number)
        db.execute("INSERT INTO orders(amount) VALUES (1)")
        db.close()


def anonymous_mb():
    return int(pathlib.Path("/proc/self/status").read_text().split("RssAnon:")[1].split()[0]) / 1024


def lag_ms(con, db, schema):
    """Returns the median time from a commit until a query sees it, with a commit every 30 ms."""
    lags = []
    for _ in range(COMMITS):
        time.sleep(0.03)
        db.execute("INSERT INTO orders(amount) VALUES (1)")
        key, start = db.last_insert_rowid(), time.perf_counter()
        while con.execute(f"SELECT max(id) FROM {schema}.orders").fetchone()[0] != key:
            time.sleep(0.0005)
        lags.append((time.perf_counter() - start) * 1000)
    return statistics.median(lags)


def measure(kind, step):
    """`step` is "load", "resume" or "control". The control uses the tables that the others leave."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
    folder, suffix, arguments = KINDS[kind]
    opened, cpu = time.perf_counter(), time.process_time()
    con = duckdb.connect(f"{folder}_olap.db", config={"allow_unsigned_extensions": "true"})
    con.execute(f"SET enable_progress_bar = false; LOAD '{EXTENSION}.duckdb_extension'")
    start = time.perf_counter()
    if step == "control":
        source = f"'{folder}/0{suffix}'" if suffix else f"'{folder}.maniac', branch := 't0'"
        con.execute(f"CALL maniac_attach({source}, schema := '{folder}__0', mode := 'streaming')")
    else:
        rows = con.execute(f"CALL maniac_attach_all({arguments}, combine := true, mode := 'streaming')").fetchall()
        assert len(rows) == TENANTS and not any(row[-2] for row in rows), [row for row in rows if row[-2]][:1]
    found = {"attach": time.perf_counter() - start}
    if step == "resume":
        con.execute(f"CALL maniac_wait('{folder}')").fetchall()
        found |= {"restart": time.perf_counter() - opened, "restart_cpu": time.process_time() - cpu}
        assert con.execute(f"SELECT count(*) FROM {folder}.orders").fetchone()[0] == 100 * TENANTS + len(CHANGED)
    start = time.perf_counter()
    assert con.execute(f"SELECT count(*) FROM {folder}.customers").fetchone()[0] == 100 * TENANTS
    found["query"] = (time.perf_counter() - start) * 1000
    if step != "load":
        time.sleep(SETTLE_SECONDS if step == "resume" else 1)
        cpu = time.process_time()
        time.sleep(IDLE_SECONDS)
        found["cpu"] = (time.process_time() - cpu) / IDLE_SECONDS * 100
        found |= {"mb": anonymous_mb(), "files": len(os.listdir("/proc/self/fd")), "threads": len(os.listdir("/proc/self/task"))}
        found["lag"] = lag_ms(con, connect(kind, 0), f"{folder}__0")
    con.execute(f"CALL maniac_detach('{folder}{'__0' if step == 'control' else ''}'); CHECKPOINT")
    return found


def in_process(*arguments):
    command = [sys.executable, ROOT / "bench/tenants.py", EXTENSION, DIRECTORY, *arguments]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def main():
    print(f"## Tenants\n\n{TENANTS:,} tenants with two tables of 100 rows. The control has the same tables and one mirror.\n")
    print("A tenth of them commit while DuckDB is down. The restart lasts from opening the database until all are current.\n")
    print("| tenants | first attach, s | next attach, s | restart, s | restart, processor s "
          "| idle, % of a core | control | MB a tenant above the control "
          "| open files | threads | a busy tenant's median lag, ms | control | ratio | query of all tenants, ms |")
    print("|---" * 14 + "|")
    for kind in KINDS:
        create(kind)
        load = in_process(kind, "load")
        change(kind)
        own, control = (in_process(kind, step) for step in ("resume", "control"))
        print(f"| {kind} | {load['attach']:.1f} | {own['attach']:.1f} | {own['restart']:.1f} | {own['restart_cpu']:.1f} "
              f"| {own['cpu']:.1f} | {control['cpu']:.1f} "
              f"| {(own['mb'] - control['mb']) / TENANTS:.2f} | {own['files']} | {own['threads']} | {own['lag']:.1f} "
              f"| {control['lag']:.1f} | {own['lag'] / control['lag']:.2f}x | {own['query']:.0f} |", flush=True)


if __name__ == "__main__":
    # The packages apsw and duckdb are installed for the virtual environment's interpreter.
    if sys.prefix == sys.base_prefix:
        os.execv(ROOT / ".venv/bin/python", [ROOT / ".venv/bin/python", *sys.argv])
    sys.path.insert(0, str(ROOT / ".venv/hosts/1.5.5"))
    import apsw
    import duckdb

    os.chdir(DIRECTORY)
    loader = apsw.Connection(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(str(EXTENSION))
    print(json.dumps(measure(*sys.argv[3:]))) if sys.argv[3:] else main()
