"""`maniac verify` passes beside a writer, and finds each kind of difference."""

import mmap
import os
import pathlib
import re
import subprocess
import threading
import urllib.request

from cases import case, run_case
from following import STORE, catch_up, create
from harness import Service, connect, maniac, maniac_json
from hosts import TOOLS
from polling import eventually
from repairs import assert_repaired

URL = f"file://{os.getcwd()}/bucket"
FILL = "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s LIMIT 300) INSERT INTO t(v) SELECT hex(randomblob(200)) FROM s"


def results(*arguments, code=0):
    """Runs `maniac verify`, and returns the kind and the result of each comparison."""
    return [(row["kind"], row["result"]) for row in maniac_json("verify", *arguments, code=code)]


@case
def beside_a_writer(journal_mode="wal"):
    """The file, the store and the bucket are found equal while an application writes."""
    create(journal_mode=journal_mode).execute(FILL)
    done = threading.Event()

    def write():
        db = connect()
        db.executescript(
            "PRAGMA cache_size = 5; PRAGMA wal_autocheckpoint = 20; PRAGMA secure_delete = OFF"
        )
        while not done.wait(0.03):
            db.executescript(f"BEGIN; {FILL}; ROLLBACK; {FILL}; DELETE FROM t WHERE random() % 2")

    pathlib.Path("key").write_text("ab" * 32)
    with Service("follow", "app.db", "--remote", URL, "--keyfile", "key"):
        maniac("branch", "app.db", "dev", "--keyfile", "key")
        writer = threading.Thread(target=write, daemon=True)
        writer.start()

        for _ in range(3):
            assert results("app.db", "--keyfile", "key") == [("file", "equal"), ("bucket", "equal")]

        done.set()
        writer.join()
    assert not list(pathlib.Path(STORE).glob("verify-*"))


@case
def beside_a_writer_with_a_journal():
    beside_a_writer("delete")


@case
def smoke_a_lost_object():
    """An object that the bucket has lost fails one verification, and the next one passes."""
    create().execute(FILL)
    maniac("backup", "app.db", URL)
    assert results("app.db", "--directory", ".")[1] == ("bucket", "equal")

    for path in pathlib.Path("bucket").glob("*/**/*"):
        if path.is_file() and path.stat().st_size > 20_000:
            path.unlink()

    assert results("app.db", code=3) == []
    assert results("app.db")[1] == ("bucket", "equal")

    # A store with nothing to compare it to does not pass.
    maniac("sql", "alone.maniac", "--create", "CREATE TABLE t(v)")
    assert results("alone.maniac", code=4) == []


@case
def smoke_a_page_changes_without_a_transaction():
    db = create()
    db.executescript(
        "INSERT INTO t VALUES (1, 'original'); PRAGMA wal_checkpoint(TRUNCATE); CREATE TABLE other(v)"
    )
    # A write to a page that is already dirty in a mapping changes no time, and causes no event.
    pages = mmap.mmap(os.open("app.db", os.O_RDWR), 0)
    pages[-8:] = b"original"
    with Service():
        catch_up()

        pages[-8:] = b"modified"

        assert results("app.db", code=3) == []

    with Service():
        eventually(lambda: "modified" in maniac("sql", "app.db", "SELECT v FROM t"))
        assert results("app.db") == [("file", "equal")]


@case
def smoke_a_changed_mirror():
    """A table that was changed in the mirror is reported, and reloaded."""
    create().execute(FILL)
    maniac("query", "app.db", "FROM t LIMIT 1")
    [database] = pathlib.Path(f"{STORE}-mirrors").glob("*.duckdb")

    subprocess.run(
        [TOOLS / "duckdb", database, "UPDATE app.t SET v = NULL WHERE id = 7"],
        check=True,
    )

    assert results("app.db", code=3) == [("file", "equal"), ("mirror", "t reloaded")]
    assert_repaired("query-main.app.t")
    assert maniac_json("query", "app.db", "SELECT count(v) AS n FROM t") == [{"n": 300}]


@case
def a_service_verifies_on_a_schedule():
    """A service verifies at an interval, and its metrics show the last success and a failure."""
    os.mkdir("tenants")
    create(name="tenants/a.db").execute(FILL)
    config = f"""[[database]]\nfile = "tenants/*.db"\nremote = "{URL}"\n[dashboard]\nport = 0
        [[mirror]]\nfile = "tenants/*.db"\nname = "every"\ndatabase = "m.duckdb"\n[verify]\ninterval = """

    def metric(name):
        url = service.first_line.split()[-1].rstrip("/") + "/metrics"
        text = urllib.request.urlopen(url).read().decode()
        return float(re.search(rf"^maniac_verify_{name} (.*)", text, re.MULTILINE)[1])

    pathlib.Path("maniac.toml").write_text(config + '"2 seconds"')
    with Service("serve", "maniac.toml") as service:
        success = eventually(lambda: metric("last_success_timestamp_seconds"))
        assert results("maniac.toml") == [
            ("file", "equal"),
            ("bucket", "equal"),
            ("mirror", "equal"),
        ]

    # Without the service, the mirror cannot be compared.
    assert results("maniac.toml", code=1) == [("file", "equal"), ("bucket", "equal")]

    # A verification that fails leaves the time of the last success as it was.
    pathlib.Path("maniac.toml").write_text(config + '"1 second"\ndirectory = "missing"')
    with Service("serve", "maniac.toml") as service:
        eventually(lambda: metric("up") == 0)
        marked = int(os.stat("tenants/a.db.maniac/VERIFIED").st_mtime)
        assert success
        assert metric("last_success_timestamp_seconds") == marked


run_case(globals())
