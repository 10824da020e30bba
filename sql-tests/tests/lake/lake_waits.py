"""A catalog that is silent, slow or locked; takeovers; and passwords in messages."""

import contextlib
import http.client
import itertools
import os
import random
import signal
import sqlite3
import threading

from cases import case, run_case
from lake_catalog import DuckDB, Postgres, Proxy, SqlError, eventually, open_store, refused

ATTACH = "CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := '1 day')"
# This ends the transaction of a frozen client, which holds locks.
IDLE_TIMEOUT = "idle_in_transaction_session_timeout = '8s'"
ROWS = "SELECT id, n FROM {}t ORDER BY id"


class Shop:
    """A store, and its mirror in a lake whose catalog is behind a proxy."""

    def __init__(
        self, parameters="", attach=ATTACH, setting="idle_in_transaction_session_timeout = 0"
    ):
        self.server = Postgres()
        self.app = open_store()
        self.server.sql(f"ALTER DATABASE lake SET {setting}")
        self.proxy = Proxy(self.server)
        self.app.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER)")
        self.app.executemany("INSERT INTO t(n) VALUES (?)", [[0]] * 3)
        self.duck = DuckDB(self.proxy.catalog + parameters)
        self.duck(attach)
        self.address = self.duck("CALL maniac_dashboard(port := 0)")[0][0].removeprefix("http://")

    def write(self):
        self.app.executescript(
            "BEGIN; INSERT INTO t(n) VALUES (0); UPDATE t SET n = n + 1 WHERE id % 2; COMMIT"
        )

    def status(self, column):
        return self.duck(f"SELECT {column} FROM maniac_status()")[0][0]

    def get(self, path):
        """Returns the status code and the body of a page of the mirror's dashboard."""
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=90)) as client:
            client.request("GET", path)
            response = client.getresponse()
            return response.status, response.read().decode()

    def reports(self, text):
        """Waits until the status has an error with `text`, and the health check fails."""
        eventually(
            lambda: (
                self.status(f"state = 'Error' AND contains(last_error, '{text}')") in (True, "true")
            )
        )
        eventually(lambda: self.get("/healthz")[0] == 503)

    def converges(self):
        """Waits until the mirror is current, and requires SQLite's rows in another DuckDB."""
        eventually(
            lambda: self.duck("CALL maniac_wait('shop')") and self.status("state") == "Streaming"
        )

        reader = DuckDB(self.server.catalog, maniac=False)
        rows = self.app.execute(ROWS.format("")).fetchall()
        assert reader(ROWS.format("lake.shop.")) == rows
        assert reader("SELECT count(*) FROM lake.shop.t") == [(len(rows),)]
        reader.kill()

    def refuses(self, sql, text):
        """Requires that `sql` fails with `text` in its message, and returns the message."""
        try:
            self.duck(sql)
        except SqlError as error:
            assert text in str(error), error
            return str(error)
        raise AssertionError(f"no error from {sql}")


def in_background(function, argument):
    """Calls the function in a new thread, which it returns. The call may fail."""

    def run():
        with contextlib.suppress(SqlError, AssertionError, EOFError):
            function(argument)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


@case
def a_silent_catalog_is_reported():
    """No timeout can end this wait. It shows, calls return, and the process can exit."""
    shop = Shop()
    tiered = DuckDB(shop.proxy.catalog)
    tiered(ATTACH[:-1] + ", schema := 'hot', tiered := true)")
    # The hot tier reads the lake after an attach or a flush. A later batch shows that it is done.
    for name in "flush", "wait":
        shop.write()
        tiered(f"CALL maniac_{name}('hot')")
    shop.duck("CALL maniac_wait('shop')")

    # While the catalog is silent, both mirrors report it, and the hot tier still follows.
    shop.proxy.fault = lambda _: "silence"
    shop.write()
    assert shop.get("/metrics")[0] == 200
    tiered("CALL maniac_wait('hot')")
    shop.reports("has not finished after")
    eventually(
        lambda: tiered(
            "FROM maniac_status() WHERE state = 'Error' AND contains(last_error, 'has not finished')"
        )
    )

    # Calls end at their timeouts, and a process can exit.
    refused(tiered, "CALL maniac_detach('hot', timeout := '1 second')", "has not stopped")
    tiered.process.stdin.close()
    for name in "wait", "detach":
        shop.refuses(f"CALL maniac_{name}('shop', timeout := '1 second')", "has not finished after")
    assert tiered.process.wait(90) >= 0

    # Once the connections are ended, the mirror can be attached again.
    shop.proxy.fault = lambda _: None
    shop.server.sql(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'lake'", "postgres"
    )
    shop.duck("CALL maniac_detach('shop')")
    eventually(lambda: shop.duck(ATTACH))
    shop.converges()
    eventually(lambda: shop.get("/healthz")[0] == 200)


@case
def maintenance_waits_for_another_writer_of_a_catalog_in_sqlite():
    """The lock is that of any client during its commit."""
    app = open_store()
    app.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER)")
    duck = DuckDB("sqlite:catalog.sqlite")
    duck("CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := 0)")
    for key in range(10):
        app.execute("INSERT INTO t VALUES (?, 0)", [key])
        duck("CALL maniac_wait('shop')")
    other = sqlite3.connect("catalog.sqlite", isolation_level=None, check_same_thread=False)

    # A writer that never ends starves the step.
    expire = "CALL maniac_maintain('shop', step := 'expire', older_than := 0)"
    other.execute("BEGIN IMMEDIATE")
    refused(duck, expire, "another writer of the lake")

    threading.Timer(0.5, other.execute, ["ROLLBACK"]).start()
    assert [row[0] for row in duck(expire)] == ["expire"]
    assert duck("SELECT count(*) FROM lake.shop.t") == [(10,)]


@case
def a_locked_catalog_times_out():
    """A lock on the catalog is reported, and does not prevent a detach."""
    shop = Shop(setting="lock_timeout = '1s'")
    in_background(
        shop.server.sql, "BEGIN; LOCK ducklake_snapshot IN SHARE MODE; SELECT pg_sleep(600)"
    )
    sleeper = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    holder = eventually(lambda: shop.server.sql(sleeper))

    shop.write()
    shop.reports("lock timeout")
    shop.duck("CALL maniac_detach('shop')")
    assert shop.server.sql(sleeper) == holder

    shop.server.sql(f"SELECT pg_terminate_backend({holder})")
    eventually(lambda: shop.duck(ATTACH))
    shop.converges()


@case
def messages_have_no_password():
    """No error, status or page shows the catalog's password."""
    shop = Shop(r" password=''hunter2 \'' hunter2''")
    shop.server._stop()
    shop.write()
    shop.reports("password=***")

    texts = [
        shop.refuses(f"CALL maniac_{name}('shop')", "password=***") for name in ("wait", "maintain")
    ]
    texts += [shop.get(path)[1] for path in ("/healthz", "/metrics")]
    texts += shop.duck("FROM maniac_status()")
    assert "hunter2" not in str(texts), texts

    shop.server._start()
    shop.converges()


def take_over(shop, is_due, work="maintain", expire=False):
    """Freezes the mirror at a statement, lets a successor work, and thaws it."""
    old = shop.duck
    frozen = threading.Event()

    def freeze(statement):
        if not frozen.is_set() and is_due(statement):
            old.process.send_signal(signal.SIGSTOP)
            frozen.set()

    shop.write()
    old("CALL maniac_wait('shop')")
    shop.proxy.fault = freeze
    if work == "wait":
        shop.write()
    call = in_background(old, f"CALL maniac_{work}('shop')")
    eventually(lambda: frozen.is_set() or not call.is_alive())
    shop.proxy.fault = lambda _: None
    if not frozen.is_set():
        return False

    # A successor on another host takes over, and commits.
    shop.duck = on_new_host(shop.proxy.catalog)
    shop.duck(ATTACH)
    shop.write()
    shop.duck("CALL maniac_wait('shop')")
    if expire:
        shop.duck("CALL maniac_maintain('shop', step := 'expire', older_than := '0 seconds')")
    ((snapshot,),) = shop.duck("FROM lake.current_snapshot()")
    rows = shop.app.execute(ROWS.format("")).fetchall()

    # The old mirror wakes up and stands by, and the successor's snapshot is intact.
    old.process.send_signal(signal.SIGCONT)
    call.join()
    shop.write()
    eventually(lambda: old("SELECT role FROM maniac_status()") == [("standby",)])
    old.kill()
    shop.converges()
    assert shop.duck(f"FROM lake.shop.t AT (VERSION => {snapshot}) ORDER BY id") == rows
    return True


HOST_NUMBERS = itertools.count()


def on_new_host(catalog):
    """Starts DuckDB under another host name."""
    return DuckDB(catalog, host_name=f"host{next(HOST_NUMBERS)}")


def nth(number, word=b""):
    """Returns a predicate that is true for the statement with `word` that has this number."""
    seen = itertools.count(1)
    return lambda statement: word in statement and next(seen) == number


@case
def frozen_in_commit_in_a_namespace():
    """A mirror that freezes while it commits a batch or a compaction is fenced."""
    shop = Shop(setting=IDLE_TIMEOUT)
    assert take_over(shop, nth(1, b"ducklake_snapshot VALUES"), "wait")
    assert take_over(shop, nth(1, b"ducklake_snapshot VALUES"))


@case
def random_freezes_of_maintenance_are_fenced_in_a_namespace():
    """A mirror that freezes at a random statement of its maintenance is fenced."""
    shop = Shop(setting=IDLE_TIMEOUT)
    seed = int(os.environ.get("MANIAC_SEED", 1))
    shop.write()
    shop.duck("CALL maniac_wait('shop')")

    # Count the statements of a maintenance, and choose some.
    statements = []
    shop.proxy.fault = statements.append
    shop.duck("CALL maniac_maintain('shop')")
    numbers = random.Random(seed).sample(
        range(1, len(statements)), int(os.environ.get("MANIAC_CASES", 4))
    )

    were_frozen = [take_over(shop, nth(number), expire=number % 2) for number in numbers]
    assert any(were_frozen)


@case
def frozen_beyond_retention_in_a_namespace():
    """A frozen mirror is fenced even if the snapshot that it has read has expired."""
    shop = Shop()
    assert take_over(shop, nth(1, b"ducklake_table_stats"), "wait", expire=True)


@case
def a_busy_mirror_is_taken_over_in_a_namespace():
    """A process with other options takes over a busy mirror, and no table needs a repair."""
    attach = ATTACH[:-1] + ", mode := 'streaming')"
    shop = Shop(attach=attach)

    for days in 2, 3, 4:
        successor = on_new_host(shop.server.catalog)
        old = shop.duck
        shop.duck = successor
        taker = in_background(shop.duck, attach.replace("1 day", f"{days} days"))
        while taker.is_alive():
            shop.write()
            taker.join(0.02)
        shop.write()
        assert shop.status("repaired_tables") == 0
        assert shop.status("role") == "writer"
        eventually(lambda: old("SELECT role FROM maniac_status()") == [("standby",)])

    shop.converges()
    assert shop.status("repaired_tables") == 0


if __name__ == "__main__":
    run_case(globals())
