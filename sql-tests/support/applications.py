"""Starts unmodified web applications in the working directory.

Each context manager yields the process, and a function that sends a request as an administrator.
"""

import contextlib
import getpass
import json
import os
import pathlib
import socket
import subprocess
import urllib.request

from harness import ROOT
from polling import eventually


def web_client():
    """Returns a free address, the headers of requests, and a function that sends one."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = "127.0.0.1:%d" % probe.getsockname()[1]
    headers = {"Content-Type": "application/json"}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def request(method, path, **body):
        url = f"http://{address}/api/{path}"
        message = urllib.request.Request(url, json.dumps(body).encode(), headers, method=method)
        with opener.open(message) as answer:
            return json.loads(answer.read() or "null")

    return address, headers, request


@contextlib.contextmanager
def pocketbase():
    """Runs PocketBase, whose database is data.db, in WAL mode."""
    program = ROOT / ".venv/hosts/pocketbase/bin/pocketbase"
    subprocess.run(
        [program, "superuser", "upsert", "ada@example.com", "a long password", "--dir=."],
        check=True,
        capture_output=True,
    )
    address, headers, request = web_client()
    server = subprocess.Popen(
        [program, "serve", f"--http={address}", "--dir=.", "--automigrate=false"],
        stdout=subprocess.PIPE,
    )
    try:
        assert b"Server started" in server.stdout.readline()
        headers["Authorization"] = request(
            "POST",
            "collections/_superusers/auth-with-password",
            identity="ada@example.com",
            password="a long password",
        )["token"]
        yield server, request
    finally:
        server.kill()


@contextlib.contextmanager
def gitea():
    """Runs Gitea, whose database is app.db, with a rollback journal."""
    address, headers, request = web_client()
    host, port = address.split(":")
    settings = f"""RUN_USER = {getpass.getuser()}
        I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
        [server]\nHTTP_ADDR = {host}\nHTTP_PORT = {port}\nDISABLE_SSH = true
        [database]\nDB_TYPE = sqlite3\nPATH = {os.getcwd()}/app.db\nSQLITE_TIMEOUT = 30000
        [security]\nINSTALL_LOCK = true
        [oauth2]\nENABLED = false
        [cron.update_checker]\nENABLED = false"""
    pathlib.Path("app.ini").write_text("\n".join(map(str.strip, settings.splitlines())))
    program = [
        os.environ.get("MANIAC_GITEA", ROOT / ".venv/hosts/gitea/bin/gitea"),
        "-w",
        os.getcwd(),
        "-c",
        os.path.abspath("app.ini"),
    ]

    def run(arguments):
        command = [*program, *arguments.split()]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    run("migrate")
    run(
        "admin user create --admin --username ada --random-password --email ada@example.com --must-change-password=false"
    )
    token = run("admin user generate-access-token --username ada --scopes all --raw").split()[-1]
    headers["Authorization"] = f"token {token}"

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    server = subprocess.Popen([*program, "web"], stdout=subprocess.DEVNULL)
    try:
        eventually(is_listening)
        yield server, request
    finally:
        server.kill()
