"""Kills, freezes, partitions and restarts three replicas of a tiered mirror under load.

The source is a cluster of three nodes, the catalog is in PostgreSQL, and the files are in S3. Each
replica has its own host name. A migration and a new mapping come in between. It requires that:

- every answer of every replica is a version of SQLite;
- no replica goes back in time, also across its restarts;
- the lake's snapshots are versions of SQLite in their order, and its history has each commit once.

MANIAC_SEED selects the faults, and MANIAC_ROUNDS their number.
"""

import contextlib
import os
import random
import signal
import sqlite3
import threading
import time

from cases import case, run_case
from example_cluster import NAMES, Cluster, open_node, store
from harness import maniac
from hosts import TOOLS
from lake_catalog import DuckDB, Postgres, Proxy, SqlError, eventually

SCHEMA = """
    CREATE TABLE clock(id INTEGER PRIMARY KEY, tick INTEGER);
    CREATE TABLE orders(id INTEGER PRIMARY KEY, amount INTEGER, note TEXT);
    CREATE TABLE tags(name TEXT PRIMARY KEY, weight INTEGER);
    INSERT INTO clock VALUES (1, 0);
    INSERT INTO orders WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500)
    SELECT i, i, 'old' FROM n"""
#: The first column identifies the version, and the others describe all tables at it.
ANSWER = """SELECT (SELECT tick FROM {0}clock), (SELECT count(*) FROM {0}orders),
    (SELECT CAST(sum(id * amount) AS BIGINT) FROM {0}orders),
    (SELECT CAST(coalesce(sum(weight), 0) AS BIGINT) FROM {0}tags)"""
CONFIG = """
[tables.clock]
history_table = "ticks"
[views.total]
query = "SELECT sum(id * amount) AS amount FROM orders"
"""


class Application(threading.Thread):
    """Commits until it is stopped, and records SQLite's answer for each tick."""

    def __init__(self, node, seed):
        super().__init__(daemon=True)
        self.node = node
        self.random = random.Random(seed)
        self.answers = {}
        self.committed = 0
        self.migration = None
        self.is_stopped = False

    def run(self):
        db = open_node(self.node)
        self.answers[0] = db.execute(ANSWER.format("")).fetchone()
        while not self.is_stopped:
            try:
                self.commit(db)
            except sqlite3.OperationalError:
                # The next transaction reads the tick again, whatever this one's outcome was.
                if db.in_transaction:
                    db.execute("ROLLBACK")
            time.sleep(0.1)

    def commit(self, db):
        number = self.random.randrange(600)
        db.execute("BEGIN IMMEDIATE")
        if self.migration:
            db.execute(self.migration)
        db.execute("UPDATE clock SET tick = tick + 1")
        db.execute("INSERT INTO orders(amount, note) VALUES (?, 'new')", [number])
        db.execute("UPDATE orders SET amount = amount + 1 WHERE id = ?", [number])
        db.execute("DELETE FROM orders WHERE id = ? AND id % 3 = 0", [number + 1])
        db.execute("REPLACE INTO tags VALUES (?, ?)", [f"tag{number % 20}", number])
        answer = db.execute(ANSWER.format("")).fetchone()
        self.answers[answer[0]] = answer
        self.migration = None
        db.execute("COMMIT")
        self.committed = answer[0]


class Replica:
    """A DuckDB that attaches the mirror, and a thread that keeps querying it without a wait."""

    def __init__(self, world, name):
        self.world = world
        self.name = name
        self.proxy = Proxy(world.server)
        self.lock = threading.Lock()
        self.tick = 0
        self.answered = 0
        self.duck = None
        self.start(f", config := '{CONFIG}'")
        threading.Thread(target=self.read, daemon=True).start()

    def start(self, options=""):
        duck = self.world.duckdb(self.proxy.catalog, self.name)
        duck(f"""CALL maniac_attach('{self.world.source(self.name)}', schema := 'shop',
            lake := 'lake', tiered := true, flush_interval := '2 seconds',
            maintenance_interval := '10 seconds'{options})""")
        self.duck = duck

    def __call__(self, sql):
        with self.lock:
            return self.duck(sql)

    def read(self):
        query = ANSWER.format("shop.") + ", (SELECT amount::BIGINT FROM shop.total)"
        while True:
            time.sleep(0.3)
            # A replica may fail while it is down or cut off, but must never be wrong.
            with contextlib.suppress(SqlError, EOFError, OSError, ValueError):
                ((*answer, total),) = self(query)
                tick = answer[0]
                if tuple(answer) != self.world.app.answers.get(tick) or total != answer[2]:
                    self.world.faults.append(f"{self.name} answers {answer} and {total}")
                if tick < self.tick:
                    self.world.faults.append(f"{self.name} goes from {self.tick} to {tick}")
                self.tick = tick
                self.answered += 1

    def status(self):
        return self("SELECT role, state FROM maniac_status(mirror := 'shop')")[0]


class World:
    def __init__(self, seed):
        self.faults = []
        self.server = Postgres()
        self.cluster = Cluster(election_timeout="2 s")
        maniac("sql", store("a"), "--create", SCHEMA)
        self.cluster.start().await_health()
        self.app = Application(self.cluster.leader(), seed)
        self.app.start()
        self.replicas = [Replica(self, f"replica{number}") for number in range(3)]

    def source(self, name):
        here = os.getcwd()
        nodes = ",".join(self.cluster.addresses[node] for node in NAMES)
        tls = f"tls_cert={here}/tls/node.pem&tls_key={here}/tls/node.key&tls_ca={here}/tls/ca.pem"
        return f"maniac://{nodes}/main?cache_dir={here}/{name}-cache&{tls}"

    def duckdb(self, catalog, name=None):
        setup = f"""LOAD '{TOOLS}/httpfs.duckdb_extension';
            CREATE SECRET (TYPE s3, KEY_ID 'test', SECRET 'test', REGION 'us-east-1',
                ENDPOINT '{os.environ["S3_ADDRESS"]}', USE_SSL false, URL_STYLE 'path')"""
        # One replica has no database file, and so starts from the lake each time.
        database = ":memory:" if name in (None, "replica2") else f"{name}.duckdb"
        options = f"DATA_PATH 's3://lake/replicas{os.getpid()}/'"
        return DuckDB(catalog, options, bool(name), database, setup, host_name=name)

    def writer(self, among=None):
        """Waits until one of the replicas is the only writer among them, and all are healthy."""

        def settled():
            states = {replica: replica.status() for replica in among or self.replicas}
            writers = [replica for replica, (role, _) in states.items() if role == "writer"]
            are_healthy = all(state == "Streaming" for _, state in states.values())
            return are_healthy and len(writers) == 1 and writers[0]

        return eventually(settled, seconds=180)

    def await_answers(self):
        """Waits until each replica has answered with a commit that is made from now on."""
        tick = self.app.committed
        eventually(lambda: all(replica.tick > tick for replica in self.replicas))
        assert not self.faults, self.faults


def kill(replica):
    replica.duck.kill()
    yield
    replica.start()


def stop(replica):
    with replica.lock:
        replica.duck.exit()
    yield
    replica.start()


def freeze(replica):
    replica.duck.process.send_signal(signal.SIGSTOP)
    yield
    replica.duck.process.send_signal(signal.SIGCONT)


def partition(replica):
    replica.proxy.fault = lambda _: "cut"
    yield
    replica.proxy.fault = lambda _: None


def migrate(world, writer, number):
    world.app.migration = f"ALTER TABLE orders ADD COLUMN extra{number} INTEGER DEFAULT {number}"


def remap(world, writer, number):
    writer(f"CALL maniac_map('shop', 'orders', computed := {{round: 'amount * 0 + {number}'}})")


def check_lake(world):
    app = world.app
    app.is_stopped = True
    app.join()
    writer = world.writer()
    writer("CALL maniac_flush('shop')")
    reader = world.duckdb(world.server.catalog)
    ((tick, *_),) = reader(ANSWER.format("lake.shop."))
    assert tick >= app.committed

    ticks = "SELECT tick, from_version, to_version FROM {}shop.ticks ORDER BY from_version"
    history = reader(ticks.format("lake."))
    first = history[0][0]
    assert [row[0] for row in history] == list(range(first, tick + 1))
    orders = reader("FROM lake.shop.orders ORDER BY id")
    for replica in world.replicas:
        replica("CALL maniac_wait('shop')")
        eventually(lambda: replica(ticks.format("")) == history)
        eventually(lambda: replica("FROM shop.orders ORDER BY id") == orders)

    snapshots = reader("""SELECT snapshot_id FROM lake.snapshots()
        WHERE commit_extra_info LIKE '%"version"%' ORDER BY 1""")
    previous = 0
    for (snapshot,) in snapshots[:: max(1, len(snapshots) // 40)]:
        query = ANSWER
        for table in "clock", "orders", "tags":
            query = query.replace(f"{{0}}{table}", f"lake.shop.{table} AT (VERSION => {snapshot})")
        (answer,) = reader(query)
        assert answer == app.answers[answer[0]] and answer[0] >= previous, snapshot
        previous = answer[0]


def run(rounds):
    seed = int(os.environ.get("MANIAC_SEED", 1))
    chooser = random.Random(seed)
    world = World(seed)
    faults = []
    for number in range(rounds):
        # Each kind of fault comes once in four rounds.
        faults = faults or chooser.sample([kill, stop, freeze, partition], 4)
        fault = faults.pop()
        writer = world.writer()
        victim = writer if chooser.random() < 0.75 else chooser.choice(world.replicas)
        others = [replica for replica in world.replicas if replica is not victim]
        change = [remap, migrate][number % 2]
        is_change_first = chooser.random() < 0.5
        print(f"seed {seed}: {fault.__name__} {victim.name}, {change.__name__}", flush=True)

        if is_change_first:
            change(world, writer, number)
        time.sleep(chooser.random() * 2)
        steps = fault(victim)
        next(steps)
        writer = world.writer(others)
        if not is_change_first:
            change(world, writer, number)
        time.sleep(chooser.random() * 3)
        next(steps, None)
        world.writer()
        world.await_answers()

    check_lake(world)
    assert not world.faults, world.faults
    print("answers:", [replica.answered for replica in world.replicas])


@case(server="s3")
def each_fault_once_in_a_namespace():
    run(4)


@case(server="s3", torture="each round waits for a lease to expire")
def random_faults_in_a_namespace():
    run(int(os.environ.get("MANIAC_ROUNDS", 16)))


run_case(globals())
