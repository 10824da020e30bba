"""One-way partitions of three nodes. Arguments: the SQLite extension, and the name of a case."""

import contextlib
import json
import os
import pathlib
import signal
import socket
import sqlite3
import subprocess
import threading
import time

from cases import case, run_case
from descriptors import open_paths
from harness import MANIAC, Service, connect, fails, maniac, value
from monitored import free_port
from polling import eventually

NODES = (1, 2, 3)


def spawn(function, *arguments):
    """Calls a function in a daemon thread."""
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Cluster:
    """Each node is behind a proxy, which stalls the (client, server, direction) in `blocked`.

    The direction "connections" makes the proxy close the new connections of that link.
    """

    def __init__(self, stack, election_timeout):
        self.blocked = set()
        self.processes = {}
        self.keys = 0
        self.handshake_seconds = 0

        maniac("sql", "1.maniac", "--create", "CREATE TABLE t(k INTEGER PRIMARY KEY)")
        addresses = {}
        for node in NODES:
            proxy = socket.create_server(("127.0.0.1", 0))
            port = free_port()
            addresses[node] = f"127.0.0.1:{proxy.getsockname()[1]}"
            spawn(self.accept, proxy, node, port)
            options = {
                "advertise": addresses[node],
                "timeout": "1 second",
                "election_timeout": election_timeout,
            }
            verb = ["create"] if node == 1 else ["start", "--join", addresses[1]]
            service = Service(
                "cluster",
                *verb,
                f"{node}.maniac",
                f"--id={node}",
                f"--listen=127.0.0.1:{port}",
                "--options",
                json.dumps(options),
            )
            stack.callback(service.kill)
            self.processes[node] = service.process.pid
            if node > 1:
                eventually(
                    lambda: maniac("cluster", "add", "1.maniac", node, addresses[node]) is not None,
                    retried=AssertionError,
                )

        self.db = {node: connect(f"{node}.maniac?vfs=maniac", timeout=1) for node in NODES}
        self.write(*NODES)

    def owner(self, *ports):
        """Returns the node that has the socket with this local and remote port."""
        rows = [line.split() for line in pathlib.Path("/proc/net/tcp").read_text().splitlines()[1:]]
        sockets = {
            f"socket:[{row[9]}]"
            for row in rows
            if tuple(int(end[-4:], 16) for end in row[1:3]) == ports
        }
        for node, process in list(self.processes.items()):
            if sockets.intersection(open_paths(process)):
                return node

    def accept(self, proxy, node, port):
        """Accepts the connections to a node's proxy, and forwards them to the node's port."""
        while True:
            client, (_, client_port) = proxy.accept()
            with contextlib.suppress(OSError):
                sender = self.owner(client_port, proxy.getsockname()[1])
                # The sender is unknown while it joins, and if it has closed the socket.
                is_unknown = sender is None and len(self.processes) == len(NODES)
                if is_unknown or (sender, node, "connections") in self.blocked:
                    client.close()
                    continue
                server = socket.create_connection(("127.0.0.1", port))
                spawn(self.forward, client, server, (sender, node, "requests"))
                spawn(self.forward, server, client, (sender, node, "responses"))

    def forward(self, source, target, link):
        """Copies bytes in one direction, and stalls while the link is blocked."""
        time.sleep(self.handshake_seconds)
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                while link in self.blocked:
                    time.sleep(0.2)
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)

    def block(self, *links, direction="requests"):
        """Blocks exactly these (client, server) links, and opens all others."""
        self.blocked = {(*link, direction) for link in links}

    def write(self, *nodes):
        """Commits one new row on each of these nodes."""
        for node in nodes:
            self.keys += 1
            eventually(
                lambda: self.db[node].execute("REPLACE INTO t VALUES (?)", [self.keys]),
                retried=sqlite3.OperationalError,
            )

    def leader(self, node):
        return value(self.db[node], "SELECT max(node) FROM maniac_cluster WHERE role = 'leader'")

    def refuses(self, node, reason=""):
        """Asserts that a write on this node gets no write lock, for the given reason."""
        fails(lambda: self.db[node].execute("INSERT INTO t VALUES (-1)"), "locked")
        error = value(self.db[node], "SELECT maniac_last_error()")
        assert "the cluster granted no write lock" in error, error
        assert reason in error, error

    def only_healthy(self, *nodes):
        """Waits until exactly these nodes report that they are healthy, and writes on each."""

        def is_healthy(node):
            status = subprocess.run([MANIAC, "status", f"{node}.maniac"], capture_output=True)
            return status.returncode == 0

        # Wait for the unhealthy nodes first.
        for node in sorted(NODES, key=nodes.__contains__):
            eventually(lambda: is_healthy(node) == (node in nodes), interval=0.5)
        self.write(*nodes)


@contextlib.contextmanager
def cluster(election_timeout="1500 ms"):
    """Yields a cluster that node 1 leads. Afterwards, it must recover with exactly its commits."""
    with contextlib.ExitStack() as stack:
        nodes = Cluster(stack, election_timeout)
        yield nodes
        nodes.block()
        nodes.only_healthy(*NODES)
        for db in nodes.db.values():
            eventually(
                lambda: (
                    [key for (key,) in db.execute("SELECT k FROM t")]
                    == list(range(1, nodes.keys + 1))
                )
            )


@case
def a_follower_that_cannot_reach_its_leader_fails_and_is_unhealthy():
    """A follower that cannot reach its leader refuses writes, but still receives commits."""
    with cluster("20 seconds") as nodes:
        nodes.db[2].execute("BEGIN IMMEDIATE")

        nodes.block((2, 1))
        nodes.write(1)
        nodes.db[2].execute("ROLLBACK")

        nodes.refuses(2)
        nodes.only_healthy(1, 3)
        nodes.refuses(2, "node 1 is not responding at 127.0.0.1")

        # A request can also fail with its connection, before it times out. The stalled connection
        # fails within three of these attempts, and the proxy closes its successors.
        nodes.blocked.add((2, 1, "connections"))
        for _ in range(5):
            nodes.refuses(2, "node 1 is not responding at 127.0.0.1")
        eventually(lambda: value(nodes.db[2], "SELECT max(k) FROM t") == nodes.keys)


@case
def an_unreachable_follower_loses_its_write_lease():
    """A follower that no node can reach loses its write lease."""
    with cluster() as nodes:
        eventually(lambda: nodes.db[2].execute("BEGIN IMMEDIATE"), retried=sqlite3.OperationalError)

        nodes.block((1, 2), (3, 2))
        nodes.write(1, 3)
        nodes.db[2].execute("ROLLBACK")

        nodes.only_healthy(1, 3)
        nodes.refuses(2)


@case
def an_unreachable_leader_transfers_its_leadership():
    """A leader that no node can reach transfers its leadership."""
    with cluster() as nodes:
        nodes.block((2, 1), (3, 1))

        nodes.only_healthy(2, 3)
        nodes.refuses(1)


@case
def an_unreachable_leader_without_a_successor_stays():
    """An unreachable leader stays if the other nodes cannot reach each other either."""
    with cluster() as nodes:
        nodes.block((2, 1), (3, 1), (2, 3), (3, 2))

        nodes.only_healthy(1)
        assert nodes.leader(1) == 1
        nodes.refuses(3)


@case
def a_leader_is_elected_although_new_connections_are_slow():
    """A leader is elected although a new connection takes longer than the election timeout."""
    with contextlib.ExitStack() as stack:
        nodes = Cluster(stack, "400 ms")
        leader = eventually(lambda: nodes.leader(1))
        nodes.handshake_seconds = 1

        os.kill(nodes.processes[leader], signal.SIGKILL)

        nodes.write(*set(NODES) - {leader})


@case
def a_leader_that_receives_no_responses_is_replaced():
    """A leader that receives no responses is replaced."""
    with cluster() as nodes:
        nodes.block((1, 2), (1, 3), direction="responses")

        nodes.only_healthy(2, 3)
        nodes.refuses(1)


run_case(globals())
