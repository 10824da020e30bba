"""Runs `maniac serve` beside PocketBase and Gitea. Its resources must level off.

The service uploads to an S3 server, and runs a mirror with views, a lake and a publisher. The
applications keep their data at a constant size. `make soak` runs this in an empty directory, which
gets soak.csv and soak.svg.
"""

import collections
import contextlib
import csv
import itertools
import json
import os
import pathlib
import random
import sqlite3
import subprocess
import sys
import time

import boto3
from matplotlib import pyplot

import applications
from cases import run_case
from fake_clock import fake_clock_of_children, set_clock
from harness import MANIAC, ROOT, maniac, maniac_json
from monitored import free_port
from polling import eventually

MINUTES = float(os.environ.get("MANIAC_MINUTES", 60))
SECONDS_PER_STEP = 2
STEPS_PER_MINUTE = 60 // SECONDS_PER_STEP
# A bucket gets one checkpoint an hour, and keeps expired objects for another, so its size repeats
# each hour from the third hour on. The wall clock therefore runs this many times as fast.
CLOCK_RATE = 8
#: The peak of the last quarter may exceed that of the quarter before by this factor. A size that
#: grows in proportion to the time has 1.33.
MAX_GROWTH = 1.1
#: The mirrors are saturated for this part of the run. DuckDB's memory levels off only after thousands
#: of batches (findings/duckdb-eviction-queues-grow.sh), and the applications alone cause too few.
PEAK = 1 / 5
S3 = f"http://127.0.0.1:{free_port()}"
CONFIG = f"""
[[database]]
file = "data.db"
retention = "16 minutes"
remote = "s3://soak/pocketbase"
remote_options = {{ endpoint = "{S3}", allow_http = true }}

[[database]]
file = "app.db"
retention = "16 minutes"
remote = "s3://soak/gitea"
remote_options = {{ endpoint = "{S3}", allow_http = true }}

[[mirror]]
file = "data.db"
config = "views.toml"
# At this rate, DuckDB's default would checkpoint only a few times a day.
setup = ["SET wal_autocheckpoint = '256 KB'"]

[[mirror]]
file = "app.db"
name = "archive"
lake = "sqlite:lake/catalog.sqlite"
data_path = "lake/files"
options = {{ tables = ["issue", "comment"], snapshot_retention = "16 minutes" }}

[[publish]]
file = "data.db"
url = "events.jsonl"
tables = ["posts"]
"""
VIEWS = """
[views.topics]
query = "SELECT topic, count(*) AS posts, sum(likes) AS likes FROM posts GROUP BY topic"
[views.best]
query = "SELECT id, topic, likes FROM posts QUALIFY row_number() OVER (PARTITION BY topic ORDER BY likes DESC, id) = 1"
"""
rng = random.Random(int(os.environ.get("MANIAC_SEED", 1)))


def blog(request):
    """Each step replaces the oldest of 500 posts, and updates another."""
    fields = [
        {"name": name, "type": "text" if name == "body" else "number"}
        for name in ("body", "topic", "likes")
    ]
    request("POST", "collections", name="posts", fields=fields)
    path = "collections/posts/records"

    def create():
        body = rng.randbytes(300).hex()
        return request("POST", path, body=body, topic=rng.randrange(20), likes=0)["id"]

    posts = collections.deque(create() for _ in range(500))
    while True:
        yield
        posts.append(create())
        request("PATCH", f"{path}/{rng.choice(posts)}", likes=rng.randrange(1000))
        request("DELETE", f"{path}/{posts.popleft()}")


def tracker(request):
    """Each step replaces the oldest of 20 issues."""
    request("POST", "v1/user/repos", name="shop")
    path = "v1/repos/ada/shop/issues"
    for number in itertools.count(1):
        request("POST", path, title=f"issue {number}", body=rng.randbytes(300).hex())
        request("POST", f"{path}/{number}/comments", body=rng.randbytes(100).hex())
        if number > 20:
            request("DELETE", f"{path}/{number - 20}")
        if number >= 20:
            yield


def saturate_mirrors(deadline):
    """Updates both files until `deadline`. A query makes the lake write a batch without its usual delay."""

    def connect(file):
        return contextlib.closing(sqlite3.connect(file, timeout=60, isolation_level=None))

    with connect("app.db") as gitea, connect("data.db") as pocketbase:
        while time.monotonic() < deadline:
            for table in "issue", "comment":
                gitea.execute(
                    f"UPDATE {table} SET updated_unix = updated_unix + 1 WHERE id = (SELECT max(id) FROM {table})"
                )
            with subprocess.Popen(
                [MANIAC, "query", "app.db", "--mirror", "archive", "SELECT 1"],
                stdout=subprocess.DEVNULL,
            ) as query:
                while query.poll() is None:
                    pocketbase.execute(
                        "UPDATE posts SET likes = (likes + 1) % 1000 WHERE rowid = (SELECT max(rowid) FROM posts)"
                    )
                    time.sleep(0.03)
            assert query.returncode == 0


def consume_events(posts):
    """Rotates the file of events, and applies the one that was rotated before to `posts`."""
    with contextlib.suppress(FileNotFoundError), open("events.old") as events:
        for event in map(json.loads, events):
            value = event.get("value") or {}
            value = value.get("payload", value)
            if value.get("op") == "d":
                del posts[value["before"]["id"]]
            elif value.get("op"):
                posts[value["after"]["id"]] = value["after"]["likes"]
        os.remove("events.old")
    with contextlib.suppress(FileNotFoundError):
        os.rename("events.jsonl", "events.old")


def megabytes(pattern):
    """Returns the size of all files under the directories that match a pattern."""
    total = 0
    for directory in pathlib.Path().glob(pattern):
        for folder, _, names in os.walk(directory):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    total += os.stat(f"{folder}/{name}").st_size
    return total / 1e6


def measure(processes, s3):
    """Returns one sample of the figures, whose names have the form "unit: subject"."""
    figures = {}
    for name, pid in processes.items():
        status = dict(
            line.split(":", 1)
            for line in pathlib.Path(f"/proc/{pid}/status").read_text().splitlines()
        )
        figures[f"memory in MB: {name}"] = int(status["RssAnon"].split()[0]) / 1e3
        figures[f"descriptors: {name}"] = len(os.listdir(f"/proc/{pid}/fd"))

    wal = sum(file.stat().st_size for file in pathlib.Path().glob("*-mirrors/*.wal")) / 1e6
    assert wal < 2 * 64, "a mirror checkpoints DuckDB's write-ahead log at 64 MiB"
    for name, pattern in (
        ("stores", "*.maniac"),
        ("native mirror", "data.db.maniac-mirrors"),
        ("lake", "lake"),
    ):
        figures[f"disk in MB: {name}"] = megabytes(pattern)

    pages = s3.get_paginator("list_objects_v2").paginate(Bucket="soak")
    sizes = [item["Size"] for page in pages for item in page.get("Contents", [])]
    return figures | {
        "bucket in MB: both prefixes": sum(sizes) / 1e6,
        "objects: both prefixes": len(sizes),
    }


def processes_of(service):
    """Returns the service and its mirrors. One that has been restarted fails the next measurement."""
    tasks = pathlib.Path(f"/proc/{service.pid}/task").iterdir()
    children = [pid for task in tasks for pid in (task / "children").read_text().split()]
    processes = {"service": service.pid}
    for pid in children:
        command_line = pathlib.Path(f"/proc/{pid}/cmdline").read_text()
        name = "native mirror" if "data.db.maniac-mirrors/" in command_line else "lake"
        processes[name] = pid
    assert len(processes) == 3, children
    return processes


def plot(samples):
    """Draws the samples to soak.svg, with a chart for each unit."""
    groups = collections.defaultdict(list)
    for name in list(samples[0])[1:]:
        groups[name.split(": ")[0]].append(name)
    pyplot.rcParams.update({"svg.fonttype": "none"})
    figure, charts = pyplot.subplots(
        len(groups), sharex=True, figsize=(9, 10), layout="constrained"
    )
    for axes, (unit, names) in zip(charts, groups.items()):
        for name in names:
            axes.plot(
                [row["minute"] for row in samples],
                [row[name] for row in samples],
                label=name.split(": ")[1],
            )
        axes.set(ylabel=unit, ylim=(0, None))
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5))
    charts[-1].set(xlabel="minute")
    figure.savefig("soak.svg", metadata={"Date": None, "Creator": None})


def growing(samples):
    """Returns the last two peaks of each figure that has not levelled off."""
    quarter = max(1, len(samples) // 4)
    figures = {}
    for name in list(samples[0])[1:]:
        earlier_peak = max(row[name] for row in samples[-2 * quarter : -quarter])
        last_peak = max(row[name] for row in samples[-quarter:])
        # A request that is in flight has a few descriptors, so their number may be a little higher.
        allowance = 4 if name.startswith("descriptors") else 0
        if last_peak > MAX_GROWTH * earlier_peak + allowance:
            figures[name] = [earlier_peak, last_peak]
    return figures


def soak():
    os.environ.update(
        AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY="test", AWS_REGION="us-east-1"
    )
    pathlib.Path("maniac.toml").write_text(CONFIG)
    pathlib.Path("views.toml").write_text(VIEWS)
    os.mkdir("lake")
    fake_clock_of_children()
    with contextlib.ExitStack() as stack:

        def start(log, *command):
            process = stack.enter_context(
                subprocess.Popen(command, stderr=stack.enter_context(open(log, "w")))
            )
            stack.callback(process.terminate)
            return process

        # Start the S3 server and the applications, and give them their initial data.
        start(
            os.devnull,
            ROOT / ".venv/bin/python",
            ROOT / "sql-tests/support/s3_server.py",
            S3.rsplit(":")[-1],
        )
        s3 = boto3.client("s3", endpoint_url=S3, region_name="us-east-1")
        eventually(lambda: s3.create_bucket(Bucket="soak"), retried=Exception)
        _, request_to_pocketbase = stack.enter_context(applications.pocketbase())
        _, request_to_gitea = stack.enter_context(applications.gitea())
        posting = blog(request_to_pocketbase)
        tracking = tracker(request_to_gitea)
        next(posting)
        next(tracking)

        service = start("service.log", MANIAC, "serve", "maniac.toml")
        eventually(
            lambda: all(
                f"mirror {name}: running" in pathlib.Path("service.log").read_text()
                for name in ("data", "archive")
            )
        )

        # Run the load, and take a sample every 15 steps.
        processes = processes_of(service)
        began = time.monotonic()
        samples = []
        posts = {}
        with open("soak.csv", "w", buffering=1) as table:
            writer = csv.writer(table)
            for step in range(int(MINUTES * STEPS_PER_MINUTE)):
                elapsed = SECONDS_PER_STEP * step
                if step < PEAK * MINUTES * STEPS_PER_MINUTE:
                    saturate_mirrors(began + elapsed)
                time.sleep(max(0, began + elapsed - time.monotonic()))
                set_clock(elapsed * (CLOCK_RATE - 1))
                next(posting)
                if step % 5 == 0:
                    next(tracking)
                if step % 15 == 0:
                    consume_events(posts)
                    sample = {"minute": (time.monotonic() - began) / 60} | measure(processes, s3)
                    samples.append(sample)
                    if step == 0:
                        writer.writerow(sample.keys())
                    writer.writerow([round(value, 2) for value in sample.values()])
        plot(samples)

        # Each copy equals its source, including the one that the events have built.
        report = maniac("verify", "maniac.toml")
        print(report)
        assert report.count(" equal") == 6
        expected = {
            row["id"]: row["likes"]
            for row in maniac_json("sql", "data.db", "SELECT id, likes FROM posts")
        }

        def events_have_caught_up():
            consume_events(posts)
            return posts == expected

        eventually(events_have_caught_up, interval=1)
        service.terminate()
        assert service.wait() == 0

    assert "error" not in pathlib.Path("service.log").read_text(), "service.log has errors"
    figures = growing(samples)
    if figures:
        sys.exit(f"These figures still grow: {figures}")


run_case(globals())
