"""Runs the configuration in clients/examples/cluster, with a directory for each machine."""

import atexit
import contextlib
import os
import pathlib
import shutil
import socket
import sqlite3
import subprocess
import sys
import urllib.error
import urllib.request

from harness import MANIAC, ROOT, connect, value
from lake_catalog import TOOLS, DuckDB, Postgres, SqlError
from polling import eventually

EXAMPLE = ROOT / "clients/examples/cluster"
NAMES = "abc"
#: The parameter with which a connection reads a node that may be behind.
LOCAL = "&maniac_read=local"


def reserve_port():
    """Returns a port that a server can bind again and again, and that the kernel gives to no other."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    atexit.register(reservation.close)
    return reservation.getsockname()[1]


class Cluster:
    """Without a `Network`, the members use ports of the loopback interface."""

    def __init__(self, network=None, settings="", cluster_settings="", election_timeout="400 ms"):
        self.network = network
        self.settings = settings
        self.cluster_settings = cluster_settings
        #: Further environment variables of each member.
        self.environments = {}
        self.processes = {}
        self.catalog = None
        self.election_timeout = election_timeout
        self.addresses = {
            name: f"{network.host(name)}:5001" if network else f"127.0.0.1:{reserve_port()}"
            for name in NAMES
        }
        self.dashboards = {name: reserve_port() for name in (*NAMES, "lake")}
        for name in self.dashboards:
            os.mkdir(name)
        self.renew()
        atexit.register(self.close)

    def close(self):
        for name, process in self.processes.items():
            process.kill()
            process.wait()
            print(f"{name}:", *self.log(name).splitlines()[-8:], sep="\n  ", file=sys.stderr)

    def renew(self):
        """Issues certificates for the members' addresses, with the example's script."""
        names = ",".join(f"IP:{address.split(':')[0]}" for address in self.addresses.values())
        subprocess.run([EXAMPLE / "certificates.sh", names], check=True, capture_output=True)

    def configuration(self, name):
        """Returns the example's configuration of a machine, with the test's addresses and paths."""
        text = (EXAMPLE / ("node.toml" if name in self.addresses else "lake.toml")).read_text()
        changes = {
            f"10.77.0.{host}:5001": address
            for host, address in enumerate(self.addresses.values(), 11)
        }
        changes |= {
            "port = 9100": f"port = {self.dashboards[name]}",
            "[database.cluster]": f'[database.cluster]\nelection_timeout = "{self.election_timeout}"',
            "tls_cert =": f"{self.cluster_settings}\ntls_cert =",
            "# remote =": f"{self.settings}\n#",
        }
        if name == "lake":
            changes["postgres:host=10.77.0.15 dbname=lake user=maniac"] = self.catalog
        changes |= {"/var/lib/maniac": os.path.abspath(name), "/etc/maniac": os.getcwd()}
        for old, new in changes.items():
            text = text.replace(old, new)
        return text

    def start(self, names=NAMES):
        for name in names:
            if name == "lake" and not self.catalog:
                self.catalog = Postgres().catalog
            pathlib.Path(f"{name}.toml").write_text(self.configuration(name))

            prefix = self.network.prefix(name) if self.network and name in self.addresses else []
            with open(f"{name}.log", "a") as log:
                environment = {
                    **os.environ,
                    **self.environments.get(name, {}),
                    "MANIAC_NODE": name,
                    "MANIAC_DUCKDB": str(TOOLS / "duckdb"),
                }
                self.processes[name] = subprocess.Popen(
                    [*prefix, MANIAC, "serve", f"{name}.toml"], env=environment, stderr=log
                )
        return self

    def stop(self, names=NAMES):
        for name in names:
            self.processes[name].terminate()
        assert [self.processes[name].wait() for name in names] == [0] * len(names)

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()

    def wipe(self, name):
        """Kills a member, and deletes its store."""
        self.kill(name)
        shutil.rmtree(store(name))

    def log(self, name):
        return pathlib.Path(f"{name}.log").read_text()

    def get(self, name, path):
        """Returns the status and the body of a response of a member's dashboard."""
        try:
            response = urllib.request.urlopen(f"http://127.0.0.1:{self.dashboards[name]}{path}")
        except urllib.error.HTTPError as error:
            response = error
        return response.status, response.read().decode()

    def leader(self, names=NAMES):
        """Waits until one of the members says that it leads, and returns its name."""
        leads = "SELECT 1 FROM maniac_cluster WHERE is_local AND role = 'leader'"
        return eventually(
            lambda: next((name for name in names if query(name, leads, LOCAL)), None),
            retried=sqlite3.Error,
        )

    def await_health(self):
        """Waits until all three members are healthy voters."""
        voters = "SELECT count(*), sum(role != 'learner') FROM maniac_cluster"
        for name in NAMES:
            eventually(
                lambda: query(name, voters, LOCAL) == [(3, 3)] and not problem(name),
                seconds=300,
                interval=0.3,
                retried=sqlite3.Error,
            )
        return self

    def compare_lake(self, sql):
        """Waits until a DuckDB without the extension gives SQLite's answer."""

        def answer():
            reader = DuckDB(self.catalog, "READ_ONLY", maniac=False)
            try:
                return reader(f"USE lake.shop; {sql}")
            finally:
                reader.kill()

        eventually(lambda: os.path.exists("lake/lake_files"))
        eventually(lambda: answer() == query(self.leader(), sql), interval=1, retried=SqlError)


def store(name):
    return f"{name}/shop.maniac"


def open_node(name, parameters=""):
    return connect(f"{store(name)}?vfs=maniac&mode=rw&quiet=1{parameters}")


def query(name, sql, parameters=""):
    """Runs SQL on a new connection to a member. An error includes maniac_last_error()."""
    with contextlib.closing(open_node(name, parameters)) as db:
        try:
            return db.execute(sql).fetchall()
        except sqlite3.Error as error:
            raise type(error)(f"{error}: {value(db, 'SELECT maniac_last_error()')}") from None


def commit(name, sql):
    """Repeats an idempotent statement until it has committed."""
    eventually(lambda: query(name, sql) is not None, retried=sqlite3.OperationalError)


def problem(name):
    """Returns the error of `maniac status`, or an empty text."""
    done = subprocess.run([MANIAC, "status", store(name)], capture_output=True, text=True)
    return done.stderr if done.returncode else ""


def await_problem(name, text):
    eventually(lambda: text in problem(name), interval=0.3)
