"""A served lake in S3 continues when the credentials of its role have expired."""

import contextlib
import http.client
import http.server
import os
import pathlib
import subprocess
import threading

from cases import case, run_case
from harness import MANIAC, maniac, maniac_json
from hosts import TOOLS
from polling import eventually

EXPIRED = b"<Error><Code>ExpiredToken</Code><Message>The token has expired.</Message></Error>"


class Gate(http.server.BaseHTTPRequestHandler):
    """Passes on to the S3 server the requests that have the key in the file `key`."""

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        key = pathlib.Path("key").read_text()
        status, headers, answer = 400, [("Content-Length", len(EXPIRED))], EXPIRED
        if f"Credential={key}/" in self.headers.get("Authorization", ""):
            with contextlib.closing(http.client.HTTPConnection(os.environ["S3_ADDRESS"])) as s3:
                s3.request(self.command, self.path, body, dict(self.headers))
                response = s3.getresponse()
                status, headers, answer = response.status, response.getheaders(), response.read()
        self.send_response_only(status)
        for name, text in headers:
            self.send_header(name, text)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(answer)

    do_HEAD = do_PUT = do_POST = do_DELETE = do_GET


def total():
    """Returns the answer of `maniac query`, or None if it fails."""
    try:
        return maniac_json("query", "shop.maniac", "SELECT sum(amount)::INT AS n FROM orders")[0][
            "n"
        ]
    except AssertionError:
        return None


def survives(options):
    gate = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Gate)
    threading.Thread(target=gate.serve_forever, daemon=True).start()
    key = pathlib.Path("key").absolute()
    key.write_text("first")
    maniac("sql", "shop.maniac", "--create", "CREATE TABLE orders(amount INTEGER)")
    maniac("sql", "shop.maniac", "INSERT INTO orders VALUES (20)")
    server = f"ENDPOINT '127.0.0.1:{gate.server_port}', USE_SSL false, URL_STYLE 'path'"
    pathlib.Path("maniac.toml").write_text(f"""[[mirror]]
        store = "shop.maniac"
        lake = "lake.ducklake"
        data_path = "s3://lake/expiring{os.getpid()}/"
        options = {{ {options} }}
        setup = [
          "SET VARIABLE key = (SELECT content FROM read_text('{key}'))",
          "CREATE SECRET (TYPE s3, KEY_ID getvariable('key'), SECRET 'test', {server})",
        ]""")
    environment = os.environ | {"MANIAC_DUCKDB": str(TOOLS / "duckdb")}
    log = pathlib.Path("log")
    service = subprocess.Popen(
        [MANIAC, "serve", "maniac.toml"], env=environment, stderr=log.open("w")
    )

    def starts():
        return log.read_text().count("shop: running")

    try:
        eventually(lambda: starts() == 1)
        assert total() == 20

        # A batch meets the expiry, without any query.
        key.write_text("second")
        maniac("sql", "shop.maniac", "INSERT INTO orders VALUES (30)")
        eventually(lambda: starts() == 2)
        assert total() == 50

        # Only a query meets it.
        key.write_text("third")
        eventually(lambda: total() == 50, interval=0.5)
        assert starts() == 3
        assert "may have expired" in log.read_text()
    finally:
        service.terminate()
        service.wait()
        print(log.read_text())


@case(server="s3")
def a_lake():
    survives("batch_interval = '1 second'")


@case(server="s3", duckdb="1.5.5")
def tiers_in_duckdb_1():
    survives("tiered = true, flush_interval = '1 second'")


run_case(globals())
