"""Helpers for tests of a lake whose catalog is a real PostgreSQL behind a proxy that injects faults.

The programs that import it take two arguments: the SQLite extension, and the name of a case.
"""

import atexit
import contextlib
import glob
import json
import os
import pathlib
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading

import polling
from hosts import TOOLS

DIST = pathlib.Path(sys.argv[1]).parent

# The servers must also stop if this program is terminated.
signal.signal(signal.SIGTERM, signal.default_int_handler)


def open_store(name="shop", parameters=""):
    loader = sqlite3.connect(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(sys.argv[1])
    uri = f"file:{name}.maniac?vfs=maniac{parameters}"
    return sqlite3.connect(uri, uri=True, isolation_level=None)


def eventually(condition, seconds=90):
    """Returns the first true result of `condition`. Its SQL errors and assertions count as false."""
    return polling.eventually(condition, seconds, interval=0.5, retried=(SqlError, AssertionError))


def refused(run, sql, text):
    """Asserts that `run` fails for `sql` with a message that has `text`."""
    try:
        run(sql)
    except SqlError as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"no error with {text}")


def catalog_at(port):
    return f"postgres:host=127.0.0.1 port={port} user=postgres dbname=lake sslmode=disable gssencmode=disable"


def under_host_name(name):
    """Returns the prefix of a command that runs under another host name, if one is given."""
    if name is None:
        return []
    return ["unshare", "-ru", "sh", "-c", 'hostname "$0" && exec "$@"', name]


class Postgres:
    """A server with the database `lake`. It runs until this program ends."""

    def __init__(self):
        self.home = tempfile.mkdtemp()
        os.chmod(self.home, 0o777)
        atexit.register(shutil.rmtree, self.home)
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.catalog = catalog_at(self.port)
        self._run("initdb", "-N", "-Atrust", "-Upostgres", "-EUTF8", "data")
        self._start()
        atexit.register(self._stop)
        self.sql("CREATE DATABASE lake", "postgres")

    def _run(self, program, *arguments):
        path = max(glob.glob(f"/usr/lib/postgresql/*/bin/{program}"), default=program)
        user = "postgres" if os.getuid() == 0 else None
        done = subprocess.run(
            [path, *arguments], user=user, cwd=self.home, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def _client(self, program, *arguments):
        return self._run(program, "-h127.0.0.1", f"-p{self.port}", "-Upostgres", *arguments)

    def _start(self):
        self._run(
            "pg_ctl", "start", "-Ddata", "-llog", "-o", f"-F -h 127.0.0.1 -p {self.port} -k ''"
        )

    def _stop(self):
        self._run("pg_ctl", "stop", "-mi", "-Ddata")

    def sql(self, statement, database="lake"):
        return self._client("psql", "-XAtc", statement, database)

    def back_up(self):
        """Makes a standby that gets no further commits."""
        self._client("pg_basebackup", "-N", "-cfast", "-Xfetch", "--no-manifest", "-Dstandby")

    def set_back(self):
        """Fails over to the standby."""
        self._stop()
        shutil.rmtree(f"{self.home}/data")
        os.rename(f"{self.home}/standby", f"{self.home}/data")
        self._start()


class Proxy:
    """Relays connections to a server.

    `fault` is called with the bytes of each statement, and returns what happens to its connection:

    - None: nothing;
    - "cut" or "silence": the server does not get the statement;
    - "cut answer" or "silence answer": the server runs it, and the client gets no answer.

    A silenced connection stays open on both sides until one of them closes it.
    """

    def __init__(self, server):
        self.server = server
        self.fault = lambda statement: None
        self.bytes_read = 0
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._lock = threading.Lock()
        self.port = self._listener.getsockname()[1]
        self.catalog = catalog_at(self.port)
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        while True:
            client, _ = self._listener.accept()
            threading.Thread(target=self._serve, args=[client], daemon=True).start()

    def _serve(self, client):
        with (
            client,
            contextlib.suppress(OSError),
            socket.create_connection(("127.0.0.1", self.server.port)) as server,
        ):
            for end in client, server:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # Both directions share this list, which gets the connection's first fault.
            faults = []
            answers = threading.Thread(
                target=self._relay_answers, args=[server, client, faults], daemon=True
            )
            answers.start()
            with contextlib.suppress(OSError):
                self._relay_requests(client, server, faults)
            with contextlib.suppress(OSError):
                server.shutdown(socket.SHUT_RDWR)
            answers.join()

    def _relay_requests(self, client, server, faults):
        with client.makefile("rb") as stream:
            # A header is a type byte and a length, but the startup message has no type byte.
            size = 4
            while len(head := stream.read(size)) == size:
                body = stream.read(int.from_bytes(head[-4:], "big") - 4)
                size = 5

                is_statement = head[:1] in b"QP"  # Query or Parse
                if is_statement and not faults:
                    with self._lock:
                        fault = self.fault(body.strip(b"\0"))
                        if fault:
                            faults.append(fault)
                if faults == ["cut"]:
                    return
                if faults != ["silence"]:
                    server.sendall(head + body)

    def _relay_answers(self, server, client, faults):
        with contextlib.suppress(OSError):
            while (data := server.recv(1 << 16)) and faults != ["cut answer"]:
                if not faults:
                    self.bytes_read += len(data)
                    client.sendall(data)
        with contextlib.suppress(OSError):
            client.shutdown(socket.SHUT_RDWR)


class SqlError(Exception):
    pass


class DuckDB:
    """A DuckDB process with the lake attached as `lake`. Calling it runs SQL, and returns tuples.

    `setup` is SQL that runs before the lake is attached. `tools` is the folder of the shell. In
    DuckDB 2.0, MANIAC_LAKE_FORMAT selects the format of a new lake. With `host_name`, the process
    seems to be on another machine.
    """

    def __init__(
        self,
        catalog,
        options="DATA_PATH 'files'",
        maniac=True,
        database=":memory:",
        setup="",
        tools=TOOLS,
        host_name=None,
    ):
        command = [
            *under_host_name(host_name),
            tools / "duckdb",
            "-unsigned",
            "-init",
            "/dev/null",
            "-jsonlines",
            "-cmd",
            ".bail off",
            database,
        ]
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={"MANIAC_LOG": "off", **os.environ},
        )
        atexit.register(self.kill)

        scanner = "sqlite_scanner" if catalog.startswith("sqlite:") else "postgres_scanner"
        extensions = [tools / scanner, tools / "ducklake"]
        if maniac:
            extensions.append(DIST / "maniac")
        for extension in extensions:
            self(f"LOAD '{extension}.duckdb_extension'")
        if version := os.environ.get("MANIAC_LAKE_FORMAT"):
            self(f"SET ducklake_default_version = '{version}'")
        if setup:
            self(setup)
        self(f"ATTACH 'ducklake:{catalog}' AS lake ({options})")

    def __call__(self, sql):
        print(f"{sql};\n.print @@", file=self.process.stdin, flush=True)
        lines = []
        while (line := self.process.stdout.readline()) != "@@\n":
            if not line:
                raise EOFError(
                    f"DuckDB has ended with {self.process.wait()} at: {sql}\n{''.join(lines)}"
                )
            if line.strip():
                lines.append(line)

        # Each row is a JSON object, so any other line belongs to an error message.
        if not all(line.startswith("{") for line in lines):
            raise SqlError(f"{''.join(lines)}(in: {sql})")
        return [
            json.loads(line, object_pairs_hook=lambda pairs: tuple(v for _, v in pairs))
            for line in lines
        ]

    def exit(self):
        """Ends the process as a user does, by closing its input."""
        self.process.stdin.close()
        self.process.wait()

    def kill(self):
        self.process.kill()
        self.process.wait()
