"""Several replicas of one mirror share a lake whose catalog is in PostgreSQL."""

import json
import os
import pathlib
import signal
import subprocess
import time
import urllib.request

from cases import case, run_case
from harness import MANIAC
from hosts import TOOLS
from lake_catalog import DuckDB, Postgres, Proxy, SqlError, eventually, open_store, refused
from monitored import free_port
from repairs import allow_repairs

TIERS = "tiered := true, flush_interval := '1 second'"
ORDERS = "SELECT id, amount FROM {}orders ORDER BY id"
HISTORY = "FROM {}shop.orders_history ORDER BY ALL"
#: Longer than the time after which a lease expires.
BEYOND_THE_LEASE = 20


class Pool:
    """A store, a catalog, and replicas that each reach the catalog through their own proxy."""

    def __init__(self, options=""):
        self.server = Postgres()
        self.options = options
        self.app = open_store()
        self.app.executescript("""
            CREATE TABLE orders(id INTEGER PRIMARY KEY, amount INTEGER, note TEXT);
            CREATE TABLE users(id INTEGER PRIMARY KEY, name TEXT);
            INSERT INTO orders VALUES (1, 10, 'a'), (2, 20, 'b');
            INSERT INTO users VALUES (1, 'Ada')""")

    def start(self, options="wait := false", database=":memory:", **keywords):
        proxy = Proxy(self.server)
        replica = DuckDB(proxy.catalog, database=database, **keywords)
        replica.proxy = proxy
        self.attach(replica, options)
        return replica

    def attach(self, replica, options):
        given = ", ".join(part for part in ("lake := 'lake'", self.options, options) if part)
        replica(f"CALL maniac_attach('shop.maniac', {given})")

    def write(self):
        self.app.executescript("""BEGIN; INSERT INTO orders(amount, note) VALUES (5, 'new');
            UPDATE orders SET amount = amount + 1 WHERE id % 2; COMMIT""")

    def assert_current(self, *replicas):
        """Commits once more, and requires SQLite's rows after a wait on each replica."""
        self.write()
        rows = self.app.execute(ORDERS.format("")).fetchall()
        schema = "shop." if "tiered" in self.options else "lake.shop."
        for replica in replicas:
            replica("CALL maniac_wait('shop')")
            assert replica(ORDERS.format(schema)) == rows
            # After a takeover, the overdue flush is a problem for a moment.
            eventually(lambda replica=replica: status(replica, "problem") is None)

    def snapshots(self):
        return self.server.sql("SELECT max(snapshot_id) FROM ducklake_snapshot")


def status(replica, column):
    return replica(f"SELECT {column} FROM maniac_status(mirror := 'shop')")[0][0]


def roles(*replicas):
    return [status(replica, "role") for replica in replicas]


def await_roles(replicas, *expected):
    eventually(lambda: roles(*replicas) == list(expected))


def columns(replica, table):
    return [row[0] for row in replica(f"DESCRIBE {table}")]


def a_standby_follows_and_takes_over(pool):
    first = pool.start()
    second = pool.start("")
    assert roles(first, second) == ["writer", "standby"]
    assert status(second, "writer").startswith(f"process {first.process.pid} on ")
    pool.assert_current(second, first)

    # A standby is healthy, and says what it is.
    address = second("CALL maniac_dashboard(port := 0)")[0][0]
    assert urllib.request.urlopen(f"{address}/healthz").status == 200
    metrics = urllib.request.urlopen(f"{address}/metrics").read().decode()
    (line,) = (line for line in metrics.splitlines() if line.startswith("maniac_mirror_writer"))
    assert line.endswith(" 0")

    for call in (
        "map('shop', 'orders', exclude_columns := ['note'])",
        "view('shop', 'v', 'SELECT count(*) AS n FROM orders')",
        "evolve('shop', 'orders', filter := 'amount > 0')",
        "maintain('shop')",
        "erase('shop')",
    ):
        refused(second, f"CALL maniac_{call}", f"make the call in process {first.process.pid}")

    # A detach releases the lease, and so does the end of a process.
    first("CALL maniac_detach('shop')")
    await_roles([second], "writer")
    pool.assert_current(second)
    pool.attach(first, "")
    assert roles(first, second) == ["standby", "writer"]
    second.exit()
    assert str(second.process.pid) + "/" not in pool.server.sql("TABLE maniac_replicas")
    await_roles([first], "writer")
    pool.assert_current(first)
    first("CALL maniac_maintain('shop')")
    assert status(first, "errors") == 0


@case(duckdb="host")
def a_standby_of_a_lake_follows_and_takes_over():
    """The lake's own interval is long, so only the standby's request makes it current."""
    a_standby_follows_and_takes_over(Pool("batch_interval := '1 hour'"))


@case(duckdb="1.5.5")
def a_standby_with_tiers_follows_and_takes_over_in_duckdb_1():
    a_standby_follows_and_takes_over(Pool(TIERS))


@case
def a_living_writer_keeps_the_lake():
    """Neither a pause nor an outage of the catalog moves the lease, and renewals make no snapshot."""
    pool = Pool("maintenance_interval := 0")
    replicas = [pool.start(), pool.start()]
    writer = replicas[0]
    writer("CALL maniac_pause('shop')")
    pool.write()
    before = pool.snapshots()
    time.sleep(BEYOND_THE_LEASE)
    assert roles(*replicas) == ["writer", "standby"]
    assert pool.snapshots() == before
    writer("CALL maniac_resume('shop')")

    # The standby gets the catalog back first.
    for replica in replicas:
        replica.proxy.fault = lambda _: "cut"
    time.sleep(BEYOND_THE_LEASE)
    for replica in reversed(replicas):
        replica.proxy.fault = lambda _: None
        time.sleep(1.5)
    eventually(lambda: [status(replica, "state") for replica in replicas] == ["Streaming"] * 2)
    pool.assert_current(*replicas)
    assert roles(*replicas) == ["writer", "standby"]
    attaches = (
        "SELECT count(*) FROM ducklake_snapshot_changes WHERE commit_message LIKE '%: attached'"
    )
    assert pool.server.sql(attaches) == "0"


@case
def a_writer_that_cannot_write_makes_way():
    """It still reaches its row, but its commits fail."""
    pool = Pool()
    first = pool.start()
    second = pool.start()
    first.proxy.fault = lambda statement: (
        "cut" if b"ducklake_snapshot VALUES" in statement else None
    )
    pool.write()
    await_roles([second], "writer")
    first.proxy.fault = lambda _: None
    eventually(lambda: (status(first, "role"), status(first, "state")) == ("standby", "Streaming"))
    pool.assert_current(first, second)


@case
def a_writer_that_freezes_in_a_commit_becomes_a_standby():
    """PostgreSQL has no timeout here, so the successor must end the frozen transaction."""
    pool = Pool(TIERS)
    first = pool.start()
    second = pool.start()

    def freeze(statement):
        if b"ducklake_snapshot VALUES" in statement:
            first.process.send_signal(signal.SIGSTOP)

    first.proxy.fault = freeze
    pool.write()
    await_roles([second], "writer")
    pool.assert_current(second)
    second("CALL maniac_flush('shop')")

    first.proxy.fault = lambda _: None
    first.process.send_signal(signal.SIGCONT)
    eventually(lambda: (status(first, "role"), status(first, "state")) == ("standby", "Streaming"))
    pool.assert_current(first, second)


@case
def a_waiting_attach_takes_over_if_it_must_in_a_namespace():
    pool = Pool()
    killed = pool.start("", host_name="first")
    killed.kill()
    job = pool.start("timeout := '3 seconds'", host_name="second")
    assert roles(job) == ["writer"]
    job("CALL maniac_maintain('shop')")

    job("CALL maniac_pause('shop')")
    pool.write()
    later = pool.start("", host_name="third")
    assert later(ORDERS.format("lake.shop.")) == pool.app.execute(ORDERS.format("")).fetchall()
    await_roles([job, later], "standby", "writer")


@case
def replicas_that_start_together_load_once():
    pool = Pool(TIERS)
    view = '[views.total]\nquery = "SELECT sum(amount) AS amount FROM orders"'
    config = f"config := '{view}', wait := false"
    replicas = [DuckDB(pool.server.catalog) for _ in range(3)]
    attach = f"CALL maniac_attach('shop.maniac', lake := 'lake', {TIERS}, {config});"
    for replica in replicas:
        print(attach, file=replica.process.stdin, flush=True)
    for replica in replicas:
        replica("SELECT 1")

    assert sorted(roles(*replicas)) == ["standby", "standby", "writer"]
    pool.assert_current(*replicas)
    (total,) = pool.app.execute("SELECT sum(amount) FROM orders").fetchone()
    for replica in replicas:
        assert replica("SELECT amount::BIGINT FROM shop.total") == [(total,)]
    takeovers = "TABLE ducklake_snapshot_changes"
    assert ": attached" not in pool.server.sql(takeovers)


@case
def each_change_of_the_definition_reaches_a_standby():
    pool = Pool(TIERS)
    writer = pool.start()
    standby = pool.start(database="standby.duckdb")

    def agree(query):
        pool.assert_current(writer, standby)
        eventually(lambda: standby(query) == writer(query))

    # The standby learns of the history only after further commits.
    standby.proxy.fault = lambda _: "cut"
    writer("CALL maniac_map('shop', 'orders', history_table := 'orders_history')")
    for _ in range(3):
        pool.write()
    standby.proxy.fault = lambda _: None
    eventually(lambda: status(standby, "state") == "Streaming")
    agree(HISTORY.format(""))
    agree(HISTORY.format(""))

    writer("CALL maniac_view('shop', 'total', 'SELECT sum(amount) AS amount FROM orders')")
    agree("FROM shop.total")
    writer("CALL maniac_evolve('shop', 'total', query := 'SELECT count(*) AS n FROM orders')")
    writer("FROM maniac_evolve_status('shop', wait := true)")
    agree("SELECT n FROM shop.total")
    writer("""CALL maniac_evolve('shop', 'users', exclude_columns := ['name'],
        keep_snapshots := true)""")
    writer("FROM maniac_evolve_status('shop', wait := true)")
    eventually(lambda: columns(standby, "shop.users") == ["id"])

    # A new column waits on both, until the writer admits it.
    pool.app.execute("ALTER TABLE users ADD COLUMN city TEXT DEFAULT 'Oslo'")
    agree("FROM shop.users")
    assert columns(standby, "shop.users") == ["id"]
    writer("CALL maniac_admit('shop', ['users.city'])")
    eventually(lambda: standby("FROM shop.users") == [(1, "Oslo")])

    # The standby misses a change while it is down.
    standby.exit()
    writer("CALL maniac_view_drop('shop', 'total')")
    standby = pool.start(database="standby.duckdb")
    refused(standby, "FROM shop.total", "does not exist")
    agree(HISTORY.format(""))

    # After the takeover, the lake's history continues without a hole.
    expected = writer(HISTORY.format(""))
    writer.exit()
    await_roles([standby], "writer")
    standby("CALL maniac_flush('shop')")
    assert standby(HISTORY.format("lake.")) == expected
    assert "lacks the rows" not in (status(standby, "warnings") or "")
    assert status(standby, "repaired_tables") == 0


@case
def a_configuration_applies_at_a_start_and_not_at_a_takeover():
    pool = Pool(TIERS)
    old = pool.start("wait := false, config := '', hot_for := '1 day'")

    # An attach that is refused leaves the writer alone.
    try:
        pool.start("wait := false, exclude_tables := ['misspelled']")
    except SqlError as error:
        assert "misspelled" in str(error)
    else:
        raise AssertionError("the attach has succeeded")
    assert roles(old) == ["writer"]

    config = """'[tables.orders]
        exclude_columns = ["note"]
        keep_snapshots = true'"""
    new = pool.start(
        f"wait := false, config := {config}, exclude_tables := ['users'], hot_for := 0"
    )
    await_roles([old, new], "standby", "writer")
    eventually(lambda: columns(old, "shop.orders") == ["id", "amount"])
    refused(old, "FROM shop.users", "does not exist")

    new.exit()
    await_roles([old], "writer")
    pool.assert_current(old)
    old("CALL maniac_flush('shop')")
    for schema in "shop", "lake.shop":
        assert columns(old, f"{schema}.orders") == ["id", "amount"]
        refused(old, f"FROM {schema}.users", "does not exist")
    assert old("SELECT rows FROM maniac_tiers('shop') WHERE tier = 'hot'") == [(0,)]


@case
def the_writer_keeps_the_snapshots_that_a_standby_reads():
    pool = Pool(TIERS)
    writer = pool.start()
    standby = pool.start()
    standby("CALL maniac_flush('shop')")
    assert standby("SELECT rows FROM maniac_tiers('shop') WHERE tier = 'hot'") == [(0,), (0,)]
    standby("CALL maniac_pause('shop')")
    rows = standby(ORDERS.format("shop."))

    for _ in range(3):
        pool.write()
        writer("CALL maniac_flush('shop')")
    time.sleep(3)
    expired = writer("CALL maniac_maintain('shop', step := 'expire', older_than := '0 seconds')")
    assert expired
    assert standby(ORDERS.format("shop.")) == rows


@case
def a_standby_follows_a_catalog_that_has_gone_back():
    pool = Pool(TIERS)
    replicas = [pool.start(), pool.start()]
    pool.server.back_up()
    for _ in range(2):
        pool.write()
        replicas[1]("CALL maniac_flush('shop')")
    pool.server.set_back()

    def is_current():
        pool.assert_current(*replicas)
        return True

    eventually(is_current)
    assert sorted(roles(*replicas)) == ["standby", "writer"]
    # The hot tiers have read snapshots that are lost.
    allow_repairs("memory.shop.orders", "memory.shop.users")


@case
def a_standby_serves_what_the_writer_has_published_to_iceberg():
    pool = Pool("iceberg := true")
    writer = pool.start()
    standby = pool.start()
    address = standby("CALL maniac_iceberg_serve(port := 0)")[0][0]

    def location():
        url = f"{address}/v1/namespaces/shop/tables/orders"
        return json.load(urllib.request.urlopen(url))["metadata-location"]

    pool.write()
    published = dict(writer("CALL maniac_iceberg('shop')"))
    eventually(lambda: status(standby, "iceberg_version") == status(writer, "iceberg_version"))
    assert location() == published["orders"]

    writer.exit()
    await_roles([standby], "writer")
    pool.write()
    assert (
        dict(standby("CALL maniac_iceberg('shop')"))["orders"] == location() != published["orders"]
    )


@case
def a_set_of_tenants_has_one_writer():
    pool = Pool()
    attach = "CALL maniac_attach_all('*.maniac', schema := 'all', lake := 'lake')"
    first = DuckDB(pool.server.catalog)
    second = DuckDB(pool.server.catalog)
    first(attach)
    refused(second, attach, f"process {first.process.pid} on")
    first("CALL maniac_detach('all')")
    second(attach)


class Service:
    """A `maniac serve` with one tiered mirror, and a directory of its own."""

    def __init__(self, pool, name, config=""):
        self.port = free_port()
        os.makedirs(name, exist_ok=True)
        pathlib.Path(f"{name}/shop.toml").write_text(config)
        pathlib.Path(f"{name}/serve.toml").write_text(f"""
            dashboard.port = {self.port}
            [[mirror]]
            store = "../shop.maniac"
            lake = "{pool.server.catalog}"
            data_path = "../files"
            database = "hot.duckdb"
            config = "shop.toml"
            options = {{ tiered = true }}""")
        environment = os.environ | {"MANIAC_DUCKDB": str(TOOLS / "duckdb")}
        self.log = pathlib.Path(f"{name}/log")
        with self.log.open("w") as log:
            command = [MANIAC, "serve", f"{name}/serve.toml"]
            self.process = subprocess.Popen(command, env=environment, stderr=log)

    def metric(self, name):
        try:
            page = urllib.request.urlopen(f"http://127.0.0.1:{self.port}/metrics").read().decode()
        except OSError:
            return None
        values = [line.split()[-1] for line in page.splitlines() if line.startswith(name + "{")]
        return int(values[0]) if values else None

    def await_role(self, is_writer):
        eventually(lambda: self.metric("maniac_mirror_writer") == is_writer)
        eventually(lambda: self.metric("maniac_mirror_up") == 1)
        # The service logs this once the attach has returned.
        eventually(lambda: "role: " in self.log.read_text().rpartition("retrying")[2])

    def kill_duckdb(self):
        tasks = pathlib.Path(f"/proc/{self.process.pid}/task").glob("*/children")
        (child,) = (pid for task in tasks for pid in task.read_text().split())
        os.kill(int(child), signal.SIGKILL)


@case
def a_restarted_process_of_a_service_keeps_the_definition_of_its_lake():
    pool = Pool()
    services = [Service(pool, "old")]
    try:
        services[0].await_role(is_writer=True)
        config = "[tables.orders]\nexclude_columns = ['note']\nkeep_snapshots = true"
        services.append(Service(pool, "new", config))
        old, new = services
        new.await_role(is_writer=True)
        old.await_role(is_writer=False)

        old.kill_duckdb()
        eventually(lambda: old.metric("maniac_mirror_restarts_total") == 1)
        old.await_role(is_writer=False)
        new.process.terminate()
        assert new.process.wait() == 0
        old.await_role(is_writer=True)
        old.kill_duckdb()
        eventually(lambda: old.metric("maniac_mirror_restarts_total") == 2)
        old.await_role(is_writer=True)

        pool.write()
        reader = DuckDB(pool.server.catalog, "READ_ONLY", maniac=False)
        rows = pool.app.execute(ORDERS.format("")).fetchall()
        eventually(lambda: reader("FROM lake.shop.orders ORDER BY id") == rows)
    finally:
        for service in services:
            service.process.kill()


@case
def a_restarted_process_of_a_service_follows_a_renamed_table():
    pool = Pool()
    service = Service(pool, "only", "[tables.orders]\nexclude_columns = ['note']")
    try:
        service.await_role(is_writer=True)
        pool.app.execute("ALTER TABLE orders RENAME TO purchases")
        service.kill_duckdb()
        eventually(lambda: service.metric("maniac_mirror_restarts_total") == 1)
        service.await_role(is_writer=True)

        reader = DuckDB(pool.server.catalog, "READ_ONLY", maniac=False)
        rows = pool.app.execute(ORDERS.format("").replace("orders", "purchases")).fetchall()
        eventually(lambda: ("purchases",) in reader("SELECT table_name FROM duckdb_tables()"))
        assert reader("FROM lake.shop.purchases ORDER BY id") == rows
    finally:
        service.process.kill()


run_case(globals())
