"""Measures the backup of a large plain file beside Litestream, and prints Markdown.

Usage: large_file.py EXTENSION DIRECTORY

MANIAC_LITESTREAM names the peer. Both have default settings, and a folder or moto's S3 server as their
bucket.
"""

import collections
import contextlib
import os
import pathlib
import socket
import sqlite3
import subprocess
import sys
import time
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "sql-tests/support"))
from polling import eventually

MANIAC, LITESTREAM = (
    pathlib.Path(sys.argv[1]).resolve().parent / "bin/maniac",
    os.environ["MANIAC_LITESTREAM"],
)
MEGABYTES = 1000 // int(os.environ.get("MANIAC_BENCH_SCALE", 1))
READING = """json_object('sensor', lower(hex(randomblob(16))), 'type', 'temperature', 'degrees', random() % 4000,
    'charge', i % 100, 'software', '2.' || (i % 9), 'room', printf('hall %d, level %d', i % 37, i % 11),
    'flags', json_array('wired', 'verified', 'inside'), 'status', 'the periodic reading has been taken')"""
#: The expression of a row's value, and the rows in one MB.
CONTENTS = {"JSON readings": (READING, 3400), "random bytes": ("randomblob(980)", 950)}

#: Seconds, and the others in MB. Memory is the peak of anonymous memory.
Cost = collections.namedtuple("Cost", "seconds processor memory written peak_disk")


def megabytes(path):
    return (
        int((subprocess.run(["du", "-sk", path], capture_output=True).stdout or b"0").split()[0])
        * 1024
        / 1e6
    )


def measure(local, *command):
    start, memory, disk, polls = time.perf_counter(), 0, 0, 0
    with open("errors", "w") as errors:
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=errors)
    while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
        status = pathlib.Path(f"/proc/{process.pid}/status").read_text()
        memory = max(memory, int((status.partition("RssAnon:")[2] or "0").split()[0]) * 1024 / 1e6)
        if (polls := polls + 1) % 25 == 0:
            disk = max(disk, megabytes(local))
        time.sleep(0.01)
    seconds, (_, status, usage) = time.perf_counter() - start, ended
    assert status == 0, pathlib.Path("errors").read_text()
    return Cost(
        seconds,
        usage.ru_utime + usage.ru_stime,
        memory,
        usage.ru_oublock * 512 / 1e6,
        max(disk, megabytes(local)),
    )


def figures(db, local, backup, restore, log=None):
    def commit():
        db.execute("UPDATE t SET revision = revision + 1 WHERE id = 7")

    os.sync()
    commit()
    first, bucket = measure(local, *backup), megabytes("bucket")
    commit()
    restart, restored = measure(local, *backup), measure(local, *restore)
    check = "SELECT count(*), sum(revision), max(body) FROM t"
    with contextlib.closing(sqlite3.connect("restored.db")) as copy:
        assert copy.execute(check).fetchall() == db.execute(check).fetchall()
    result = {
        "the bucket, MB": bucket,
        "local disk at its peak, MB": first.peak_disk,
        "the first backup, s": first.seconds,
        "its processor time, s": first.processor,
        "its writes, MB": first.written,
        "its memory, MB": first.memory,
        "a restart after one commit, s": restart.seconds,
        "a restore, s": restored.seconds,
        "the restore's memory, MB": restored.memory,
    }
    if log:
        cost = measure(local, *log)
        result |= {"`maniac log`, s": cost.seconds, "`maniac log`, MB": cost.memory}
    subprocess.run(["rm", "-rf", local, "bucket", "restored.db", "restored.db.maniac"], check=True)
    return result


@contextlib.contextmanager
def s3_bucket():
    """Yields the endpoint of a server that has the bucket `backups`, and exports its credentials."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    endpoint = f"http://127.0.0.1:{port}"
    os.environ.update(
        AWS_ACCESS_KEY_ID="test",
        AWS_SECRET_ACCESS_KEY="test",
        AWS_REGION="us-east-1",
        AWS_ENDPOINT_URL=endpoint,
        AWS_ALLOW_HTTP="true",
    )
    # See findings/litestream-rejects-aws-ca-bundle.sh.
    os.environ.pop("AWS_CA_BUNDLE", None)
    command = [sys.executable, ROOT / "sql-tests/support/s3_server.py", str(port)]
    environment = os.environ | {"PYTHONPATH": str(ROOT / ".venv/hosts/s3")}
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, env=environment, stdout=quiet, stderr=quiet) as server:
        try:
            create = urllib.request.Request(f"{endpoint}/backups", method="PUT")
            eventually(lambda: urllib.request.urlopen(create), retried=OSError)
            yield endpoint
        finally:
            server.kill()


def memory_of_backups_to_s3():
    """Returns the megabytes of Maniac's first backup, and of Litestream's."""
    with s3_bucket() as endpoint:
        our_url = "s3://backups/ours"
        ours = measure("app.db.maniac", MANIAC, "follow", "app.db", "--once", "--remote", our_url)
        their_url = f"s3://backups/theirs?endpoint={endpoint}&region=us-east-1"
        theirs = measure(
            ".app.db-litestream", LITESTREAM, "replicate", "-once", "app.db", their_url
        )
    subprocess.run(["rm", "-rf", "app.db.maniac", ".app.db-litestream"], check=True)
    return ours.memory, theirs.memory


def report(name, expression, rows):
    url = f"file://{os.getcwd()}/bucket"
    with contextlib.closing(sqlite3.connect("app.db", isolation_level=None)) as db:
        db.executescript(f"""PRAGMA journal_mode = OFF; CREATE TABLE t(id INTEGER PRIMARY KEY, revision, at, body);
            WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {rows * MEGABYTES})
            INSERT INTO t SELECT i, 0, datetime(1.7e9 + i, 'unixepoch'), {expression} FROM n;
            CREATE INDEX by_time ON t(at); PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL""")
        backup, restore = (
            [MANIAC, "follow", "app.db", "--once", "--remote", url],
            [MANIAC, "restore", url, "restored.db"],
        )
        ours = figures(db, "app.db.maniac", backup, restore, [MANIAC, "log", "app.db"])
        backup, restore = (
            [LITESTREAM, "replicate", "-once", "app.db", url],
            [LITESTREAM, "restore", "-o", "restored.db", url],
        )
        theirs = figures(db, ".app.db-litestream", backup, restore)
        label = "memory of a first upload to S3, MB"
        ours[label], theirs[label] = memory_of_backups_to_s3()
    print(
        f"\n| {megabytes('app.db'):,.0f} MB of {name} | Maniac | Litestream | ratio |\n|---|--:|--:|--:|"
    )
    for label, value in ours.items():
        digits = 2 if label.endswith(", s") else 0
        peer = (
            f"{theirs[label]:,.{digits}f} | {value / theirs[label]:.2f}x"
            if theirs.get(label)
            else " |"
        )
        print(f"| {label} | {value:,.{digits}f} | {peer} |", flush=True)
    os.remove("app.db")


if __name__ == "__main__":
    os.chdir(sys.argv[2])
    print(
        "## Backing up a large file\n\nThe ratios are costs, so less is better. Memory is the peak of anonymous memory."
    )
    for name, content in CONTENTS.items():
        report(name, *content)
