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

from following import (
    DIST,
    MANIAC,
    ROOT,
    Service,
    connect,
    create,
    duckdb,
    maniac,
    maniac_json,
    run_case,
    value,
)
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
    return eventually(lambda: (reply := request(f"{url}/healthz")).status == status and reply.text)


def refusal(sql):
    """Returns what DuckDB prints for a script that fails."""
    script = f"LOAD '{DIST}/maniac.duckdb_extension'; {sql}"
    done = subprocess.run(
        [ROOT / ".venv/tools/duckdb", "-unsigned", "-init", "/dev/null", "-c", script],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 1, done.stdout
    return done.stderr


def mirror_metrics():
    db = shop()
    run = duckdb(
        f"""{LAKE}; CALL maniac_attach('shop.maniac', on_mismatch := 'null');
        CALL maniac_map('shop', 't', computed := {{number: 'v::INTEGER'}});
        CALL maniac_attach('shop.maniac', schema := 'cold', lake := 'lake'); CALL maniac_pause('shop'); CALL maniac_pause('cold')""",
        "olap.db",
    )
    url = dashboard(run)
    before = scrape(url)
    for n in range(2, 9):
        db.execute("INSERT INTO t VALUES (?, ?, 'no number')", [n, n])
    paused = scrape(url)
    assert paused["changesets_pending"] == [7, 7] and paused["mirror_paused"] == paused[
        "mirror_up"
    ] == [1, 1], paused
    assert min(paused["replication_lag_seconds"]) > 0 and paused["store_version"] == [
        value(db, "SELECT maniac_head()")
    ]
    assert health(url, 200) == "ok\n", "a paused mirror is healthy"
    run("CALL maniac_resume('shop'); CALL maniac_wait('shop')")
    after = scrape(url)
    grown = lambda name: after[name][1] - before[name][1]
    assert after["changesets_pending"] == [7, 0] and after["replication_lag_seconds"][1] == 0
    assert grown("changesets_applied_total") == grown("transform_errors_total") == 7, after
    assert len(after["storage_bytes"]) == 2 and min(after["storage_bytes"]) > 0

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

    run("CALL maniac_resume('cold'); CALL maniac_wait('cold'); CALL maniac_pause('cold')")
    snapshots = lambda: run(
        "SELECT value::BIGINT FROM maniac_metrics() WHERE name = 'maniac_lake_snapshots'"
    )
    [count] = run("SELECT count(*) FROM lake.snapshots()")
    assert snapshots() == [count] and int(count) > before["lake_snapshots"][0] > 1
    run("CALL ducklake_expire_snapshots('lake', versions => [0])")
    assert snapshots() == [str(int(count) - 1)]


def mirror_health():
    db = shop()
    run = duckdb("CALL maniac_attach('shop.maniac', on_mismatch := 'error')")
    url = dashboard(run)
    health(url, 200)
    value(db, "SELECT maniac_migration_start('m', ?)", "UPDATE t SET v = 'secret'")
    db.execute("INSERT INTO t VALUES (2, 'secret', 'secret')")
    assert health(url, 503).startswith("mirror shop:") and scrape(url)["mirror_up"] == [0]
    store = "store=" + urllib.parse.quote(
        json.loads(request(f"{url}/api/overview").text)["stores"][0]
    )
    paths = ["healthz", "metrics", "api/overview", f"api/store?{store}", f"api/versions?{store}"]
    paths.append(f"api/changes?{store}&version={value(db, 'SELECT maniac_head()')}")
    paths += [f"api/timeline?{store}&after=0&up_to=100", f"api/row?{store}&table=t&key=2"]
    reveal = lambda url, **options: [
        "secret" in request(f"{url}/{path}", **options).text for path in paths
    ]
    assert not any(reveal(url)) and not any(reveal(url, headers=BEARER))
    assert run("CALL maniac_dashboard(stop := true)") == ["NULL"] and not is_listening(url)
    url = dashboard(run, f", token_file := '{token_file()}'")
    assert reveal(url, headers=BEARER) == [False, False, True, True, False, True, False, True]
    db.execute("UPDATE t SET n = 2")
    run("CALL maniac_resume('shop'); CALL maniac_wait('shop')")
    assert request(f"{url}/healthz", headers=BEARER).status == 200
    os.rename("shop.maniac", "moved.maniac")
    assert "moved" in request(f"{url}/healthz", headers=BEARER).text


def service_health():
    remote = (
        f'remote = "file://{os.getcwd()}/bucket"\nremote_options = {{ upload_interval = "10ms" }}'
    )
    with serving(f'[[database]]\nfile = "app.db"\n{remote}') as url:
        eventually(lambda: "app.db: No such file" in health(url, 503))
        db = create()
        health(url, 200)
        eventually(
            lambda: (values := scrape(url))["backup_version"] == values["store_version"] != [0]
        )
        assert maniac_json("status", "app.db")["remote"]["upload_interval_ms"] == 10
        os.rename("bucket", "aside")
        pathlib.Path("bucket").touch()
        db.execute("INSERT INTO t VALUES (1, 1)")
        assert health(url, 503).startswith("backup ")
        values = scrape(url)
        assert (values["backup_up"], values["capture_up"], values["store_up"]) == ([0], [1], [1]), (
            values
        )
        os.remove("bucket")
        os.rename("aside", "bucket")
        health(url, 200)
    assert not is_listening(url)


def cluster_health():
    """The leader and a follower each lose their quorum, in two clusters at once."""
    with contextlib.ExitStack() as stack:
        survivors, others = [], []
        for name, served in ("a", 1), ("b", 2):
            one, two = (f"127.0.0.1:{free_port()}" for _ in range(2))
            shop(f"{name}1").close()
            nodes = {1: {"id": 1, "listen": one}, 2: {"id": 2, "listen": two, "join": one}}
            start = lambda verb, id: Service(
                "cluster",
                verb,
                f"{name}{id}.maniac",
                *(f"--{key}={value}" for key, value in nodes[id].items()),
            )
            with start("create", 1):
                pass
            if served == 2:
                others.append(stack.enter_context(start("start", 1)))
            settings = ", ".join(
                f"{key} = {json.dumps(value)}" for key, value in nodes[served].items()
            )
            url = stack.enter_context(
                serving(
                    f'[[database]]\nstore = "{name}{served}.maniac"\ncluster = {{ {settings} }}'
                )
            )
            eventually(
                lambda: "not a member" in health(url, 503) if served == 2 else health(url, 200)
            )
            if served == 1:
                others.append(stack.enter_context(start("start", 2)))
            eventually(
                lambda: (
                    subprocess.run(
                        [MANIAC, "cluster", "add", f"{name}1.maniac", "2", two]
                    ).returncode
                    == 0
                )
            )
            health(url, 200)
            survivors.append(url)
        with others[0].suspended(), others[1].suspended():
            for url in survivors:
                eventually(lambda: scrape(url)["cluster_has_leader"] == [0])
                assert "quorum" in health(url, 503)
        for url in survivors:
            health(url, 200)


def bucket_mirror_health():
    bucket = f"file://{os.getcwd()}/bucket"
    with contextlib.closing(shop()) as db:
        db.executescript(f"SELECT maniac_remote('{bucket}'); SELECT maniac_wait_remote()")
    url = dashboard(duckdb(f"CALL maniac_attach('{bucket}?cache_dir=cache')"))
    assert (
        health(url, 200) and f'maniac_store_up{{store="{bucket}' in request(f"{url}/metrics").text
    )
    os.rename("bucket", "aside")
    assert health(url, 503).startswith("mirror bucket:")
    os.rename("aside", "bucket")
    health(url, 200)
    time.sleep(2.5)
    assert request(f"{url}/healthz").status == 200, "an unchanged bucket is no error"


def check_the_panel_of_problems():
    [query] = [
        panel["targets"][0]["expr"]
        for panel in json.loads((CONFIG / "grafana.json").read_text())["panels"]
        if panel["title"] == "Problems"
    ]
    up, other = 'up{job="maniac", instance="a"}', 'up{job="maniac", instance="b"}'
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
    test = lambda values, count: {
        "interval": "1m",
        "input_series": [
            {"series": series, "values": str(value)} for series, value in values.items()
        ],
        "promql_expr_test": [
            {"expr": query, "eval_time": "0m", "exp_samples": [{"labels": "{}", "value": count}]}
        ],
    }
    pathlib.Path("panel.yml").write_text(json.dumps({"tests": [test(*case) for case in cases]}))
    subprocess.run(["promtool", "test", "rules", "panel.yml"], check=True)


def real_prometheus():
    check_the_panel_of_problems()
    subprocess.run(
        ["promtool", "test", "rules", ROOT / "sql-tests/fixtures/alerts.yml"], check=True
    )
    subprocess.run(["promtool", "check", "rules", CONFIG / "alerts.yml"], check=True)
    shop().close()
    create().close()
    name = 'a "b" \\ c'
    run = duckdb(
        f"{LAKE}; CALL maniac_attach('shop.maniac', schema := '{name}', lake := 'lake', tiered := true, flush_interval := '1 hour', hot_for := '1 hour')"
    )
    ours, prometheus = (
        dashboard(run, f", token_file := '{token_file()}'"),
        f"127.0.0.1:{free_port()}",
    )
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
                return json.loads(
                    request(
                        f"http://{prometheus}/api/v1/query?query={urllib.parse.quote(text)}"
                    ).text
                )["data"]["result"]

            assert eventually(lambda: query("maniac_mirror_up == 1"))[0]["metric"]["mirror"] == name
            for panel in json.loads((CONFIG / "grafana.json").read_text())["panels"]:
                eventually(
                    lambda: query(panel["targets"][0]["expr"].replace("$__rate_interval", "1m"))
                )
            scraped = lambda: {
                row["metric"]["__name__"] for row in query('{__name__=~"maniac_.*"}')
            }
            documented = set(
                re.findall(
                    r"^\| `(maniac_\w+)` \|",
                    (ROOT / "docs/guides/monitoring.md").read_text(),
                    re.MULTILINE,
                )
            )
            # Only a node other than the leader has a last contact. cluster_services.py has certificates.
            expected = documented - {
                "maniac_cluster_node_last_contact_seconds",
                "maniac_cluster_certificate_expires_in_seconds",
            }
            # A write lock has a metric only while it is held.
            with contextlib.closing(connect("node.maniac?vfs=maniac")) as writer:
                writer.execute("BEGIN IMMEDIATE")
                eventually(lambda: scraped() >= expected)
            assert scraped() <= documented
            rules = " ".join(re.findall("expr: (.*)", (CONFIG / "alerts.yml").read_text()))
            assert set(re.findall(r"maniac_\w+", rules)) <= documented


def access():
    shop().close()
    run = duckdb("CALL maniac_attach('shop.maniac')")
    url = dashboard(run)
    assert url.startswith("http://127.0.0.1:") and dashboard(run) == url
    status = lambda path="/", method="GET", **headers: request(url + path, method, headers).status
    assert [status(method="HEAD"), status(method="POST"), status(Host="other.example")] == [
        200,
        405,
        421,
    ]
    assert status("/none") == status("/api/store?store=/") == 404
    assert "default-src 'none'" in request(url).headers["Content-Security-Policy"]

    subprocess.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=db "
        "-addext subjectAltName=DNS:db.example,IP:127.0.0.1",
        shell=True,
        check=True,
        capture_output=True,
    )
    token, tls = f"token_file := '{token_file()}'", "tls_cert := 'cert.pem', tls_key := 'key.pem'"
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

    run("CALL maniac_dashboard(stop := true)")
    url = dashboard(run, f", {token}, {tls}")
    assert url.startswith("https:") and [status("/metrics"), status("/metrics", **BEARER)] == [
        401,
        200,
    ]
    assert [status(Host=host, **BEARER) for host in ("db.example", "other.example")] == [200, 421]


def abuse():
    """The mirror and the server keep working beside malformed, slow and oversized requests."""
    db, rng = shop(), random.Random(int(os.environ.get("MANIAC_SEED", 1)))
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

    store = urllib.parse.quote(json.loads(request(f"{url}/api/overview").text)["stores"][0])
    valid = (
        f"GET /api/versions?store={store}&branch=main HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
    )
    statuses = set()
    for _ in range(300):
        data = bytearray(valid)
        for _ in range(rng.randrange(3)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        statuses.add(exchange(data)[9:12])
    assert {b"200", b"400", b"404"} <= statuses and b"500" not in statuses, statuses
    large = b"x" * 5_000_000
    assert exchange(valid[:-2] + b"X: " + large + b"\r\n\r\n")[9:12] in (b"431", b"")
    assert exchange(
        b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9000000000\r\n\r\n" + large
    )[9:12] in (b"405", b"")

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
    client.setblocking(False)
    try:
        return client.recv(1, socket.MSG_PEEK) != b""
    except BlockingIOError:
        return True
    finally:
        client.settimeout(120)


run_case(globals())
