"""Services at their start, reload and stop, restores beside a store, and the errors of buckets."""

import contextlib
import hashlib
import http.server
import json
import os
import pathlib
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import threading
from urllib.parse import parse_qs, urlsplit

from cases import case, run_case
from following import STORE, catch_up, create, store
from harness import MANIAC, ROOT, connect, maniac, maniac_json, value
from monitored import request, scrape
from polling import eventually

BUCKET = f"file://{os.getcwd()}/link/bucket"
S3 = "s3://bucket/app"
LOG = pathlib.Path("log")


def set_reachable(is_reachable):
    """Makes BUCKET reachable or not, by redirecting the symbolic link in its path."""
    os.makedirs("real", exist_ok=True)
    os.symlink("real" if is_reachable else "/dev/null", "new-link")
    os.replace("new-link", "link")


@contextlib.contextmanager
def running(*arguments, is_cut_off=False, prefix=()):
    """Runs the command during a with block, and then terminates it.

    If it `is_cut_off` from its bucket, it must wait for a second signal, and fail.
    """
    with (
        LOG.open("w") as log,
        subprocess.Popen([*prefix, MANIAC, *arguments], stderr=log) as process,
    ):
        try:
            yield process
            process.terminate()
            if is_cut_off:
                logged("waiting to upload the last commits")
                # A signal that follows the first at once counts as the same one.
                eventually(lambda: process.terminate() or process.poll(), interval=0.2)
            code = 130 if is_cut_off else 0
            assert process.wait() == code, (process.returncode, LOG.read_text())
        finally:
            process.kill()


def logged(text, count=1):
    """Waits until the log has `text` at least `count` times."""
    eventually(lambda: LOG.read_text().count(text) >= count)


def configure(text):
    pathlib.Path("maniac.toml").write_text(f"[dashboard]\nport = 0\n{text}")
    return "maniac.toml"


def dashboard_url():
    logged("listening at")
    return LOG.read_text().split("listening at ")[1].split()[0]


def await_health(text):
    eventually(lambda: text in request(f"{dashboard_url()}/healthz").text)


def insert(number, name="app.db"):
    """Inserts a row with the ID `number`, and creates the database first if it is missing."""
    with contextlib.closing(connect(name) if os.path.exists(name) else create(name=name)) as db:
        db.execute("INSERT INTO t VALUES (?, 0)", [number])


def ids(name):
    with contextlib.closing(connect(name)) as db:
        return [number for (number,) in db.execute("SELECT id FROM t")]


def remove(pattern):
    subprocess.run(f"rm -rf {pattern}", shell=True, check=True)


def uploaded(url=BUCKET):
    """Returns the IDs of the rows that a restore from a bucket brings back."""
    remove("check.db*")
    maniac("restore", url, "check.db")
    return ids("check.db")


@case
def a_late_file_and_a_late_bucket():
    """A capture waits for a missing file and for an unreachable bucket, and then uploads all."""
    set_reachable(True)
    with running("follow", "last.db", "--remote", BUCKET + "2", "--enable-wal"):
        logged("last.db to be created")
        insert(1, "last.db")
    assert "error" not in LOG.read_text()
    assert uploaded(BUCKET + "2") == [1]

    # A capture that stops before it has reached its bucket exits with an error.
    set_reachable(False)
    insert(1)
    maniac("follow", "app.db", "--remote", BUCKET, "--once", code=1)
    with running("follow", "app.db", "--remote", BUCKET, is_cut_off=True):
        logged("retrying")

    # One that keeps running records commits during the outage, and uploads them afterwards.
    with running("follow", "app.db", "--remote", BUCKET):
        logged("retrying")
        insert(2)
        eventually(lambda: ids(f"{STORE}?vfs=maniac") == [1, 2])
        assert maniac_json("status", "app.db", code=3)["capture"]["state"] == "following"
        set_reachable(True)
        logged("following app.db")
        maniac("status", "app.db")
    assert uploaded() == [1, 2]


@case
def a_failed_last_upload():
    """A failed last upload fails the capture, and a restore then prefers the newer store."""
    set_reachable(True)
    insert(1)
    with running("follow", "app.db", "--remote", BUCKET, is_cut_off=True):
        logged("following")
        with contextlib.closing(store()) as db:
            value(db, "SELECT maniac_wait_remote()")
            set_reachable(False)
            with contextlib.closing(connect()) as app:
                app.execute("INSERT INTO t VALUES (2, randomblob(20000000))")
            catch_up()
            assert 20e6 < value(db, "SELECT lag_bytes FROM maniac_remote") < 25e6

    set_reachable(True)
    remove("app.db app.db-*")
    maniac("restore", BUCKET, "app.db")

    assert ids("app.db") == [1, 2], "the store is newer than the bucket"


@case
def a_deleted_working_directory():
    """A capture exits with an error when its working directory is deleted."""
    os.mkdir("gone")
    create(name="gone/app.db").close()
    with subprocess.Popen(
        [MANIAC, "follow", "app.db"], cwd="gone", stderr=subprocess.PIPE
    ) as capture:
        try:
            capture.stderr.readline()
            eventually(lambda: not shutil.rmtree("gone"), retried=OSError)
            assert capture.wait(120) != 0
        finally:
            capture.kill()


@case
def patterns():
    """A pattern follows files as they come and go, except for hidden ones."""
    set_reachable(True)
    config = configure(f'[[database]]\nfile = "runs/**/*"\nremote = "{BUCKET}"')
    with running("serve", config, prefix=["sh", "-c", 'ulimit -Sn 24 && exec "$@"', "-"]):
        await_health("cannot list")

        os.makedirs("runs/deep")
        for number, name in enumerate(["a.db", "deep/b c.db", "gone.db", ".hidden.db"]):
            insert(number, f"runs/{name}")
        logged("following", 3)

        remove("runs/gone.db runs/gone.db-*")
        eventually(lambda: scrape(dashboard_url())["store_up"] == [1, 1])
        await_health("ok\n")

        insert(3, "runs/last.db")

    assert sorted(os.listdir("real/bucket")) == ["a.db", "deep", "gone.db", "last.db"]
    assert uploaded(f"{BUCKET}/a.db") == [0]
    assert uploaded(f"{BUCKET}/deep/b%20c.db") == [1]
    assert uploaded(f"{BUCKET}/gone.db") == [2]
    assert uploaded(f"{BUCKET}/last.db") == [3]


@case
def reloads():
    """SIGHUP restarts only the databases whose settings have changed."""
    set_reachable(True)
    kept, changed, removed, added = (f'[[database]]\nfile = "{name}.db"\n' for name in "abcd")
    for name in "abcd":
        insert(1, f"{name}.db")
    remote = f'remote = "{BUCKET}"\n'
    with running("serve", configure(kept + changed + removed)) as process:
        logged("following", 3)

        # A configuration with a mistake changes nothing.
        mistakes = [
            "[[",
            'retention = "long"',
            'keyfile = "absent"',
            remote + "remote_options = { typo = 1 }",
        ]
        for count, mistake in enumerate(mistakes, 1):
            configure(kept + mistake)
            process.send_signal(signal.SIGHUP)
            logged("stays in effect", count)
        assert scrape(dashboard_url())["capture_up"] == [1, 1, 1]

        # A valid one keeps a.db, restarts b.db, stops c.db and starts d.db.
        configure(kept + changed + remote + added)
        process.send_signal(signal.SIGHUP)
        logged("following", 5)
        eventually(
            lambda: subprocess.run([MANIAC, "status", "c.db"], capture_output=True).returncode == 3
        )
        await_health("ok\n")

    assert [LOG.read_text().count(f"following {name}.db") for name in "abcd"] == [1, 2, 1, 1]
    assert uploaded() == [1]


@case
def publishers():
    """A publisher waits for its directory, resumes after a restart, and survives a rotation."""
    pathlib.Path("key").write_bytes(os.urandom(32))
    config = configure(
        '[[database]]\nfile = "app.db"\nkeyfile = "key"\n[[publish]]\nfile = "app.db"\nurl = "sink/events"'
    )
    insert(1)
    events = pathlib.Path("sink/events")

    for number in 2, 3:
        with running("serve", config):
            if number == 2:
                logged("events: No such file")
                await_health("publisher ")
                assert scrape(dashboard_url())["publisher_up"] == [0]
                os.mkdir("sink")

            await_health("ok\n")
            insert(number)
            version = maniac_json("log", "app.db", "--keyfile", "key")[0]["version"]
            eventually(lambda: scrape(dashboard_url())["publisher_version"] == [version])
            values = scrape(dashboard_url())
            assert values["publisher_lag_seconds"] == [0], values
            assert values["publisher_events_total"] > [0], values
            overview = json.loads(request(f"{dashboard_url()}/api/overview").text)
            assert overview["publishers"][0]["version"] == version

    lines = map(json.loads, events.read_text().splitlines())
    published = [line["key"]["payload"]["id"] for line in lines if line["topic"].endswith(".t")]
    assert published == [1, 2, 3]

    # After a rotation, a new file gets only the new events.
    with running("serve", config):
        await_health("ok\n")
        events.rename("sink/rotated")
        insert(4)
        eventually(lambda: '"id":4' in events.read_text(), retried=OSError)
    assert '"id":3' not in events.read_text()


@case
def only_an_empty_prefix_is_not_found():
    set_reachable(True)
    maniac("restore", BUCKET, "new.db", code=4)

    # Every other reason for a failed restore has another exit code.
    pathlib.Path("empty").touch()
    for key, reason in ("absent", "cannot be read"), ("empty", "is empty"):
        assert reason in maniac("restore", BUCKET, "new.db", "--keyfile", key, code=1)
    assert "create or mount" in maniac("restore", BUCKET, "absent/new.db", code=1)
    os.makedirs("real/bucket/ltx")
    pathlib.Path("real/bucket/ltx/0").touch()
    assert "other objects" in maniac("restore", BUCKET, "new.db", code=1)
    assert not list(pathlib.Path().glob("*new.db*"))

    insert(1)
    for name in "MANIAC_KEYFILE", "MANIAC_KEY":
        os.environ[name] = ""
        assert f"{name} is empty" in maniac("follow", "app.db", "--once", code=1)


@case
def a_store_beside_the_target():
    """A restore reuses the store beside its target, unless that has another history."""

    def upload(number, name):
        insert(number, name)
        maniac("follow", name, "--remote", BUCKET, "--once")

    set_reachable(True)
    upload(1, "app.db")
    for name in "behind.db", "diverged.db":
        maniac("restore", BUCKET, name)
    upload(2, "app.db")

    # A store with commits that the bucket lacks is left alone, and can be restored from.
    for name in "diverged.db", "unrelated.db":
        insert(9, name)
        maniac("follow", name, "--once")
        remove(f"{name} {name}-*")
        assert "move the store away" in maniac("restore", BUCKET, name, code=1)
        maniac("restore", f"{name}.maniac", name)
        assert 9 in ids(name)

    # A store that is current, or behind, continues the bucket's history.
    for number, name in (3, "app.db"), (4, "behind.db"):
        remove(f"{name} {name}-*")
        maniac("restore", BUCKET, name)
        upload(number, name)
    assert uploaded() == [1, 2, 3, 4]

    # So does a restore of an earlier version.
    maniac("restore", BUCKET, "past.db", "--at", 1)
    upload(5, "past.db")
    assert uploaded() == [1, 5]


class Handler(http.server.BaseHTTPRequestHandler):
    """Answers the requests of S3 that a store makes, from the objects of its Server."""

    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def etag(self):
        return f'"{hashlib.sha256(self.server.objects.get(self.path, b"")).hexdigest()}"'

    def answer(self, status, body=b"", headers=()):
        self.send_response(status)
        for header in (
            ("Content-Length", len(body)),
            ("ETag", self.etag()),
            ("Last-Modified", self.date_time_string()),
            *headers,
        ):
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def serve(self):
        server = self.server
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        server.thawed.wait()
        server.paths.append(self.path)
        if f"={server.key}/" not in self.headers["Authorization"]:
            self.answer(403, b"<Error><Code>InvalidAccessKeyId</Code></Error>")
        elif not self.path.startswith("/bucket"):
            self.answer(404, b"<Error><Code>NoSuchBucket</Code></Error>")
        elif self.command == "PUT":
            self.put(body)
        elif "list-type" in self.path:
            self.list_objects()
        else:
            self.get()

    def get(self):
        body = self.server.objects.get(self.path)
        if body is None:
            self.answer(404)
            return
        requested_range = self.headers["Range"]
        if not requested_range:
            self.answer(200, body)
            return

        first, last = requested_range.removeprefix("bytes=").split("-")
        offsets = range(len(body))
        if first:
            part = offsets[int(first) : int(last or len(body)) + 1]
        else:
            part = offsets[-int(last) :]
        content_range = f"bytes {part[0]}-{part[-1]}/{len(body)}"
        self.answer(206, body[part.start : part.stop], [("Content-Range", content_range)])

    def list_objects(self):
        prefix = parse_qs(urlsplit(self.path).query).get("prefix", [""])[0]
        row = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>2099-01-01T00:00:00Z</LastModified></Contents>"
        sizes = {
            path.removeprefix("/bucket/"): len(body)
            for path, body in sorted(self.server.objects.items())
        }
        rows = "".join(
            row.format(key, size) for key, size in sizes.items() if key.startswith(prefix)
        )
        self.answer(200, f"<ListBucketResult>{rows}</ListBucketResult>".encode())

    def put(self, body):
        must_be_new = self.headers["If-None-Match"]
        if must_be_new and self.server.resets:
            self.server.resets -= 1
            # Closing a socket that lingers for no time resets the connection.
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            os.close(self.connection.detach())
            self.close_connection = True
        elif must_be_new and self.path in self.server.objects:
            self.answer(412)
        elif self.headers["If-Match"] not in (None, self.etag()):
            self.answer(412)
        else:
            self.server.objects[self.path] = body
            self.answer(200)

    do_GET = do_HEAD = do_PUT = do_POST = serve


class Server(http.server.ThreadingHTTPServer):
    """An S3 server for one access key, which can freeze and reset connections. It deletes nothing."""

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), Handler)
        self.objects = {}
        self.paths = []
        self.resets = 0
        self.thawed = threading.Event()
        self.thawed.set()
        self.rotate("first")
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)

        # The commands that the test starts will use this server, and no other AWS settings.
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            del os.environ[name]
        endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        os.environ.update(
            AWS_ENDPOINT_URL_S3=endpoint,
            AWS_SHARED_CREDENTIALS_FILE="credentials",
            AWS_CONFIG_FILE="/dev/null",
        )
        # As in an image without certificates.
        os.environ.update(SSL_CERT_FILE="/dev/null", SSL_CERT_DIR="absent")
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def rotate(self, key):
        pathlib.Path("credentials").write_text(
            f"[default]\naws_access_key_id = {key}\naws_secret_access_key = made-up"
        )
        self.key = key


@case
def causes_and_remedies():
    """The error for a missing bucket, a wrong key or an unknown certificate names its remedy."""
    server = Server()
    maniac("restore", S3, "new.db", code=4)
    assert "Create the bucket" in maniac("restore", "s3://absent/app", "new.db", code=1)

    # Connections that are reset are no error.
    insert(1)
    server.resets = 2
    maniac("follow", "app.db", "--remote", S3, "--once")

    server.key = "other"
    assert "Correct the credentials" in maniac("restore", S3, "new.db", code=1)

    certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=s3"
    extensions = " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run((certificate + extensions).split(), check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("cert.pem", "key.pem")
    Server(tls)
    assert "AWS_CA_BUNDLE" in maniac("restore", S3, "new.db", code=1)
    os.environ["AWS_CA_BUNDLE"] = "cert.pem"
    maniac("restore", S3, "new.db", code=4)


@case
def a_frozen_server_and_rotated_credentials():
    """A service reports a server that does not answer, and picks up new credentials by itself."""
    server = Server()
    insert(1)
    config = configure(
        f'[[database]]\nfile = "app.db"\nremote = "{S3}"\nremote_options = {{ timeout = "1h" }}'
    )
    with running("serve", config):
        await_health("ok\n")

        server.thawed.clear()
        insert(2)
        await_health("does not answer")

        server.rotate("second")
        server.thawed.set()
        await_health("ok\n")

    assert uploaded(S3) == [1, 2]


@case
def a_killed_restore_resumes():
    """The process is killed at each of its renames."""
    server = Server()
    with contextlib.closing(create()) as db:
        db.execute("INSERT INTO t VALUES (1, randomblob(500000))")
    maniac("follow", "app.db", "--remote", S3, "--once")
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", "renames.so", ROOT / "sql-tests/support/renames.c"],
        check=True,
    )

    command = ["restore", S3, "volume/app.db", "--if-missing"]
    number = 0
    code = None
    while code != 0:
        os.mkdir("volume")
        number += 1
        environment = os.environ | {"LD_PRELOAD": "./renames.so", "KILL_AT_RENAME": str(number)}
        code = subprocess.run([MANIAC, *command], env=environment).returncode
        assert code <= 0

        # The second attempt finishes without downloading the log again.
        server.paths.clear()
        maniac(*command)
        assert not [path for path in server.paths if "/log/" in path], (number, server.paths)
        assert sorted(os.listdir("volume")) == ["app.db", STORE], number
        assert ids("volume/app.db") == [1], number
        assert maniac_json("follow", "volume/app.db", "--once") == {"version": 1}
        shutil.rmtree("volume")
    assert number > 2


run_case(globals())
