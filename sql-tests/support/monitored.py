"""Helpers for tests of the monitoring server: requests, samples, credentials and processes."""

import collections
import contextlib
import http.client
import os
import pathlib
import re
import socket
import ssl
import subprocess
import urllib.parse

from harness import Service, connect
from hosts import TOOLS

TOKEN = "0123456789abcdef0123"
BEARER = {"Authorization": f"Bearer {TOKEN}"}
LAKE = f"LOAD '{TOOLS}/ducklake.duckdb_extension'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')"
Reply = collections.namedtuple("Reply", "status text headers")


def shop(name="shop"):
    """Returns a connection to a new store, whose table t has one row."""
    db = connect(f"{name}.maniac?vfs=maniac")
    db.executescript(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, n INTEGER, v TEXT); INSERT INTO t VALUES (1, 1, 'one')"
    )
    return db


def token_file():
    """Writes TOKEN to a file, and returns the file's name."""
    pathlib.Path("token").write_text(TOKEN + "\n")
    return "token"


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def dashboard(run, arguments=""):
    """Starts the dashboard in a DuckDB, and returns its URL."""
    return run(f"CALL maniac_dashboard(port := 0{arguments})")[0]


def request(url, method="GET", headers=()):
    """Sends a request, and returns the Reply. For HTTPS, it trusts the certificate in cert.pem."""
    parts = urllib.parse.urlsplit(url)
    if parts.scheme == "https":
        connection = http.client.HTTPSConnection(
            parts.netloc, timeout=120, context=ssl.create_default_context(cafile="cert.pem")
        )
    else:
        connection = http.client.HTTPConnection(parts.netloc, timeout=120)
    with contextlib.closing(connection):
        connection.request(method, url.split(parts.netloc, 1)[1] or "/", headers=dict(headers))
        response = connection.getresponse()
        return Reply(response.status, response.read().decode(), response.headers)


def is_listening(url):
    try:
        return bool(request(url))
    except ConnectionError:
        return False


def scrape(url):
    """Returns each metric's values. With MANIAC_PROMTOOL, promtool checks the format and the names."""
    text = request(f"{url}/metrics").text
    if "MANIAC_PROMTOOL" in os.environ:
        subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)
    values = collections.defaultdict(list)
    for name, number in re.findall(r"^maniac_(\w+)\{.*\} (\S+)$", text, re.MULTILINE):
        values[name].append(float(number))
    return values


@contextlib.contextmanager
def background(*command):
    """Runs a command without output during a with block, and then kills it."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def serving(databases, settings=""):
    """Runs `maniac serve` with a dashboard, and yields the URL."""
    pathlib.Path("maniac.toml").write_text(f"{databases}\n[dashboard]\nport = 0\n{settings}")
    with Service("serve", "maniac.toml") as service:
        yield service.first_line.split("listening at ")[1].strip()


def served_cluster():
    """Creates a cluster of one node, and returns its `[[database]]`, which also has a bucket."""
    shop("node").close()
    address = f"127.0.0.1:{free_port()}"
    with Service("cluster", "create", "node.maniac", "--id", "1", "--listen", address):
        pass
    return f'[[database]]\nstore = "node.maniac"\ncluster = {{ id = 1, listen = "{address}" }}\nremote = "file://{os.getcwd()}/bucket"\n'
