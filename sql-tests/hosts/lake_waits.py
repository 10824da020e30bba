"""A catalog that is silent, slow or locked; takeovers; and passwords in messages."""

import contextlib
import http.client
import itertools
import os
import random
import signal
import subprocess
import sys
import threading
import unittest.mock

from lake_catalog import DuckDB, Postgres, Proxy, SqlError, eventually, open_store

os.environ.setdefault("MANIAC_CATALOG_TIMEOUT", "3")
ATTACH = "CALL maniac_attach('shop.maniac', lake := 'lake', maintenance_interval := '1 day')"
ROWS = "SELECT id, n FROM {}t ORDER BY id"


class Gate(Proxy):
    """A proxy that can ignore everything, including new connections."""

    is_open = True

    def set_open(self, is_open):
        self.is_open, self.fault = is_open, lambda _: None if is_open else "silence"

    def _serve(self, client):
        if self.is_open:
            return super()._serve(client)
        with client, contextlib.suppress(OSError):
            while client.recv(4096):
                pass


class Shop:
    def __init__(self, parameters="", attach=ATTACH):
        self.server, self.app = Postgres(), open_store()
        self.proxy = Gate(self.server)
        self.app.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER)")
        self.app.executemany("INSERT INTO t(n) VALUES (?)", [[0]] * 3)
        self.duck = DuckDB(self.proxy.catalog + parameters)
        self.duck(attach)
        self.address = self.duck("CALL maniac_dashboard(port := 0)")[0][0].removeprefix("http://")

    def write(self):
        self.app.executescript("BEGIN; INSERT INTO t(n) VALUES (0); UPDATE t SET n = n + 1 WHERE id % 2; COMMIT")

    def status(self, column):
        return self.duck(f"SELECT {column} FROM maniac_status()")[0][0]

    def get(self, path):
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=90)) as client:
            client.request("GET", path)
            response = client.getresponse()
            return response.status, response.read().decode()

    def reports(self, text):
        eventually(lambda: self.status(f"state = 'Error' AND contains(last_error, '{text}')") in (True, "true"))
        eventually(lambda: self.get("/healthz")[0] == 503)

    def converges(self):
        eventually(lambda: self.duck("CALL maniac_wait('shop')") and self.status("state") == "Streaming")
        reader, rows = DuckDB(self.server.catalog, maniac=False), self.app.execute(ROWS.format("")).fetchall()
        assert reader(ROWS.format("lake.shop.")) == rows
        assert reader("SELECT count(*) FROM lake.shop.t") == [(len(rows),)]
        reader.kill()

    def refuses(self, sql, text):
        try:
            self.duck(sql)
        except SqlError as error:
            assert text in str(error), error
            return str(error)
        raise AssertionError(f"no error from {sql}")


def in_background(function, argument):
    def run():
        with contextlib.suppress(SqlError, AssertionError, EOFError):
            function(argument)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def outage():
    shop = Shop()
    shop.proxy.set_open(False)
    shop.write()
    shop.reports("did not answer")
    shop.refuses("CALL maniac_wait('shop', timeout := '1 second')", "did not answer")
    assert shop.get("/metrics")[0] == 200
    shop.proxy.set_open(True)
    shop.converges()
    eventually(lambda: shop.get("/healthz")[0] == 200)


def detach_attach_and_exit():
    shop = Shop()
    shop.proxy.set_open(False)
    shop.write()
    shop.duck("CALL maniac_detach('shop')")
    shop.refuses(ATTACH, "did not answer")
    shop.proxy.set_open(True)
    eventually(lambda: shop.duck(ATTACH))
    shop.converges()
    shop.proxy.set_open(False)
    shop.write()
    shop.refuses("CALL maniac_wait('shop', timeout := '1 second')", "catalog")
    shop.duck.process.stdin.close()
    assert shop.duck.process.wait(90) >= 0


def tiers():
    shop = Shop(attach=ATTACH[:-1] + ", hot_for := '1 day', flush_rows := 1)")
    shop.proxy.set_open(False)
    shop.write()
    shop.reports("did not answer")
    shop.proxy.set_open(True)
    eventually(lambda: shop.duck("CALL maniac_flush('shop')"))
    shop.converges()
    shop.proxy.set_open(False)
    shop.duck("CALL maniac_detach('shop')")


def one_connection():
    shop = Shop()
    for word in b"BEGIN", b"COPY", b"INSERT":
        faults, errors = ["silence answer"], shop.status("errors")
        shop.proxy.fault = lambda statement: faults.pop() if faults and word in statement else None
        shop.write()
        shop.converges()
        assert not faults and shop.status("errors") > errors


def long_statement():
    shop = Shop()
    shop.server.sql(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(10); RETURN NEW; END';"
        "CREATE TRIGGER slow BEFORE INSERT ON ducklake_snapshot EXECUTE FUNCTION slow()"
    )
    shop.write()
    eventually(lambda: "has run a statement" in (shop.status("back_pressure") or ""))
    shop.converges()
    assert shop.status("errors") == 0, shop.status("last_error")


def other_server():
    """A user's long query of another server survives an outage of the catalog."""
    shop, other = Shop(), Postgres()
    shop.duck(f"ATTACH '{other.catalog}' AS other")
    shop.proxy.set_open(False)
    shop.write()
    assert shop.duck("FROM postgres_query('other', 'SELECT 1 FROM pg_sleep(8)')") == [(1,)]
    shop.reports("did not answer")


def lock():
    shop = Shop()
    in_background(shop.server.sql, "BEGIN; LOCK ducklake_snapshot IN SHARE MODE; SELECT pg_sleep(600)")
    sleeper = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    holder = eventually(lambda: shop.server.sql(sleeper))
    shop.write()
    shop.reports(f"lock of server process {holder}")
    shop.duck("CALL maniac_detach('shop')")
    assert shop.server.sql(sleeper) == holder
    shop.server.sql(f"SELECT pg_terminate_backend({holder})")
    eventually(lambda: shop.duck(ATTACH))
    shop.converges()


def password():
    shop = Shop(r" password=''hunter2 \'' hunter2''")
    shop.server._stop()
    shop.write()
    shop.reports("password=***")
    texts = [shop.refuses(f"CALL maniac_{name}('shop')", "password=***") for name in ("wait", "maintain")]
    texts += [shop.get(path)[1] for path in ("/healthz", "/metrics")] + shop.duck("FROM maniac_status()")
    assert "hunter2" not in str(texts), texts
    shop.server._start()
    shop.converges()


def take_over(shop, is_due, work="maintain", expire=False):
    """Freezes the mirror at a statement, lets a successor work, and thaws it."""
    old, frozen = shop.duck, threading.Event()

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
    shop.duck = on_new_host(shop.proxy.catalog)
    shop.duck(ATTACH)
    shop.write()
    shop.duck("CALL maniac_wait('shop')")
    if expire:
        shop.duck("CALL maniac_maintain('shop', step := 'expire', older_than := '0 seconds')")
    ((snapshot,),), rows = shop.duck("FROM lake.current_snapshot()"), shop.app.execute(ROWS.format("")).fetchall()
    old.process.send_signal(signal.SIGCONT)
    call.join()
    shop.write()
    eventually(lambda: "no longer applied" in str(old("SELECT last_error FROM maniac_status()")))
    old.kill()
    shop.converges()
    assert shop.duck(f"FROM lake.shop.t AT (VERSION => {snapshot}) ORDER BY id") == rows
    return True


HOST_NUMBERS = itertools.count()


def on_new_host(catalog):
    """Starts DuckDB under another host name."""
    start = subprocess.Popen
    prefix = ["unshare", "-ru", "sh", "-c", f'hostname host{next(HOST_NUMBERS)} && exec "$@"', "sh"]
    with unittest.mock.patch("subprocess.Popen", lambda command, **options: start(prefix + command, **options)):
        return DuckDB(catalog)


def nth(number, word=b""):
    seen = itertools.count(1)
    return lambda statement: word in statement and next(seen) == number


def frozen_in_commit():
    shop = Shop()
    assert take_over(shop, nth(1, b"ducklake_snapshot VALUES"), "wait")
    assert take_over(shop, nth(2, b"ducklake_snapshot VALUES"))


def frozen_in_maintenance():
    shop, seed = Shop(), int(os.environ.get("MANIAC_SEED", 1))
    shop.write()
    shop.duck("CALL maniac_wait('shop')")
    statements = []
    shop.proxy.fault = statements.append
    shop.duck("CALL maniac_maintain('shop')")
    numbers = random.Random(seed).sample(range(1, len(statements)), int(os.environ.get("MANIAC_CASES", 4)))
    assert any([take_over(shop, nth(number), expire=number % 2) for number in numbers])


def frozen_beyond_retention():
    shop = Shop()
    assert take_over(shop, nth(1, b"_stats"), "wait", expire=True)


if __name__ == "__main__":
    globals()[sys.argv[2]]()
