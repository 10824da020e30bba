"""`maniac query`, and the mirrors of `maniac serve`."""

import concurrent.futures
import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess
from unittest import mock

from cases import case, run_case
from following import STORE, create
from harness import IS_PORTABLE, MANIAC, ROOT, duckdb, maniac, maniac_json
from hosts import TOOLS
from monitored import TOKEN, free_port, request, scrape, token_file
from polling import eventually

MIRRORS = pathlib.Path(f"{STORE}-mirrors")
CONFIG = pathlib.Path("maniac.toml")
LOG = pathlib.Path("log")
PORT = free_port()
URL = f"http://127.0.0.1:{PORT}"
DATABASE = "[[database]]\nfile = 'app.db'\n"
MIRROR = "[[mirror]]\nfile = 'app.db'\n"
COUNT = "SELECT count(*) FROM t"


def one(sql, *arguments, path="app.db"):
    """Runs `maniac query`, and returns the only value of its result."""
    ((value,),) = (row.values() for row in maniac_json("query", path, sql, *arguments))
    return value


def application(name="app.db"):
    db = create(name=name)
    db.execute("INSERT INTO t VALUES (1, 'one')")
    return db


def insert(db):
    """Inserts a row, and returns its ID, which is also the new number of rows."""
    return db.execute("INSERT INTO t(v) VALUES ('more')").lastrowid


def load(*names):
    return "".join(f"LOAD '{TOOLS}/{name}.duckdb_extension';" for name in names)


def configure(text):
    CONFIG.write_text(f"{text}\n[dashboard]\nport = {PORT}\n")


def logged(text, times=1):
    """Waits until the service's log has `text` at least `times` times."""
    eventually(lambda: LOG.read_text().count(text) >= times, seconds=60)


def children(process):
    """Returns the IDs of the processes whose parent is `process`."""
    parent_line = f"PPid:\t{process.pid}\n".encode()
    pids = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if parent_line in pathlib.Path(f"/proc/{pid}/status").read_bytes():
                pids.add(int(pid))
    return pids


@contextlib.contextmanager
def serving(text, *names):
    """Runs the service as systemd does, and waits for the named mirrors."""
    configure(text)
    with (
        LOG.open("w") as log,
        subprocess.Popen(
            [MANIAC, "serve", CONFIG.absolute()], cwd="/", stdin=subprocess.DEVNULL, stderr=log
        ) as process,
    ):
        try:
            for name in names:
                logged(f"mirror {name}: running")
            yield process

            # The service stops cleanly, and leaves no child behind.
            started = children(process)
            process.terminate()
            assert process.wait() == 0
            assert not any(os.path.exists(f"/proc/{pid}") for pid in started)
        finally:
            process.kill()
            print(LOG.read_text())


@case
def smoke_formats_and_errors():
    """`maniac query` prints a table, CSV, JSON and Parquet, and has an exit code for each error."""
    application().execute("""INSERT INTO t VALUES (2, 'a,"b"' || char(10)), (3, ''), (4, NULL)""")

    assert maniac("query", "app.db", "FROM t WHERE id = 1; -- one") == "id  v\n1   one\n"
    as_csv = maniac("query", "app.db", "--csv", stdin="FROM app.t ORDER BY id DESC")
    assert as_csv == 'id,v\n4,\n3,""\n2,"a,""b""\n"\n1,one\n'
    assert maniac("query", STORE, "FROM t LIMIT 0", "--csv") == "id,v\n"

    # These are expressions, with their values in JSON.
    values = {
        "sum(id)": 10,
        "true": True,
        "1.50": 1.5,
        "1 / 4": 0.25,
        "'7'": "7",
        "'nan'::DOUBLE": "nan",
        "[1]": "[1]",
        "NULL": None,
    }
    values |= {text: text for text in (str(2**100), "1234567890.1234567891")}
    first_row = maniac_json("query", "app.db", f"SELECT {', '.join(values)} FROM t")[0]
    assert list(first_row.values()) == list(values.values())

    # Parquet keeps integers that a double cannot hold.
    sums = "SELECT *, sum(id + 9007199254740992) AS s FROM t GROUP BY 1, 2 ORDER BY 1"
    with open("t.parquet", "wb") as file:
        subprocess.run([MANIAC, "query", "app.db", sums, "--parquet"], stdout=file, check=True)
    assert maniac_json("query", "app.db", "FROM 't.parquet'") == maniac_json("sql", "app.db", sums)

    # A long result keeps its order.
    _header, *numbers = maniac(
        "query", "app.db", "FROM range(300000) ORDER BY 1 DESC", "--csv"
    ).split()
    assert numbers == [str(number) for number in reversed(range(300000))]
    assert maniac_json("query", "app.db", "FROM t LIMIT 0") == []

    assert "single SELECT" in maniac("query", "app.db", "DELETE FROM t", code=1)
    assert maniac_json("query", "app.db", "FROM none", code=1)["error"]["kind"] == "sql"
    maniac("query", "none.db", COUNT, code=4)
    maniac("query", "app.db", COUNT, "-b", "none", code=4)
    maniac("query", "app.db", COUNT, "--mirror", "app", code=4)
    pathlib.Path("text").write_text("no database" * 100)
    maniac("query", "text", COUNT, code=1)
    assert not os.path.exists("text.maniac")


@case
def smoke_warnings_and_size():
    """A query warns of changed values only in the tables that it reads, and its cache is small."""
    name = 'a "b.db'
    db = application(name)
    db.executescript(
        "CREATE TABLE prices(price REAL); INSERT INTO prices VALUES (9.5), (120), ('')"
    )
    db.executescript(
        "".join(f"CREATE TABLE t{n} AS SELECT hex(randomblob(9000)) AS v;" for n in range(20))
    )

    # The second query warns too, although its mirror exists already.
    for sql, answer, is_warned in [
        ("SELECT min(price) FROM prices", "9.5", True),
        ("SELECT min(price) FROM prices", "9.5", True),
        (COUNT, "1", False),
    ]:
        done = subprocess.run([MANIAC, "query", name, sql], capture_output=True, text=True)
        assert done.stdout.split()[1:] == [answer], done
        assert ("prices.price has NULL" in done.stderr) == is_warned, done

    # In DuckDB's default blocks of 256 KiB, these tables would take 17 MiB.
    assert os.path.getsize(f"{name}.maniac-mirrors/query-main.duckdb") < 6 << 20


@case
def with_the_newest_shell():
    os.environ["MANIAC_DUCKDB"] = str(ROOT / ".venv/hosts/shell/duckdb_cli/duckdb")
    smoke_formats_and_errors()
    smoke_warnings_and_size()
    with serving(DATABASE + MIRROR, "app"):
        assert one("SELECT current_database() || ' ' || version()").startswith("served-app v2.")
    assert "WARNING" not in LOG.read_text()


@case
def a_silent_shell():
    """If DuckDB's shell never becomes ready, the query fails with what the shell has printed."""
    application().close()
    shell = pathlib.Path("duckdb")
    shell.write_text("#!/bin/sh\necho Accept the licence?\nexec cat 3>&1 >/dev/null")
    shell.chmod(0o755)
    os.environ["MANIAC_DUCKDB"] = str(shell)

    error = maniac("query", "app.db", COUNT, code=1)

    assert "is not ready after 20 s: Accept the licence?" in error


@case
def smoke_the_kept_mirror():
    """Queries share a private mirror, which resumes, and is rebuilt when it no longer fits."""
    db = application()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        assert list(pool.map(one, [COUNT] * 3)) == [1] * 3
    assert MIRRORS.stat().st_mode & 0o777 == 0o700

    maniac("branch", "app.db", "dev/1")
    assert insert(db) == 2
    assert one("SELECT transactions FROM maniac_status()") == 1, "it resumes"
    assert one(COUNT, "-b", "dev/1") == 1
    assert one(f"FROM maniac_query_at('app', '{COUNT}', at := 1)") == 1

    shutil.rmtree(STORE)
    assert insert(db) == one(COUNT), "another store"

    (MIRRORS / "query-main.duckdb").write_text("no database")
    assert insert(db) == one(COUNT)

    # The rows of an encrypted store are not kept in a mirror.
    application("secret.db").close()
    pathlib.Path("key").write_bytes(os.urandom(32))
    assert one(COUNT, "--keyfile", "key", path="secret.db") == 1
    assert not os.path.exists("secret.db.maniac-mirrors")


@case
def without_duckdb():
    """Without DuckDB, the errors say how to install it, and the capture runs anyway."""
    application().close()
    with mock.patch.dict(os.environ, MANIAC_DUCKDB="/none"), serving(DATABASE + MIRROR):
        assert "pip install duckdb-cli" in maniac("query", "app.db", COUNT, code=1)
        logged("pip install duckdb-cli")
        eventually(lambda: scrape(URL)["capture_up"] == [1])
        assert scrape(URL)["mirror_up"] == [0]
        assert request(f"{URL}/healthz").status == 503


@case
def crashes_and_reloads():
    """A served mirror survives a failed query, a killed process and a wrong configuration."""
    db = application()
    text = f"{DATABASE}store = 'elsewhere'\nremote = 'file://{os.getcwd()}/bucket'\n{MIRROR}memory_limit = '64MB'\nconfig = 'app.toml'\n"
    views = pathlib.Path("app.toml")
    views.write_text("")

    def uploaded_rows():
        return maniac("sql", f"file://{os.getcwd()}/bucket", COUNT).split()[1]

    with serving(text, "app") as service:
        # Queries find the served mirror by the file's path, and by the store's.
        for path in ["app.db", "elsewhere"] * 3:
            assert insert(db) == one(COUNT, path=path)
        assert one("SELECT current_database()") == "served-app"
        assert not os.path.exists(STORE)
        error = maniac("query", "app.db", "SELECT list(range) FROM range(20000000)", code=1)
        assert "Out of Memory" in error

        # A frozen mirror is unhealthy, but stops no upload. A killed one is restarted.
        (child,) = children(service)
        if not IS_PORTABLE:
            assert pathlib.Path(f"/proc/{child}/oom_score_adj").read_text() == "1000\n"
        os.kill(child, signal.SIGSTOP)
        try:
            rows = insert(db)
            eventually(lambda: uploaded_rows() == str(rows), retried=AssertionError)
            assert "mirror app" in request(f"{URL}/healthz").text
        finally:
            os.kill(child, signal.SIGKILL)
        logged("SIGKILL")
        logged("mirror app: running", 2)
        assert one(COUNT) == rows
        assert scrape(URL)["mirror_restarts_total"][0] >= 1

        # A configuration with an unknown key does not restart the mirror.
        before = children(service)
        views.write_text(f"[views.total]\nqery = '{COUNT}'")
        service.send_signal(signal.SIGHUP)
        logged("qery")
        assert children(service) == before

        # A valid one takes effect.
        views.write_text(f"[views.total]\nquery = '{COUNT}'")
        service.send_signal(signal.SIGHUP)
        logged("mirror app: has its changed configuration")
        assert insert(db) == one("FROM total")

        # One that fails in DuckDB leaves the previous one.
        views.write_text("[views.total]\nquery = 'SELECT sum(missing) FROM t'")
        service.send_signal(signal.SIGHUP)
        logged("the mirror runs without this change")
        assert insert(db) == one("FROM total")
        assert children(service) == before

        # With another option the mirror restarts, and then returns to the previous settings.
        views.write_text(views.read_text() + "\n[ingestion]\nbatch_size = 500")
        service.send_signal(signal.SIGHUP)
        logged("the previous settings stay in effect")
        logged("mirror app: running", 3)
        assert insert(db) == one("FROM total")


@case
def the_cache_never_replaces_a_served_mirror():
    """The cache lacks the mirror's selection of tables, so it answers only on request."""
    application().close()
    broken = f"{DATABASE}{MIRROR}setup = ['SELECT missing']\noptions = {{ exclude_tables = ['t'] }}"
    with serving(broken):
        logged("missing")
        assert "see the service's log" in maniac("query", "app.db", COUNT, code=1)
    assert "is not running: start it" in maniac("query", "app.db", COUNT, code=1)
    assert one(COUNT, "--unserved") == 1


@case
def smoke_a_mirror_in_memory_remembers_what_it_may_show():
    db = application()
    db.execute("CREATE TABLE tokens AS SELECT 'secret' AS token")
    pathlib.Path("key").write_text("ab" * 32)
    # The mirror of an encrypted store is in memory.
    keyed = f"{DATABASE}keyfile = 'key'\n{MIRROR}options = {{ exclude_tables = ['tokens'] }}"
    with serving(keyed, "app"):
        assert one(COUNT, "--keyfile", "key") == 1

    db.execute("CREATE TABLE copied AS SELECT * FROM tokens")
    with serving(keyed, "app"):
        error = maniac("query", "app.db", "FROM copied", "--keyfile", "key", code=4)
        assert "the new table copied waits" in error, error
    assert not list(MIRRORS.glob("*.duckdb"))

    with serving(keyed.replace("exclude_", "admit = ['copied'], exclude_"), "app"):
        assert one("SELECT token FROM copied", "--keyfile", "key") == "secret"


@case
def a_mirror_that_only_commands_read_applies_batches_seconds_apart():
    db = application()
    interval = "SELECT batch_interval_ms FROM maniac_status()"

    with serving(DATABASE + MIRROR, "app"):
        assert one(interval) == 2000
        for _ in range(3):
            assert insert(db) == one(COUNT), "a query does not wait for the interval"
    with serving(DATABASE + MIRROR + "options = { routing = true }", "app"):
        assert one(interval) is None, "a router does not wait, so the mirror sets its own pace"
    with serving(DATABASE + MIRROR + "options = { batch_interval = '300 ms' }", "app"):
        assert one(interval) == 300


@case
def out_of_memory():
    """A mirror that runs out of memory stops no capture, and recovers when the rows are deleted."""
    db = application()
    with serving(
        f"{DATABASE}{MIRROR}memory_limit = '16MB'\nsetup = [\"SET temp_directory = ''\"]", "app"
    ):
        db.execute(
            "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 8000) INSERT INTO t(v) SELECT hex(zeroblob(2000)) FROM n"
        )

        logged("error: mirror app: unavailable")
        assert scrape(URL)["capture_up"] == [1]

        db.execute("DELETE FROM t WHERE id > 2")

        count = eventually(
            lambda: one(COUNT, "--mirror", "app"), retried=AssertionError, interval=0.5
        )
        assert count == 2


@case
def a_query_ends_with_its_command():
    """Interrupting the command ends its query in the served mirror, which frees the memory."""
    application().close()
    with serving(DATABASE + MIRROR, "app"):
        memory = "SELECT memory_usage_bytes FROM duckdb_memory() WHERE tag = 'HASH_TABLE'"
        long = "SELECT range % 7 || '', count(sleep_ms(1)) FROM range(10000000) GROUP BY 1"
        with subprocess.Popen([MANIAC, "query", "app.db", long]) as query:
            eventually(lambda: one(memory), interval=0.2)

            query.send_signal(signal.SIGINT)

            assert query.wait() == 130
        eventually(lambda: not one(memory), interval=0.2)


@case
def the_manuals_lake():
    """The manual's configuration serves a native mirror, and a lake with an Iceberg catalog."""
    db = application()
    port = free_port()
    manual = (ROOT / "docs/guides/query.md").read_text()
    text = "".join(re.findall(r"```toml\n(.*?)```", manual, re.DOTALL)[:2])

    with serving(text.replace("8181", str(port)), "app", "archive"):
        assert insert(db) == one(COUNT, "--mirror", "archive") == one(COUNT)
        assert one("SELECT table_name FROM maniac_iceberg('archive')", "--mirror", "archive") == "t"
        assert '"t"' in request(f"http://127.0.0.1:{port}/v1/namespaces/archive/tables").text

        metrics = scrape(URL)
        assert metrics["mirror_up"] == [1, 1]
        assert metrics["iceberg_lag_versions"] == [0]
        eventually(lambda: len(scrape(URL)["storage_bytes"]) == 3)
        eventually(lambda: len(scrape(URL).get("lake_snapshots", [])) == 1)

        # Another DuckDB can read the lake from any directory.
        attach = f"ATTACH 'ducklake:sqlite:{os.getcwd()}/lake.sqlite' AS lake (READ_ONLY)"
        assert duckdb(load("sqlite_scanner", "ducklake") + attach, "-cmd", ".cd /")(
            "SELECT max(v) FROM lake.archive.t"
        ) == ["one"]


@case
def tenants():
    """A pattern of files has one combined mirror, and one of the files also has its own lake."""
    os.mkdir("shops")
    first = application("shops/a.db")
    _second = application("shops/b.db")
    text = (DATABASE + MIRROR).replace("app.db", "shops/*.db")
    text += "name = 'shops'\ndatabase = 'all.duckdb'\noptions = { combine = true }\n"

    with serving(text + "[[mirror]]\nfile = 'shops/a.db'\nlake = 'a.ducklake'", "shops", "a"):
        logged("following", 2)
        assert insert(first) + 1 == one(COUNT, path="shops/*.db")
        assert one("SELECT current_database() || count(*) FROM t", path="shops/a.db") == "lake2"


@case
def settings():
    """The configuration knows the options of maniac_attach, and checks their types."""
    parameters = duckdb("SELECT 1")(
        "SELECT parameters FROM maniac_functions() WHERE name LIKE 'maniac_attach%'"
    )
    excluded = {
        "schema",
        "lake",
        "database",
        "branch",
        "keyfile",
        "config",
        "store_dir",
        "base_mirror",
    }

    for name in set(re.findall(r"(\w+) :=", str(parameters))) - excluded:
        configure(f"{DATABASE}{MIRROR}options = {{ {name} = 0.5 }}")
        refusal = maniac("serve", CONFIG, "--check", code=1)
        assert f"{name}: " in refusal, refusal
        assert "no such option" not in refusal, refusal


@case(duckdb="1.5.5")
def clients_of_quack_can_only_read():
    """Clients of Quack need the token, can only read the mirror, and cannot stall it."""
    db = application()
    port = free_port()
    uri = f"quack:127.0.0.1:{port}"
    attach = load("httpfs", "quack") + f"ATTACH '{uri}' AS r (TOKEN '{TOKEN}');"

    def client(script):
        return subprocess.run(
            [TOOLS / "duckdb", "-no-init", "-csv", "-noheader"],
            input=script,
            capture_output=True,
            text=True,
        )

    text = f"{DATABASE}{MIRROR}name = 'main'\nconfig = 'app.toml'\nquack = {{ port = {port}, token_file = '{token_file()}', timeout = '4 seconds' }}"
    pathlib.Path("app.toml").write_text(f"[views.total]\nquery = '{COUNT}'")
    with serving(text, "main"):
        assert "Authentication failed" in client(attach.replace(TOKEN, "wrong")).stderr

        # Nothing can write, change a setting, or read outside the mirror.
        refused = [
            "DELETE FROM t",
            "SELECT 1; DELETE FROM t",
            "BEGIN",
            "CREATE TEMP TABLE u(x INT)",
            "SET threads = 1",
            "LOAD json",
            "ATTACH ':memory:' AS m",
            "COPY t TO 'out'",
            "EXPLAIN ANALYZE DELETE FROM t",
            "PRAGMA version",
            "FROM checkpoint()",
            "FROM read_text('token')",
            "FROM duckdb_secrets()",
            "FROM quack_server_list()",
            "FROM query('SELECT 1')",
            "SELECT (SELECT state FROM system.main.\"MANIAC_pause\"('main'))",
            "DESCRIBE FROM glob('*')",
            "FROM PG_settings",
            "WITH c AS (FROM enable_logging()) FROM c",
            "SELECT getenv('HOME')",
            "SELECT ('threads').current_setting()",
            "SELECT json_serialize_plan('SELECT 1')",
            f"FROM '{MIRRORS}/served-main.duckdb'",
        ]
        done = client(
            attach
            + "\nINSERT INTO r.t VALUES (9, 'x');\n"
            + "".join(f"FROM r.query($${sql}$$);\n" for sql in refused)
        )
        assert done.stdout == "", done
        assert done.stderr.count("Authorization failed") == len(refused) + 1, done
        pathlib.Path("private.csv").write_text("a\n1\n")
        done = client(attach + "FROM r.query($$FROM 'private.csv'$$)")
        assert "disabled by configuration" in done.stderr

        # Clients see changes of the schema.
        db.executescript(
            "ALTER TABLE t ADD COLUMN n INTEGER DEFAULT 5; CREATE TABLE later(x); CREATE VIEW w AS SELECT n FROM t"
        )
        assert insert(db) == one(COUNT) == one("FROM total")
        run = duckdb(attach)
        answers = run("SELECT count(*) FROM r.t; FROM r.query('SELECT sum(n) FROM w, range(2)')")
        assert answers == ["2", "20"]

        # The client stops reading, which leaves a transaction open.
        assert run("FROM r.query('SELECT n FROM t, range(3000000)') LIMIT 1") == ["5"]
        run("SELECT 1;\n.bail off\nFROM r.query('BEGIN')")
        assert (
            maniac("query", "app.db", """SELECT 1 AS "a,", '' AS b, NULL AS c, '"' AS d""", "--csv")
            == '"a,",b,c,d\n1,"",,""""\n'
        )
        assert "cannot write Parquet" in maniac("query", "app.db", "FROM t", "--parquet", code=1)

        # The service disconnects that client, and the mirror goes on.
        db.execute("UPDATE t SET n = 6")
        logged("disconnected Quack's clients")
        eventually(lambda: maniac("query", "app.db", "FROM checkpoint()"), retried=AssertionError)
        assert client(attach + "SELECT sum(n) FROM r.t").stdout == "12\n"
    assert TOKEN not in LOG.read_text()


run_case(globals())
