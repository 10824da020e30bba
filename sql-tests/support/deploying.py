"""Instances of `maniac run`, each with a disk and with a link to the bucket that can be cut.

The bucket is a folder. If MANIAC_MINIO names MinIO's program, it is a bucket on that server.
"""

import atexit
import contextlib
import itertools
import json
import os
import pathlib
import select
import socket
import subprocess
import sys
import tempfile
import threading
import urllib.request
from signal import SIGTERM

from harness import MANIAC, connect, maniac, maniac_json
from polling import eventually

HOME = pathlib.Path.cwd()
MINIO = os.environ.get("MANIAC_MINIO")
#: Each disk and each instance takes the next number for the names of its files.
NUMBERS = itertools.count()
URL = "s3://backups/app" if MINIO else f"file://{HOME}/backups/app"
#: It commits at its start and at each signal, and prints each value that it has committed.
APPLICATION = [
    sys.executable,
    "-uSc",
    """
import os, signal, sqlite3
signals = {signal.SIGTERM, signal.SIGUSR1}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
db = sqlite3.connect("app.db", isolation_level=None, timeout=60)
db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v)")
def commit():
    db.execute("INSERT INTO t(v) VALUES (?)", [value := os.urandom(8).hex()])
    print(value)
commit()
while signal.sigwait(signals) != signal.SIGTERM:
    commit()
commit()
""",
]


def spawn(command, **arguments):
    """Starts a process that is killed when this program ends."""
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, **arguments)
    atexit.register(process.kill)
    return process


def start_minio():
    """Starts MinIO with the bucket `backups`, and returns its port."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    secret = os.urandom(8).hex()
    endpoint = f"http://127.0.0.1:{port}"
    os.environ.update(
        MINIO_ROOT_USER="test", MINIO_ROOT_PASSWORD=secret, MINIO_BROWSER="off", MINIO_UPDATE="off"
    )
    os.environ.update(
        AWS_ACCESS_KEY_ID="test",
        AWS_SECRET_ACCESS_KEY=secret,
        AWS_REGION="us-east-1",
        AWS_ENDPOINT_URL=endpoint,
    )

    os.makedirs("minio/backups")
    spawn(
        [
            MINIO,
            "server",
            "--quiet",
            "--certs-dir",
            "certs",
            "--address",
            f"127.0.0.1:{port}",
            "minio",
        ],
        stdout=subprocess.DEVNULL,
    )
    eventually(lambda: urllib.request.urlopen(f"{endpoint}/minio/health/cluster"), retried=OSError)
    return port


if MINIO:
    SERVER_PORT = start_minio()
else:
    SERVER_PORT = None
    os.mkdir("backups")


class Disk:
    """A machine's directory. It reaches the bucket through a symbolic link, or through a proxy."""

    def __init__(self):
        self.path = HOME / f"disk{next(NUMBERS)}"
        self.path.mkdir()
        self.file = self.path / "app.db"
        self.environment = {}
        self.url = URL if MINIO else f"file://{self.path}/link/app"
        self.set_online(True)
        if MINIO:
            listener = socket.create_server(("127.0.0.1", 0))
            self.environment["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{listener.getsockname()[1]}"
            threading.Thread(target=self.accept, args=[listener], daemon=True).start()

    def set_online(self, is_online):
        self.is_online = is_online
        (self.path / "next").symlink_to(HOME / "backups" if is_online else "/dev/null")
        (self.path / "next").replace(self.path / "link")

    def accept(self, listener):
        while True:
            client, _ = listener.accept()
            threading.Thread(target=self.relay, args=[client], daemon=True).start()

    def relay(self, client):
        """Copies bytes between a client and MinIO, until one closes or the disk is offline."""
        with (
            contextlib.suppress(OSError),
            client,
            socket.create_connection(("127.0.0.1", SERVER_PORT)) as server,
        ):
            peers = {client: server, server: client}
            while True:
                readable, _, _ = select.select(peers, [], [])
                source = readable[0]
                data = source.recv(1 << 16)
                if not data or not self.is_online:
                    break
                peers[source].sendall(data)


class Instance:
    """A process on a disk. By default, it is `maniac run` with the application."""

    def __init__(self, *flags, disk=None, lease="3 seconds", verb="run", command=None):
        self.disk = disk or Disk()
        number = next(NUMBERS)
        self.output = HOME / f"{number}.out"
        self.errors = HOME / f"{number}.log"
        options = json.dumps({"lease_timeout": lease, "upload_interval": "50 ms"})
        child = ["--", *APPLICATION] if verb == "run" else []
        command = command or [
            MANIAC,
            verb,
            "app.db",
            "--remote",
            self.disk.url,
            "--options",
            options,
            *flags,
            *child,
        ]
        with self.output.open("w") as output, self.errors.open("w") as errors:
            self.process = spawn(
                command,
                cwd=self.disk.path,
                env=os.environ | self.disk.environment,
                stdout=output,
                stderr=errors,
            )

    def commits(self):
        """Returns the values that the application has committed so far."""
        return set(self.output.read_text().split())

    def until(self, condition):
        """Waits for a condition, and fails at once if the process ends before it holds."""
        eventually(lambda: self.process.poll() is not None or condition())
        assert condition(), (self.errors, self.process.returncode, self.errors.read_text())
        return self

    def logs(self, text):
        return self.until(lambda: text in self.errors.read_text())

    def started(self):
        return self.until(self.commits).logs("following")

    def exits(self, code):
        assert self.process.wait(120) == code, (
            self.errors,
            self.process.returncode,
            self.errors.read_text(),
        )
        return self

    def give_up(self):
        """Stops the instance during an outage, which takes a second signal."""
        self.signal(SIGTERM).logs("waiting to upload the last commits")
        # A signal that follows the first at once counts as the same one.
        eventually(lambda: self.signal(SIGTERM).process.poll(), interval=0.2)
        return self.exits(130)

    def signal(self, number):
        self.process.send_signal(number)
        return self


def restored(url=URL, *arguments):
    """Returns the values in a history."""
    with tempfile.TemporaryDirectory(dir=HOME) as directory:
        maniac("restore", url, f"{directory}/app.db", *arguments)
        with contextlib.closing(connect(f"{directory}/app.db")) as db:
            return {value for (value,) in db.execute("SELECT v FROM t")}


def histories(kind="diverged"):
    """Returns the URLs of the bucket's histories of one kind."""
    return [history["url"] for history in maniac_json("histories", URL) if history["kind"] == kind]
