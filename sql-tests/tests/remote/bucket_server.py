"""Uploads, verifies, restores and takes over a store on a real server: EXTENSION SERVER."""

import base64
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

EXTENSION, SERVER = sys.argv[1:]
KEY = "GK" + os.urandom(12).hex()
SECRET = os.urandom(32).hex()
IGNORES_CONDITIONS = SERVER in ("garage", "rclone")
OPTIONS = json.dumps({"single_writer": IGNORES_CONDITIONS})
DIGEST = "SELECT hex(sha3_query('SELECT * FROM t'))"


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for _ in range(count)
        ]


def s3(command, port, prepare=None):
    """Returns the server's command, a URL, and functions that create the bucket and delete a pack."""
    import boto3

    endpoint = f"http://127.0.0.1:{port}"
    os.environ.update(
        AWS_ENDPOINT_URL=endpoint, AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET
    )
    bucket = boto3.resource("s3", endpoint_url=endpoint, region_name="us-east-1").Bucket("backups")

    def create():
        if prepare:
            prepare()
        bucket.create()
        if SERVER == "versioned_minio":
            bucket.Versioning().enable()

    def delete_largest():
        max(bucket.objects.all(), key=lambda stored: stored.size).delete()

    return command, "s3://backups/shop", create, delete_largest


def seaweedfs():
    names = [
        f"{part}.port{grpc}"
        for part in ("s3", "master", "volume", "filer")
        for grpc in ("", ".grpc")
    ]
    ports = dict(zip(names, free_ports(len(names))))
    command = "weed server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -s3 -s3.port.iceberg=0 -volume.max=100".split()
    command += [
        "-master.volumeSizeLimitMB=100",
        *(f"-{name}={port}" for name, port in ports.items()),
    ]
    return s3(command, ports["s3.port"])


def minio():
    (port,) = free_ports(1)
    os.environ.update(
        MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=SECRET, MINIO_BROWSER="off", MINIO_UPDATE="off"
    )
    return s3(f"minio server data --certs-dir certs --address 127.0.0.1:{port}".split(), port)


versioned_minio = minio


def rclone():
    (port,) = free_ports(1)
    os.mkdir("data")
    return s3(
        f"rclone serve s3 data --addr 127.0.0.1:{port} --auth-key {KEY},{SECRET}".split(), port
    )


def garage():
    port, rpc = free_ports(2)
    Path("garage.toml").write_text(f"""
        metadata_dir = "meta"
        data_dir = "data"
        db_engine = "sqlite"
        replication_factor = 1
        rpc_bind_addr = "127.0.0.1:{rpc}"
        rpc_public_addr = "127.0.0.1:{rpc}"
        rpc_secret = "{SECRET}"
        s3_api = {{ s3_region = "us-east-1", api_bind_addr = "127.0.0.1:{port}" }}""")
    os.environ["GARAGE_CONFIG_FILE"] = "garage.toml"
    script = f"""garage layout assign -z one -c 1G $(garage node id -q | cut -d@ -f1)
        garage layout apply --version 1
        garage key import --yes {KEY} {SECRET}
        garage key allow --create-bucket {KEY}"""
    return s3(
        ["garage", "server"],
        port,
        lambda: subprocess.run(["sh", "-ec", script], check=True, capture_output=True),
    )


def azurite():
    (port,) = free_ports(1)
    key = base64.b64encode(os.urandom(32)).decode()
    endpoint = f"http://127.0.0.1:{port}/test"
    os.environ.update(AZURITE_ACCOUNTS=f"test:{key}", AZURE_STORAGE_ENDPOINT=endpoint)
    os.environ.update(AZURE_STORAGE_ACCOUNT_NAME="test", AZURE_STORAGE_ACCOUNT_KEY=key)
    client = f"""const blob = require('@azure/storage-blob');
        const bucket = new blob.ContainerClient('{endpoint}/backups', new blob.StorageSharedKeyCredential('test', '{key}'));"""
    delete = """Array.fromAsync(bucket.listBlobsFlat()).then((all) =>
        bucket.deleteBlob(all.sort((a, b) => b.properties.contentLength - a.properties.contentLength)[0].name))"""

    def node(script):
        return lambda: subprocess.run(
            ["node", "-e", client + script], check=True, capture_output=True
        )

    command = ["azurite-blob", "--blobPort", str(port), "--silent", "--disableTelemetry"]
    return command, "az://backups/shop", node("bucket.createIfNotExists()"), node(delete)


def sql(store, statements, error=""):
    """Returns the last line that sqlite3 prints, after checking that it fails only as expected."""
    arguments = [":memory:", f".load {EXTENSION}", f".open 'file:{store}?vfs=maniac'", statements]
    done = subprocess.run(
        ["sqlite3", "-bail", *arguments],
        capture_output=True,
        text=True,
        timeout=600,
        env={"MANIAC_LOG": "off", **os.environ},
    )
    if error:
        assert error in done.stderr, (statements, done.stderr)
    else:
        assert not done.stderr, (statements, done.stderr)
    return (done.stdout.splitlines() or [""])[-1]


def check(url, delete_largest):
    """A store is uploaded, repaired, restored, and taken over by its restored copy."""
    sql(
        "a",
        f"SELECT maniac_remote_probe('{url}')",
        error="single_writer" if IGNORES_CONDITIONS else "",
    )
    warnings = json.loads(sql("a", f"SELECT maniac_remote_probe('{url}', '{OPTIONS}')"))["warnings"]
    expected = [True] if SERVER == "versioned_minio" else []
    assert ["versioning" in warning for warning in warnings] == expected, warnings

    # Upload two versions, lose an object, and repair the bucket.
    sql(
        "a",
        "CREATE TABLE t AS SELECT randomblob(3000) AS x FROM generate_series(1, 10000); SELECT maniac_gc()",
    )
    first = sql("a", f"SELECT maniac_remote('{url}', '{OPTIONS}'); {DIGEST}")
    second = sql("a", f"UPDATE t SET x = randomblob(3000) WHERE rowid % 10 = 0; {DIGEST}")
    delete_largest()
    assert len(json.loads(sql("a", "SELECT maniac_remote_verify()"))["repaired"]) == 1

    # Restore the newest version at once, and the first one on demand.
    sql(
        "a",
        f"""SELECT maniac_restore('{url}', 'b'), maniac_restore('{url}', 'c', 1, '{{"fetch": "on_demand"}}')""",
    )
    assert sql("b", DIGEST) == second
    assert sql("c", DIGEST) == first

    # The restored store takes over, and the original can no longer upload.
    third = sql(
        "b",
        f"SELECT maniac_remote('{url}', '{OPTIONS}'); DELETE FROM t WHERE rowid > 9; SELECT maniac_gc_remote(); {DIGEST}",
    )
    sql("a", "DELETE FROM t; SELECT maniac_wait_remote()", error=url)
    sql("b", f"SELECT maniac_restore('{url}', 'd')")
    assert sql("d", DIGEST) == third


def check_run(url):
    """Each instance begins on an empty disk, and adds a row."""
    insert = "PRAGMA busy_timeout = 60000; CREATE TABLE IF NOT EXISTS t(x); INSERT INTO t VALUES (1); SELECT count(*) FROM t"
    for count in "123":
        run = [
            Path(EXTENSION).parent / "bin/maniac",
            "run",
            f"{count}.db",
            "--remote",
            url,
            "--options",
            OPTIONS,
        ]
        done = subprocess.run(
            [*run, "--", "sqlite3", f"{count}.db", insert],
            capture_output=True,
            text=True,
            timeout=600,
        )
        assert done.returncode == 0, done
        assert done.stdout.split()[-1] == count, done


with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
    command, url, create, delete_largest = globals()[SERVER]()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            for attempts_left in reversed(range(120)):
                try:
                    create()
                    break
                except Exception:
                    if not attempts_left or server.poll() is not None:
                        raise
                    time.sleep(1)
            check(url, delete_largest)
            check_run(url + "-run")
        finally:
            server.kill()
print(f"{SERVER}: passed")
