"""Tests of maniac_attach_all. Arguments: the SQLite extension, and the name of a case."""

import contextlib
import http.client
import json
import os
import pathlib
import random
import resource
import shutil
import subprocess
import sys
import threading
import urllib.parse

from cases import case, run_case
from descriptors import open_paths
from harness import DIST, connect
from hosts import HOST, OLD_HOST, TOOLS
from polling import eventually
from repairs import assert_repaired

SEED = int(os.environ.get("MANIAC_SEED", 1))
LAKE = f"LOAD '{TOOLS}/ducklake.duckdb_extension'; ATTACH 'ducklake:lake.ducklake' AS lake"
ORDERS = (
    "CREATE TABLE orders(id INTEGER PRIMARY KEY, amount INTEGER); INSERT INTO orders VALUES (1, 10)"
)


class Failure(Exception):
    """DuckDB has printed something other than rows."""


class DuckDB:
    """A DuckDB process with the extension, under a limit of open files."""

    def __init__(self, setup="SELECT 1", open_files=1024):
        self.process = subprocess.Popen(
            [
                TOOLS / "duckdb",
                "-batch",
                "-unsigned",
                "-init",
                "/dev/null",
                "-jsonlines",
                "olap.db",
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={"MANIAC_LOG": "off", **os.environ},
            text=True,
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files)),
        )
        self(f"LOAD '{DIST}/maniac.duckdb_extension'; {setup}")

    def __call__(self, sql):
        """Runs `sql`, and returns its rows or raises Failure."""
        print(f"{sql};\n.print @@", file=self.process.stdin, flush=True)
        lines = []
        while (line := self.process.stdout.readline()) != "@@\n":
            assert line, f"DuckDB has ended at {sql}: {lines}"
            if line.strip():
                lines.append(line)
        if not all(line.startswith("{") for line in lines):
            raise Failure(sql + "\n" + "".join(lines))
        return [tuple(json.loads(line).values()) for line in lines]

    def fails(self, sql, *texts):
        """Requires that `sql` fails with all of `texts` in its message."""
        try:
            self(sql)
        except Failure as error:
            assert all(text in str(error).removeprefix(sql) for text in texts), error
        else:
            raise AssertionError(f"no error from {sql}")

    def reaches(self, sql, expected):
        """Waits until a query has this result, without asking any mirror to catch up."""
        last = []

        def matches():
            try:
                last[:] = [self(sql)]
            except Failure as error:
                last[:] = [error]
            return last == [expected]

        try:
            eventually(matches)
        except AssertionError:
            raise AssertionError(
                (sql, last, expected, self("FROM maniac_tenants() WHERE error NOT NULL"))
            ) from None

    def threads(self):
        """Returns the names of the process's threads."""
        return subprocess.getoutput(
            f"cat /proc/{self.process.pid}/task/*/comm 2>/dev/null"
        ).splitlines()

    def kill(self):
        self.process.kill()
        self.process.wait()

    def close(self):
        self.process.stdin.close()
        assert self.process.stdout.read() == ""
        assert self.process.wait() in (0, 1)


def open_tenant(path):
    """Connects to a plain file, to a store, or to a branch that is written as STORE@BRANCH."""
    pathlib.Path(path).parent.mkdir(exist_ok=True)
    if path.endswith(".db"):
        return connect(path)
    path, _, branch = path.partition("@")
    return connect(f"{path}?vfs=maniac" + (f"&branch={branch}" if branch else ""))


def write(path, script):
    """Runs `script` in a connection of its own."""
    with contextlib.closing(open_tenant(path)) as db:
        db.executescript(f"PRAGMA synchronous = OFF; {script}")


def health(url):
    """Returns the status code of the dashboard's health check."""
    with contextlib.closing(
        http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc)
    ) as connection:
        connection.request("GET", "/healthz")
        return connection.getresponse().status


@case
def stores():
    """A set of tenants follows stores that appear, break and vanish, and takes a mirror's calls."""
    for name in "acme", "it's a.b":
        write(f"tenants/{name}.maniac", ORDERS)
    pathlib.Path("tenants/junk.maniac").mkdir()
    db = DuckDB()
    attach = "CALL maniac_attach_all('tenants/*.maniac', combine := true)"

    # A broken tenant is reported, and does not stop the others.
    states = [("acme", "Streaming"), ("it's a.b", "Streaming"), ("junk", "Error")]
    for _ in range(2):
        assert [(row[1], row[4].replace("CatchingUp", "Streaming")) for row in db(attach)] == states
    [(url, *_)] = db("CALL maniac_dashboard(port := 0)")
    assert health(url) == 503
    write("tenants/acme.maniac", "UPDATE orders SET amount = 11")
    db.fails("CALL maniac_wait('tenants')", "1 of the tenants", "junk")
    assert db("FROM tenants__acme.orders") == [(1, 11)]

    # It joins the combined views once it is a store, although its columns differ.
    write(
        "tenants/junk.maniac",
        "CREATE TABLE orders(id INTEGER PRIMARY KEY, amount REAL, tenant TEXT);"
        "INSERT INTO orders VALUES (1, 0.5, 'own'); CREATE TABLE notes(note TEXT)",
    )
    rows = [("acme", 1, 11, None), ("it's a.b", 1, 10, None), ("junk", 1, 0.5, "own")]
    db.reaches("FROM tenants.orders ORDER BY ALL", rows)
    eventually(lambda: health(url) == 200)
    write("tenants/acme.maniac", "INSERT INTO orders VALUES (2, 9007199254740993)")
    db("CALL maniac_wait('tenants')")
    db.fails("SELECT sum(amount) FROM tenants.orders", "DOUBLE cannot hold")

    # A tenant that vanishes leaves the combined views, and keeps its tables.
    shutil.rmtree("tenants/junk.maniac")
    db.reaches("SELECT view_name FROM duckdb_views() WHERE schema_name = 'tenants'", [("orders",)])
    db.reaches("SELECT max(amount) FROM tenants.orders", [(9007199254740993,)])
    assert db("SELECT count(*) FROM tenants__junk.orders") == [(1,)]

    # The calls work on the whole set, and on one tenant.
    db("CALL maniac_pause('tenants')")
    write("tenants/acme.maniac", "DELETE FROM orders WHERE id = 2")
    db.fails("CALL maniac_wait('tenants__acme')", "paused")
    db("CALL maniac_resume('tenants')")
    db.reaches("SELECT count(*) FROM tenants.orders", [(2,)])
    db(
        "CALL maniac_view('tenants__acme', 'total', 'SELECT sum(amount)::BIGINT AS total FROM orders')"
    )
    write("tenants/acme.maniac", "INSERT INTO orders VALUES (3, 4)")
    db.reaches("FROM tenants__acme.total", [(15,)])
    db("CALL maniac_detach('tenants__acme')")
    assert db("SELECT state FROM maniac_tenants() WHERE tenant = 'acme'") == [("Detached",)]
    db(attach)
    assert len(db("CALL maniac_detach('tenants')")) == 2
    assert db("FROM maniac_tenants()") == []
    assert db("SELECT DISTINCT state FROM maniac_status()") == [("Detached",)]
    assert db("SELECT count(*) FROM tenants.orders") == [(3,)]

    # Views that nothing maintains would miss new tenants.
    db.fails("CALL maniac_attach('tenants')", "CALL maniac_attach_all('tenants')")
    db("CALL maniac_attach_all('tenants', combine := false)")
    db.fails("FROM tenants.orders", "does not exist")
    db.close()


@case
def restart():
    """The tenants share one listing of the views, in which each finds its own."""
    for name in "abc":
        write(f"tenants/{name}.maniac", f"{ORDERS}; CREATE VIEW of_{name} AS SELECT id FROM orders")
    attach = (
        "CALL maniac_attach_all('tenants/*.maniac', combine := true); CALL maniac_wait('tenants')"
    )
    views = "SELECT view_name FROM duckdb_views() WHERE view_name LIKE 'of%' ORDER BY 1"
    DuckDB(attach).kill()
    write("tenants/b.maniac", "DROP VIEW of_b; UPDATE orders SET amount = 11")

    db = DuckDB("ALTER TABLE tenants__c.orders ALTER amount TYPE DOUBLE USING 0")
    # The shell prints a warning about its own log.
    with contextlib.suppress(Failure):
        db("CALL enable_logging('QueryLog', storage := 'memory')")
    db(attach)
    assert_repaired("olap.tenants__c.orders")
    # The tenants share one listing of the views, which DuckDB 2.0 logs twice.
    assert db(
        "SELECT count(*) FROM duckdb_logs WHERE message LIKE 'SELECT schema_name, view_name%'"
    ) == [(1 if HOST == OLD_HOST else 2,)]
    assert db("SELECT tenant, amount FROM tenants.orders ORDER BY 1") == [
        ("a", 10),
        ("b", 11),
        ("c", 10),
    ]
    db.reaches(views, [("of_a",), ("of_c",)])

    # A later attach does not use that listing.
    write("tenants/a.maniac", "CREATE VIEW of_later AS SELECT id FROM orders")
    db.reaches(views, [("of_a",), ("of_c",), ("of_later",)])
    db("CALL maniac_detach('tenants__a')")
    write("tenants/a.maniac", "DROP VIEW of_later")
    db(attach)
    db.reaches(views, [("of_a",), ("of_c",)])
    db.close()


@case
def errors():
    """Wrong arguments, clashing names and a missing directory give errors that say what to do."""
    write("tenants/a.maniac", ORDERS)
    db = DuckDB()
    for arguments, text in [
        ("'tenants/a.maniac'", "has no wildcard"),
        ("'nowhere/*'", "cannot list the tenants"),
        ("'tenants/*', threads := 0", "out of range"),
        ("'tenants/*', mode := 'fast'", "unknown value `fast`"),
        ("'tenants/*', thin_after := '1 day'", "give lake"),
        ("'tenants/*', tenant_config := 'a.toml'", "{tenant}"),
        ("'tenants/a.maniac', branches := '*', branch := 'main'", "leave branch"),
    ]:
        db.fails(f"CALL maniac_attach_all({arguments})", text)

    # An attached set keeps its options and its name, and has no versions.
    db("CALL maniac_attach_all('tenants/*.maniac', combine := true)")
    db("CALL maniac_attach_all('tenants/*.maniac')")
    db.fails("CALL maniac_attach_all('tenants/*.maniac', combine := false)", "combine is true")
    db.fails(
        "CALL maniac_attach('tenants/a.maniac', schema := 'tenants')", "a set of tenants named"
    )
    db.fails("CALL maniac_wait('tenants', version := 1)", "its own versions")

    # Two tenants whose names differ only in case cannot both be mirrored.
    write("tenants/A.maniac", ORDERS)
    db.fails("CALL maniac_wait('tenants')", "would share a schema")
    db.fails("FROM tenants.orders", "of the tenant A", "add WHERE tenant <> 'A'")
    others = "SELECT tenant FROM tenants.orders WHERE tenant <> 'A'"
    assert db(others) == [("a",)]

    # The tenants stay while their directory is missing.
    os.rename("tenants", "moved")
    db.reaches(
        "SELECT error_kind NOT NULL FROM maniac_tenants() WHERE tenant IS NULL", db("SELECT true")
    )
    assert db(others) == [("a",)]

    db("SET enable_external_access = false")
    db.fails("CALL maniac_attach_all('moved/*')", "enable_external_access")
    db.close()


@case
def mappings():
    """A tenant's own configuration replaces the common one, and a wrong one stops only it."""
    for name in "abc":
        write(f"tenants/{name}.maniac", ORDERS)
    write("tenants/d.maniac", "CREATE TABLE other(x)")
    pathlib.Path("all.toml").write_text('[tables.orders]\nexclude_columns = ["amount"]\n')
    pathlib.Path("b.toml").write_text('[tables.orders]\nrename = { amount = "total" }\n')
    pathlib.Path("c.toml").write_text("[tables.orders\n")

    db = DuckDB(
        "CALL maniac_attach_all('tenants/*.maniac', combine := true, config := 'all.toml', "
        "tenant_config := '{tenant}.toml')"
    )

    assert db("SELECT tenant FROM maniac_tenants() WHERE state = 'Error'") == [("c",), ("d",)]
    working = "FROM tenants.orders WHERE tenant NOT IN ('c', 'd') ORDER BY ALL"
    assert db(working) == [("a", 1, None), ("b", 1, 10)]

    os.remove("c.toml")
    db(
        "CALL maniac_map('tenants__a', 'orders', columns := ['amount'], computed := {total: 'amount * 2'})"
    )
    db.reaches(
        "SELECT tenant, total FROM tenants.orders WHERE tenant <> 'd' ORDER BY ALL",
        [("a", 20), ("b", 10), ("c", None)],
    )
    db.close()


@case
def combined_rows():
    """The combined views have no rows of another source, and a wait reports stale ones."""
    for name in "abc":
        write(f"tenants/{name}.maniac", ORDERS)
    write("./other.maniac", ORDERS)
    os.mkfifo("tenants/pipe.maniac")
    db = DuckDB(
        "CALL maniac_attach('other.maniac', schema := 'tenants__b'); CALL maniac_detach('tenants__b');"
        "CALL maniac_attach_all('tenants/*.maniac', combine := true)"
    )

    # The schema of tenant b belongs to another store.
    assert db("SELECT tenant FROM maniac_tenants() WHERE state = 'Error'") == [("b",)]
    db.fails("SELECT count(*) FROM tenants.orders", "of the tenant b", "add WHERE tenant <> 'b'")
    others = "SELECT tenant FROM tenants.orders WHERE tenant <> 'b' ORDER BY ALL"
    assert db(others) == [("a",), ("c",)]

    # The schema of tenant c is gone.
    shutil.rmtree("tenants/b.maniac")
    db("CALL maniac_detach('tenants__c'); DROP SCHEMA tenants__c CASCADE")
    db.fails("FROM tenants.orders WHERE tenant <> 'b'", "of the tenant c")
    db.reaches("SELECT tenant FROM tenants.orders WHERE tenant <> 'c'", [("a",)])

    # The mapping of tenant a no longer fits.
    db(
        "CALL maniac_map('tenants__a', 'orders', computed := {total: 'amount * 2'}); CALL maniac_wait('tenants')"
    )
    write("tenants/a.maniac", "ALTER TABLE orders DROP COLUMN amount")
    db.fails("CALL maniac_wait('tenants')", "1 of the tenants", "amount")
    assert db("SELECT tenant FROM maniac_tenants() WHERE state = 'Error'") == [("a",)]
    db.close()


@case
def neighbours():
    """With one thread, a tenant advances beside a nonstop writer, a locked file and a failing mirror."""
    for name in "busy.maniac", "quiet.maniac", "failing.maniac", "locked.db":
        write(f"tenants/{name}", ORDERS)
    db = DuckDB(
        "CALL maniac_attach_all('tenants/*', threads := 1, mode := 'streaming', on_mismatch := 'error')"
    )
    write("tenants/failing.maniac", "INSERT INTO orders VALUES (2, 'text')")
    locked = open_tenant("tenants/locked.db")
    is_done = threading.Event()
    locked.executescript("BEGIN EXCLUSIVE; UPDATE orders SET amount = 11")

    def write_nonstop():
        busy = open_tenant("tenants/busy.maniac")
        while not is_done.is_set():
            busy.execute("UPDATE orders SET amount = amount + 1")

    writer = threading.Thread(target=write_nonstop, daemon=True)
    writer.start()

    for amount in range(5):
        write("tenants/quiet.maniac", f"UPDATE orders SET amount = {amount}")
        db.reaches('SELECT amount FROM "tenants__quiet.maniac".orders', [(amount,)])
    db.reaches("SELECT state FROM maniac_tenants() WHERE tenant = 'failing.maniac'", [("Error",)])
    locked.execute("COMMIT")
    db.reaches('SELECT amount FROM "tenants__locked.db".orders', [(11,)])

    # The store that a deleted file leaves is no tenant.
    os.remove("tenants/locked.db")
    db.reaches("SELECT count(*) FROM maniac_tenants()", [(3,)])
    db.close()
    is_done.set()
    writer.join()


def many(suffix, count):
    """More tenants than connections, open stores and descriptors. Commits wake the closed ones."""
    paths = [f"tenants/{number:03}{suffix}" for number in range(count)]
    for number, path in enumerate(paths):
        uses_wal = suffix == ".db" and number % 4 != 0
        write(path, ("PRAGMA journal_mode = WAL;" if uses_wal else "") + ORDERS)
    # While the application has a connection, the -wal and -shm files exist.
    applications = [open_tenant(path) for path in paths if suffix == ".db"]
    for application in applications:
        application.execute("SELECT count(*) FROM orders").fetchall()

    db = DuckDB("ATTACH ':memory:' AS memory", open_files=600)
    db(f"CALL maniac_attach_all('tenants/*{suffix}', database := 'memory', combine := true)")
    assert db("SELECT count(*) FROM maniac_tenants() WHERE error IS NULL") == [(count,)]
    threads = [name for name in db.threads() if name != "duckdb"]
    assert len(threads) < (56 if suffix == ".db" else 16), sorted(threads)

    def is_first_store_open():
        return any(
            "tenants/000" in path and ".maniac" in path for path in open_paths(db.process.pid)
        )

    eventually(lambda: not is_first_store_open())

    for path in paths:
        write(path, "UPDATE orders SET amount = 20")
    db.reaches("SELECT sum(amount)::BIGINT FROM memory.tenants.orders", [(20 * count,)])
    assert db("SELECT count(*) FROM maniac_status() WHERE errors > 0") == [(0,)]
    held = [
        path
        for path in open_paths(db.process.pid)
        if path.endswith((".db", "-wal", "-shm")) and "/tenants/" in path
    ]
    assert len(held) < 190, "the descriptors of closed files are kept"
    return db, paths


@case
def idle_stores_are_closed_and_reopened():
    """Idle stores are closed, and a mirror notices if one was replaced meanwhile."""
    db, paths = many(".maniac", 48)

    # A closed store is restored from a backup, and gets another history of the same length.
    shutil.copytree(paths[0], "backup.maniac")
    write(paths[0], "UPDATE orders SET amount = 21")
    db("CALL maniac_wait('tenants')")
    for path in paths[1:40]:
        db(f"FROM maniac_query_at('tenants__{path[8:11]}', 'SELECT 1 FROM orders', at := 1)")
    eventually(lambda: not any(paths[0] in path for path in open_paths(db.process.pid)))
    db("CALL maniac_pause('tenants__000')")
    write("backup.maniac", "UPDATE orders SET amount = 22")
    for name in os.listdir(paths[0]):
        os.rename(f"{paths[0]}/{name}", f"old-{name}")
    shutil.copytree("backup.maniac", paths[0], dirs_exist_ok=True)

    db("CALL maniac_resume('tenants__000')")
    db.fails("CALL maniac_wait('tenants__000')", "maniac_resync")
    db("CALL maniac_resync('tenants__000')")
    assert db("FROM memory.tenants__000.orders") == [(1, 22)]
    db.close()


@case
def idle_files_are_closed_and_reopened():
    """Idle plain files are closed, and are reopened when they change."""
    db, _ = many(".db", 80)
    db.close()


@case
def branches():
    """The branches of a store or a bucket are tenants, which come and go with their branches."""
    write(
        "./saas.maniac",
        ORDERS + "; SELECT maniac_branch_create('tenant_a'), maniac_branch_create('other')",
    )
    db = DuckDB(
        f"{LAKE}; CALL maniac_attach_all('saas.maniac', branches := 'tenant_*', lake := 'lake', "
        "combine := true, threads := 1)"
    )

    write("./saas.maniac", "SELECT maniac_branch_create('tenant_b')")
    write("./saas.maniac@tenant_b", "UPDATE orders SET amount = 20")
    db.reaches("FROM saas.orders ORDER BY ALL", [("a", 1, 10), ("b", 1, 20)])
    write("./saas.maniac@tenant_a", "INSERT INTO orders VALUES (2, 30)")
    db.reaches("SELECT count(*) FROM lake.saas__a.orders", [(2,)])
    write("./saas.maniac", "SELECT maniac_branch_drop('tenant_b')")
    db.reaches("SELECT DISTINCT tenant FROM saas.orders", [("a",)])
    with contextlib.closing(open_tenant("./saas.maniac@other")) as other:
        other.execute("DELETE FROM orders")
        [(version,)] = other.execute("SELECT max(version) FROM maniac_log")
    db(f"CALL maniac_wait('saas__a', version := {version})")

    url = pathlib.Path("bucket").absolute().as_uri()

    def upload():
        write("./saas.maniac", f"SELECT maniac_remote('{url}'); SELECT maniac_wait_remote()")

    # One poll of a bucket makes all of its branches current.
    write("./saas.maniac", "SELECT maniac_branch_create('tenant_c')")
    upload()
    db(
        f"CALL maniac_attach_all('{url}', branches := 'tenant_*', schema := 'cloud', combine := true)"
    )
    for amount in 40, 50:
        for name in "ac":
            write(f"./saas.maniac@tenant_{name}", f"UPDATE orders SET amount = {amount}")
        upload()
        db("CALL maniac_wait('cloud')")
        assert db("SELECT DISTINCT tenant, amount FROM cloud.orders ORDER BY ALL") == [
            ("a", amount),
            ("c", amount),
        ]

    os.rename("bucket", "moved")
    db.fails("CALL maniac_wait('cloud')", "has no store", url)
    db.close()


class RandomTenant:
    """A tenant that changes its rows and tables, and that can be made unreadable."""

    def __init__(self, rng, name, path):
        self.rng = rng
        self.name = name
        self.path = path
        self.names = 0
        self.is_broken = False
        self.hidden = f"hidden-{name}"

        if path.endswith(".db"):
            write(path, rng.choice(["PRAGMA journal_mode = WAL", "SELECT 1"]))
        else:
            write(path, "SELECT 1")
        self.change()

    def contents(self):
        """Returns the columns and the rows of each table."""
        with contextlib.closing(open_tenant(self.path)) as db:
            tables = [
                name
                for (name,) in db.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")
            ]
            cursors = {table: db.execute(f"SELECT * FROM {table} ORDER BY id") for table in tables}
            return {
                table: ([column[0] for column in rows.description], rows.fetchall())
                for table, rows in cursors.items()
            }

    def change(self):
        """Creates a table, or changes some rows and sometimes the schema."""
        rng = self.rng
        tables = self.contents()
        free = [name for name in ("t0", "t1", "t2") if name not in tables]
        if free and (not tables or rng.random() < 0.1):
            write(
                self.path,
                f"CREATE TABLE {rng.choice(free)}(id INTEGER PRIMARY KEY, v {rng.choice(['INTEGER', 'TEXT'])})",
            )
            return

        table = rng.choice(sorted(tables))
        columns = tables[table][0]
        self.names += 1
        schema_changes = [
            f"ALTER TABLE {table} ADD COLUMN c{self.names} INTEGER DEFAULT {rng.randrange(9)}",
            f"DROP TABLE {table}",
        ]
        schema_changes += [f"ALTER TABLE {table} RENAME TO {name}" for name in free[:1]]
        schema_changes += [f"ALTER TABLE {table} DROP COLUMN {name}" for name in columns[2:3]]
        schema_changes += [
            f"ALTER TABLE {table} RENAME {name} TO c{self.names}" for name in columns[2:3]
        ]

        def row_change():
            return rng.choice(
                [
                    f"REPLACE INTO {table}(id, v) VALUES ({rng.randrange(20)}, {rng.randrange(999)})",
                    f"REPLACE INTO {table}(id, v) VALUES ({rng.randrange(20)}, NULL), ({rng.randrange(20)}, 1)",
                    f"UPDATE {table} SET {rng.choice(columns[1:])} = {rng.randrange(999)} WHERE id % 3 = {rng.randrange(3)}",
                    f"DELETE FROM {table} WHERE id % 7 = {rng.randrange(7)}",
                ]
            )

        statements = [row_change() for _ in range(rng.randint(1, 5))]
        if rng.random() < 0.3:
            statements.append(rng.choice(schema_changes))
        write(self.path, ";".join(statements))

    def toggle(self):
        """Moves the tenant away, and sometimes leaves garbage in its place. Or puts it back."""
        if self.is_broken:
            pathlib.Path(self.path).unlink(missing_ok=True)
            os.rename(self.hidden, self.path)
        else:
            os.rename(self.path, self.hidden)
            if self.rng.random() < 0.7 and not self.path.endswith(".db"):
                pathlib.Path(self.path).write_text("not a database")
        self.is_broken = not self.is_broken


def check_equal(db, tenants, is_settled):
    """Compares each readable tenant with SQLite, and the combined views if all are readable."""
    combined = {}
    for tenant in tenants:
        if tenant.is_broken:
            continue
        contents = tenant.contents()
        name = f"tenants__{tenant.name}"
        schema = f'"{name}"'
        tables = f"SELECT table_name FROM duckdb_tables() WHERE schema_name = '{name}' AND table_name[1] = 't' ORDER BY 1"
        expected = {tables: [(table,) for table in sorted(contents)]}
        for table, (columns, rows) in contents.items():
            expected[f"SELECT column_name FROM (DESCRIBE {schema}.{table})"] = [
                (column,) for column in columns
            ]
            expected[f"FROM {schema}.{table} ORDER BY id"] = rows
            combined.setdefault(table, []).extend((tenant.name, *row[:2]) for row in rows)
        for sql, rows in expected.items():
            if not is_settled:
                db.reaches(sql, rows)
            assert db(sql) == rows, (sql, db(sql), rows)

    if is_settled:
        views = db("SELECT view_name FROM duckdb_views() WHERE schema_name = 'tenants' ORDER BY 1")
        assert views == [(table,) for table in sorted(combined)], views
        for table, rows in combined.items():
            assert db(f"SELECT tenant, id FROM tenants.{table} ORDER BY 1, 2") == [
                row[:2] for row in rows
            ], table

            # Beside numbers, the texts of other tenants cannot be read.
            if {int, str} <= {type(v) for _, _, v in rows}:
                db.fails(f"SELECT max(v) FROM tenants.{table}", "is VARCHAR")
            column_type = db(f"SELECT column_type FROM (DESCRIBE SELECT v FROM tenants.{table})")
            has_texts = column_type == [("VARCHAR",)]
            refused = {""} | {
                tenant for tenant, _, v in rows if isinstance(v, str) and not has_texts
            }
            readable = " AND ".join(f"tenant <> '{tenant}'" for tenant in refused)
            rows = [row for row in rows if row[0] not in refused]
            assert (
                db(f"SELECT tenant, id, v FROM tenants.{table} WHERE {readable} ORDER BY 1, 2")
                == rows
            ), table


@case
def random_tenants_equal_sqlite():
    """Each readable tenant equals SQLite, through random changes, outages and kills."""
    rng = random.Random(SEED)
    tenants = []
    print(f"MANIAC_SEED={SEED}", file=sys.stderr)
    os.mkdir("tenants")
    attach = f"CALL maniac_attach_all('tenants/*', combine := true, threads := {rng.randint(1, 3)})"
    db = DuckDB(attach)

    def add():
        name = f"{len(tenants):03}{rng.choice(['.maniac', '.maniac', '.db'])}"
        tenants.append(RandomTenant(rng, name, f"tenants/{name}"))

    # More tenants than can be open at once.
    for _ in range(36):
        add()

    for round_number in range(int(os.environ.get("MANIAC_ROUNDS", 2))):
        for _ in range(50):
            tenant = rng.choice(tenants)
            choice = rng.random()
            if choice < 0.03:
                add()
            elif choice < 0.05:
                db.kill()
                db = DuckDB(attach)
            elif choice < 0.15 or tenant.is_broken:
                tenant.toggle()
            else:
                tenant.change()

        if round_number % 2 == 0:
            check_equal(db, tenants, is_settled=False)
            # The kill meets batches and loads.
            for tenant in rng.sample([tenant for tenant in tenants if not tenant.is_broken], 10):
                tenant.change()
            db.kill()
            db = DuckDB(attach)
        else:
            for tenant in tenants:
                if tenant.is_broken:
                    tenant.toggle()
            db("CALL maniac_wait('tenants', timeout := '5 minutes')")
            check_equal(db, tenants, is_settled=True)
    db.close()


run_case(globals())
