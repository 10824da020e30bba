"""Metrics and health equal the state that they describe, and clients cannot harm the server."""

import contextlib
import json
import os
import pathlib
import random
import re
import socket
import subprocess
import time
import urllib.parse

from cases import case, run_case
from following import create
from harness import DIST, MANIAC, ROOT, Service, connect, duckdb, maniac, maniac_json, value
from hosts import TOOLS
from monitored import (
    BEARER,
    LAKE,
    background,
    dashboard,
    free_port,
    is_listening,
    request,
    scrape,
    served_cluster,
    serving,
    shop,
    token_file,
)
from polling import eventually

CONFIG = ROOT / "shared/monitoring/monitor/config"


def health(url, status):
    """Waits until /healthz answers with `status`, and returns the text of that reply."""

    def text_of_expected_reply():
        reply = request(f"{url}/healthz")
        return reply.text if reply.status == status else None

    return eventually(text_of_expected_reply)


def refusal(sql):
    """Returns what DuckDB prints for a script that fails."""
    script = f"LOAD '{DIST}/maniac.duckdb_extension'; {sql}"
    done = subprocess.run(
        [TOOLS / "duckdb", "-unsigned", "-init", "/dev/null", "-c", script],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 1, done.stdout
    return done.stderr


@case
def smoke_mirror_metrics():
    """The metrics of a native mirror and of a lake equal the state that they describe."""
    db = shop()
    run = duckdb(
        f"""{LAKE}; CALL maniac_attach('shop.maniac', on_mismatch := 'null');
        CALL maniac_map('shop', 't', computed := {{number: 'v::INTEGER'}});
        CALL maniac_attach('shop.maniac', schema := 'cold', lake := 'lake'); CALL maniac_pause('shop'); CALL maniac_pause('cold')""",
        "olap.db",
    )
    url = dashboard(run)
    before = scrape(url)

    # Commits wait while both mirrors are paused.
    for n in range(2, 9):
        db.execute("INSERT INTO t VALUES (?, ?, 'no number')", [n, n])
    paused = scrape(url)
    assert paused["changesets_pending"] == [7, 7], paused
    assert paused["mirror_paused"] == paused["mirror_up"] == [1, 1], paused
    assert min(paused["replication_lag_seconds"]) > 0
    assert paused["store_version"] == [value(db, "SELECT maniac_head()")]
    assert health(url, 200) == "ok\n", "a paused mirror is healthy"

    # Only the mirror that resumes catches up. It is the second in each list of values.
    run("CALL maniac_resume('shop'); CALL maniac_wait('shop')")
    after = scrape(url)

    def growth(name):
        return after[name][1] - before[name][1]

    assert after["changesets_pending"] == [7, 0]
    assert after["replication_lag_seconds"][1] == 0
    assert growth("changesets_applied_total") == growth("transform_errors_total") == 7, after
    assert len(after["storage_bytes"]) == 2
    assert min(after["storage_bytes"]) > 0

    # maniac_metrics() agrees with the file's size, with the server, and with SQLite.
    run("CALL maniac_pause('shop'); CHECKPOINT olap")
    sizes = run(
        "SELECT value::BIGINT FROM maniac_metrics() WHERE name = 'maniac_storage_bytes' AND labels LIKE '%olap%'"
    )
    assert sizes == [str(os.path.getsize("olap.db"))], sizes
    assert set(run("SELECT name[8:] FROM maniac_metrics()")) == set(after)
    of_store = "SELECT name, value FROM maniac_metrics() WHERE labels LIKE '%store%' AND name NOT LIKE '%free%'"
    in_duckdb = {
        name: float(number) for name, number in (line.split(",") for line in run(of_store))
    }
    assert in_duckdb == dict(db.execute(of_store))
    assert in_duckdb["maniac_history_bytes"] == value(db, "SELECT history_bytes FROM maniac_store")

    def snapshots():
        return run(
            "SELECT value::BIGINT FROM maniac_metrics() WHERE name = 'maniac_lake_snapshots'"
        )

    # The number of snapshots follows both a new snapshot and an expired one.
    run("CALL maniac_resume('cold'); CALL maniac_wait('cold'); CALL maniac_pause('cold')")
    [count] = run("SELECT count(*) FROM lake.snapshots()")
    assert snapshots() == [count]
    assert int(count) > before["lake_snapshots"][0] > 1
    run("CALL ducklake_expire_snapshots('lake', versions => [0])")
    assert snapshots() == [str(int(count) - 1)]


@case
def smoke_mirror_health():
    """A failed mirror is unhealthy, and the value that stopped it is shown only with a token."""
    db = shop()
    run = duckdb("CALL maniac_attach('shop.maniac', on_mismatch := 'error')")
    url = dashboard(run)
    health(url, 200)

    value(db, "SELECT maniac_migration_start('m', ?)", "UPDATE t SET v = 'secret'")
    db.execute("INSERT INTO t VALUES (2, 'secret', 'secret')")
    assert health(url, 503).startswith("mirror shop:")
    assert scrape(url)["mirror_up"] == [0]

    overview = json.loads(request(f"{url}/api/overview").text)
    store = "store=" + urllib.parse.quote(overview["stores"][0])
    paths = ["healthz", "metrics", "api/overview", f"api/store?{store}", f"api/versions?{store}"]
    paths.append(f"api/changes?{store}&version={value(db, 'SELECT maniac_head()')}")
    paths += [f"api/timeline?{store}&after=0&up_to=100", f"api/row?{store}&table=t&key=2"]

    def reveal(url, **options):
        """Returns for each path whether its reply has the secret value."""
        return ["secret" in request(f"{url}/{path}", **options).text for path in paths]

    # A server without a token shows no value to anybody.
    assert not any(reveal(url))
    assert not any(reveal(url, headers=BEARER))
    assert run("CALL maniac_dashboard(stop := true)") == ["NULL"]
    assert not is_listening(url)

    url = dashboard(run, f", token_file := '{token_file()}'")
    assert reveal(url, headers=BEARER) == [False, False, True, True, False, True, False, True]

    # The mirror is healthy once the row is corrected.
    db.execute("UPDATE t SET n = 2")
    run("CALL maniac_resume('shop'); CALL maniac_wait('shop')")
    assert request(f"{url}/healthz", headers=BEARER).status == 200

    os.rename("shop.maniac", "moved.maniac")
    assert "moved" in request(f"{url}/healthz", headers=BEARER).text


@case
def service_health():
    """A service is unhealthy while its file is missing, and while its bucket is unreachable."""
    remote = (
        f'remote = "file://{os.getcwd()}/bucket"\nremote_options = {{ upload_interval = "10ms" }}'
    )

    def is_backed_up(url):
        values = scrape(url)
        return values["backup_version"] == values["store_version"] != [0]

    with serving(f'[[database]]\nfile = "app.db"\n{remote}') as url:
        eventually(lambda: "app.db: No such file" in health(url, 503))

        db = create()
        health(url, 200)
        eventually(lambda: is_backed_up(url))
        assert maniac_json("status", "app.db")["remote"]["upload_interval_ms"] == 10

        # Only the backup is down while a file is in the place of the bucket.
        os.rename("bucket", "aside")
        pathlib.Path("bucket").touch()
        db.execute("INSERT INTO t VALUES (1, 1)")
        assert health(url, 503).startswith("backup ")
        values = scrape(url)
        assert values["backup_up"] == [0], values
        assert values["capture_up"] == [1], values
        assert values["store_up"] == [1], values

        os.remove("bucket")
        os.rename("aside", "bucket")
        health(url, 200)
    assert not is_listening(url)


@case
def health_fails_without_a_quorum():
    """The leader and a follower each lose their quorum, in two clusters at once."""

    def start(verb, name, node):
        """Runs a node with `maniac cluster`, which serves no health check."""
        options = [f"--{key}={value}" for key, value in node.items()]
        return Service("cluster", verb, f"{name}{node['id']}.maniac", *options)

    with contextlib.ExitStack() as stack:
        # In each cluster, `maniac serve` runs one node, whose URL is among the survivors.
        survivors = []
        others = []
        for name, served in ("a", 1), ("b", 2):
            one, two = (f"127.0.0.1:{free_port()}" for _ in range(2))
            shop(f"{name}1").close()
            nodes = {1: {"id": 1, "listen": one}, 2: {"id": 2, "listen": two, "join": one}}
            with start("create", name, nodes[1]):
                pass

            # Node 1 starts before node 2, whichever of them is served.
            if served == 2:
                others.append(stack.enter_context(start("start", name, nodes[1])))
            settings = ", ".join(
                f"{key} = {json.dumps(value)}" for key, value in nodes[served].items()
            )
            config = f'[[database]]\nstore = "{name}{served}.maniac"\ncluster = {{ {settings} }}'
            url = stack.enter_context(serving(config))
            if served == 2:
                eventually(lambda: "not a member" in health(url, 503))
            else:
                health(url, 200)
                others.append(stack.enter_context(start("start", name, nodes[2])))

            add_node = [MANIAC, "cluster", "add", f"{name}1.maniac", "2", two]
            eventually(lambda: subprocess.run(add_node).returncode == 0)
            health(url, 200)
            survivors.append(url)

        with others[0].suspended(), others[1].suspended():
            for url in survivors:
                eventually(lambda: scrape(url)["cluster_has_leader"] == [0])
                assert "quorum" in health(url, 503)

        for url in survivors:
            health(url, 200)


@case
def bucket_mirror_health():
    """The mirror of a bucket is unhealthy only while the bucket is missing."""
    bucket = f"file://{os.getcwd()}/bucket"
    with contextlib.closing(shop()) as db:
        db.executescript(f"SELECT maniac_remote('{bucket}'); SELECT maniac_wait_remote()")
    url = dashboard(duckdb(f"CALL maniac_attach('{bucket}?cache_dir=cache')"))
    assert health(url, 200)
    assert f'maniac_store_up{{store="{bucket}' in request(f"{url}/metrics").text

    os.rename("bucket", "aside")
    assert health(url, 503).startswith("mirror bucket:")

    os.rename("aside", "bucket")
    health(url, 200)
    time.sleep(2.5)
    assert request(f"{url}/healthz").status == 200, "an unchanged bucket is no error"


def check_the_panel_of_problems():
    """Grafana's panel counts what is down, and counts the lack of any target as a problem."""
    [query] = [
        panel["targets"][0]["expr"]
        for panel in json.loads((CONFIG / "grafana.json").read_text())["panels"]
        if panel["title"] == "Problems"
    ]
    up = 'up{job="maniac", instance="a"}'
    other = 'up{job="maniac", instance="b"}'
    # Each case has the values of some series, and the expected number of problems.
    cases = [
        ({up: 1, "maniac_mirror_up": 1, 'up{job="unrelated"}': 0}, 0),
        ({up: 0}, 1),
        ({}, 1),
        (
            {
                up: 1,
                other: 0,
                "maniac_mirror_up": 0,
                "maniac_publisher_up": 0,
                "maniac_verify_up": 0,
            },
            4,
        ),
    ]

    def test(values, count):
        return {
            "interval": "1m",
            "input_series": [
                {"series": series, "values": str(value)} for series, value in values.items()
            ],
            "promql_expr_test": [
                {
                    "expr": query,
                    "eval_time": "0m",
                    "exp_samples": [{"labels": "{}", "value": count}],
                }
            ],
        }

    pathlib.Path("panel.yml").write_text(json.dumps({"tests": [test(*case) for case in cases]}))
    subprocess.run(["promtool", "test", "rules", "panel.yml"], check=True)


@case(MANIAC_PROMTOOL="1")
def real_prometheus():
    """Prometheus scrapes both servers, and the panels, the alerts and the manual fit the result."""
    check_the_panel_of_problems()
    subprocess.run(
        ["promtool", "test", "rules", ROOT / "sql-tests/fixtures/alerts.yml"], check=True
    )
    subprocess.run(["promtool", "check", "rules", CONFIG / "alerts.yml"], check=True)

    # Between them, the two servers have every kind of component.
    shop().close()
    create().close()
    name = 'a "b" \\ c'
    run = duckdb(
        f"{LAKE}; CALL maniac_attach('shop.maniac', schema := '{name}', lake := 'lake', tiered := true, flush_interval := '1 hour', hot_for := '1 hour')"
    )
    ours = dashboard(run, f", token_file := '{token_file()}'")
    prometheus = f"127.0.0.1:{free_port()}"
    with serving(
        served_cluster()
        + '[[database]]\nfile = "app.db"\n[[publish]]\nfile = "app.db"\nurl = "events"\n[verify]\ninterval = "1 day"',
        'token_file = "token"',
    ) as served:
        targets = [url.removeprefix("http://") for url in (ours, served)]
        job = {
            "job_name": "maniac",
            "authorization": {"credentials_file": "token"},
            "static_configs": [{"targets": targets}],
        }
        config = {
            "global": {"scrape_interval": "1s"},
            "rule_files": [str(CONFIG / "alerts.yml")],
            "scrape_configs": [job],
        }
        pathlib.Path("prometheus.yml").write_text(json.dumps(config))
        with background(
            "prometheus",
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=tsdb",
            f"--web.listen-address={prometheus}",
        ):
            eventually(
                lambda: (
                    is_listening(f"http://{prometheus}")
                    and request(f"http://{prometheus}/-/ready").status == 200
                )
            )

            def query(text):
                url = f"http://{prometheus}/api/v1/query?query={urllib.parse.quote(text)}"
                return json.loads(request(url).text)["data"]["result"]

            def scraped():
                return {row["metric"]["__name__"] for row in query('{__name__=~"maniac_.*"}')}

            # A label keeps its quotes and its backslash.
            mirrors = eventually(lambda: query("maniac_mirror_up == 1"))
            assert mirrors[0]["metric"]["mirror"] == name

            # Each panel has data.
            for panel in json.loads((CONFIG / "grafana.json").read_text())["panels"]:
                expression = panel["targets"][0]["expr"].replace("$__rate_interval", "1m")
                eventually(lambda: query(expression))

            # The manual lists exactly the metrics that exist, and the alerts use no others.
            manual = (ROOT / "docs/guides/monitoring.md").read_text()
            documented = set(re.findall(r"^\| `(maniac_\w+)` \|", manual, re.MULTILINE))
            # Only a node other than the leader has a last contact. cluster_services.py has
            # certificates, and replicas.py has a lake with a writer and standbys.
            expected = documented - {
                "maniac_mirror_writer",
                "maniac_cluster_node_last_contact_seconds",
                "maniac_cluster_certificate_expires_in_seconds",
            }
            # The metric of reloads appears with the first one.
            with contextlib.closing(connect("shop.maniac?vfs=maniac")) as writer:
                writer.execute("CREATE TABLE loaded_later(x)")
            # A write lock has a metric only while it is held.
            with contextlib.closing(connect("node.maniac?vfs=maniac")) as writer:
                writer.execute("BEGIN IMMEDIATE")
                eventually(lambda: scraped() >= expected)
            assert scraped() <= documented
            rules = " ".join(re.findall("expr: (.*)", (CONFIG / "alerts.yml").read_text()))
            assert set(re.findall(r"maniac_\w+", rules)) <= documented


@case
def clients_are_checked():
    """The server checks each request's method, host and token, and refuses unsafe settings."""
    shop().close()
    run = duckdb("CALL maniac_attach('shop.maniac')")
    url = dashboard(run)
    assert url.startswith("http://127.0.0.1:")
    assert dashboard(run) == url

    def status(path="/", method="GET", **headers):
        return request(url + path, method, headers).status

    assert status(method="HEAD") == 200
    assert status(method="POST") == 405
    assert status(Host="other.example") == 421
    assert status("/none") == status("/api/store?store=/") == 404
    assert "default-src 'none'" in request(url).headers["Content-Security-Policy"]

    # Each unsafe or impossible setting is refused with its reason.
    subprocess.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=db "
        "-addext subjectAltName=DNS:db.example,IP:127.0.0.1",
        shell=True,
        check=True,
        capture_output=True,
    )
    token = f"token_file := '{token_file()}'"
    tls = "tls_cert := 'cert.pem', tls_key := 'key.pem'"
    pathlib.Path("short").write_text("short")
    for arguments, message in [
        (f"address := '::', {tls}", "other machines can reach"),
        ("tls_cert := 'cert.pem', tls_key := 'short'", "tls_key short cannot be used"),
        ("port := 70000", "from 0 to 65535"),
        (f"port := {url.rsplit(':')[-1]}", "Choose another port"),
        (f"port := 0); CALL maniac_dashboard(port := 0, {token}", "stop := true"),
    ]:
        assert message in refusal(f"CALL maniac_dashboard({arguments})"), arguments
    assert "enable_external_access" in refusal(
        "SET enable_external_access = false; CALL maniac_dashboard(port := 0)"
    )
    pathlib.Path("maniac.toml").write_text(
        '[[database]]\nstore = "shop.maniac"\n[dashboard]\naddress = "0.0.0.0"'
    )
    assert "other machines can reach" in maniac("serve", "maniac.toml", "--check", code=1)

    # With TLS and a token, a request needs the token, and a host that the certificate names.
    run("CALL maniac_dashboard(stop := true)")
    url = dashboard(run, f", {token}, {tls}")
    assert url.startswith("https:")
    assert status("/metrics") == 401
    assert status("/metrics", **BEARER) == 200
    assert status(Host="db.example", **BEARER) == 200
    assert status(Host="other.example", **BEARER) == 421


@case
def clients_are_limited():
    """The mirror and the server keep working beside malformed, slow and oversized requests."""
    db = shop()
    rng = random.Random(int(os.environ.get("MANIAC_SEED", 1)))
    run = duckdb("CALL maniac_attach('shop.maniac')")
    url = dashboard(run)
    address = ("127.0.0.1", int(url.rsplit(":")[-1]))

    def exchange(data):
        with (
            socket.create_connection(address, timeout=120) as client,
            contextlib.suppress(ConnectionError),
        ):
            client.sendall(data)
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_WR)
            return b"".join(iter(lambda: client.recv(65536), b""))
        return b""

    def status_of(data):
        """Returns the status code of the reply to raw bytes, or nothing if there is no reply."""
        return exchange(data)[9:12]

    # Randomly damaged requests cause no internal error.
    store = urllib.parse.quote(json.loads(request(f"{url}/api/overview").text)["stores"][0])
    valid = (
        f"GET /api/versions?store={store}&branch=main HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
    )
    statuses = set()
    for _ in range(300):
        data = bytearray(valid)
        for _ in range(rng.randrange(3)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        statuses.add(status_of(data))
    assert {b"200", b"400", b"404"} <= statuses, statuses
    assert b"500" not in statuses, statuses

    # Oversized requests are refused.
    large = b"x" * 5_000_000
    large_header = valid[:-2] + b"X: " + large + b"\r\n\r\n"
    assert status_of(large_header) in (b"431", b"")
    large_body = b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9000000000\r\n\r\n" + large
    assert status_of(large_body) in (b"405", b"")

    # Idle and slow clients block neither the server nor the mirror.
    with contextlib.ExitStack() as stack:
        idle = [
            stack.enter_context(socket.create_connection(address, timeout=120)) for _ in range(200)
        ]
        idle[-1].sendall(valid[:20])
        # This client never reads its responses.
        idle[-2].sendall(b"GET /sections.js HTTP/1.1\r\nHost: localhost\r\n\r\n" * 1000)
        assert request(f"{url}/healthz").text == "ok\n"
        assert sum(is_open(client) for client in idle) <= 64
        db.execute("INSERT INTO t VALUES (2, 2, 'two')")
        assert run("CALL maniac_wait('shop'); SELECT count(*) FROM shop.t")[-1] == "2"
        assert idle[-1].recv(1) == b"", "an incomplete request times out"


def is_open(client):
    """Returns false if the server has closed a client's connection."""
    client.setblocking(False)
    try:
        return client.recv(1, socket.MSG_PEEK) != b""
    except BlockingIOError:
        return True
    finally:
        client.settimeout(120)


@case(MANIAC_PROMTOOL="1")
def promtool_accepts_mirror_metrics():
    smoke_mirror_metrics()


@case(MANIAC_PROMTOOL="1")
def promtool_accepts_mirror_health():
    smoke_mirror_health()


@case(MANIAC_PROMTOOL="1")
def promtool_accepts_service_health():
    service_health()


@case(MANIAC_PROMTOOL="1")
def promtool_accepts_cluster_health():
    health_fails_without_a_quorum()


run_case(globals())
