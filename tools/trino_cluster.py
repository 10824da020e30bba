"""Runs a Trino cluster on loopback, with one read-only Iceberg catalog named `ice`."""

import base64
import contextlib
import decimal
import json
import pathlib
import socket
import subprocess
import time
import urllib.request

#: `tools/setup.sh trino` installs the server and its Java here.
HOME = pathlib.Path(__file__).resolve().parent.parent / ".venv/hosts/trino"
START_SECONDS = 900


class TrinoCluster:
    """A coordinator and its workers, each a process with a folder in `directory`.

    `properties` are added to those of the catalog, for example the credentials of a bucket.
    """

    def __init__(self, directory, catalog_url, workers, properties=None):
        self.properties = properties or {}
        self.directory, self.catalog_url, self.nodes = directory.resolve(), catalog_url, {}
        with contextlib.ExitStack() as stack:
            sockets = [
                stack.enter_context(socket.create_server(("127.0.0.1", 0)))
                for _ in range(workers + 1)
            ]
            self.ports = [listener.getsockname()[1] for listener in sockets]
        self.url = f"http://127.0.0.1:{self.ports[0]}"

    def __enter__(self):
        (self.directory / "plugin").mkdir(parents=True)
        (self.directory / "plugin/iceberg").symlink_to(HOME / "opt/trino-server/plugin/iceberg")
        try:
            for number, port in enumerate(self.ports):
                self.start(f"worker{number}" if number else "coordinator", port)
            self.wait()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for process in self.nodes.values():
            process.kill()
            process.wait()

    def start(self, name, port):
        settings = {
            "node.environment": "demo",
            "node.id": name,
            "node.bind-ip": "127.0.0.1",
            "node.internal-address": "127.0.0.1",
            "http-server.http.port": port,
            "discovery.uri": self.url,
            "plugin.dir": self.directory / "plugin",
            "coordinator": str(name == "coordinator").lower(),
            "node-scheduler.include-coordinator": "false",
        }
        catalog = {
            "connector.name": "iceberg",
            "iceberg.catalog.type": "rest",
            "iceberg.rest-catalog.uri": self.catalog_url,
            "iceberg.security": "READ_ONLY",
            **self.properties,
        }
        folder = self.directory / name
        (folder / "etc/catalog").mkdir(parents=True)
        for file, values in ("config", settings), ("catalog/ice", catalog):
            (folder / f"etc/{file}.properties").write_text(
                "".join(f"{key}={value}\n" for key, value in values.items())
            )
        options = "-Xmx1g -XX:+UseG1GC -XX:TieredStopAtLevel=1 -Djdk.attach.allowAttachSelf=true -Dconfig=etc/config.properties"
        command = [
            HOME / "bin/java",
            *options.split(),
            "-cp",
            HOME / "opt/trino-server/lib/*",
            "io.trino.server.TrinoServer",
        ]
        with open(folder / "log", "w") as log:
            self.nodes[name] = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)

    def wait(self):
        deadline = time.monotonic() + START_SECONDS
        log = lambda name: (self.directory / name / "log").read_text()
        active = "SELECT count(*) FROM system.runtime.nodes WHERE state = 'active'"
        while not all("SERVER STARTED" in log(name) for name in self.nodes) or self.query(
            active
        ) != [(len(self.nodes),)]:
            for name, process in self.nodes.items():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"Trino's {name} did not start:\n{log(name)[-2000:]}")
            time.sleep(0.5)

    def query(self, sql):
        """Returns the rows of a statement (https://trino.io/docs/434/develop/client-protocol.html)."""
        headers = {"X-Trino-User": "maniac", "X-Trino-Client-Capabilities": "PARAMETRIC_DATETIME"}
        request, rows = (
            urllib.request.Request(f"{self.url}/v1/statement", sql.encode(), headers),
            [],
        )
        while True:
            with urllib.request.urlopen(request, timeout=START_SECONDS) as response:
                page = json.load(response)
            if "error" in page:
                raise RuntimeError(f"Trino: {page['error']['message']}")
            rows += [tuple(map(parse, page["columns"], row)) for row in page.get("data", [])]
            if "nextUri" not in page:
                return rows
            request = urllib.request.Request(page["nextUri"], headers=headers)


def parse(column, value):
    """Decodes a value. Times and timestamps remain text, without a fraction of zero."""
    drop_zeros = lambda text: text.removesuffix(".000000")
    parsers = {
        "decimal": decimal.Decimal,
        "varbinary": base64.b64decode,
        "time": drop_zeros,
        "timestamp": drop_zeros,
    }
    return (
        value
        if value is None
        else parsers.get(column["typeSignature"]["rawType"], lambda same: same)(value)
    )
