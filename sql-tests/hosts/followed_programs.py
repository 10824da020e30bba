"""Unmodified programs with their own SQLite run while DuckDB follows and mirrors their files.

Their deletions are undone while they run.
"""

import getpass
import json
import os
import pathlib
import socket
import subprocess
import urllib.request

from following import ROOT, STORE, Service, assert_equal_to_file, catch_up, duckdb, maniac, maniac_json, run_case
from polling import eventually


def fossil():
    def run(*arguments):
        environment = {**os.environ, "USER": "ada", "FOSSIL_HOME": os.getcwd()}
        subprocess.run(["fossil", *arguments], cwd="checkout", env=environment, check=True, capture_output=True)

    os.mkdir("checkout")
    run("init", "../app.db")
    run("open", "../app.db")
    mirror = duckdb("CALL maniac_attach('app.db')")
    for number in range(10):
        if number == 5:
            run("rebuild", "--wal")
        pathlib.Path(f"checkout/{number}.txt").write_text(str(number) * 10_000)
        run("add", f"{number}.txt")
        run("commit", "-m", f"change {number}")
        mirror("CALL maniac_wait('app')")
        assert mirror("SELECT count(*) FROM app.event WHERE comment LIKE 'change %'") == [str(number + 1)]
    assert mirror("SELECT journal_mode, state FROM maniac_follower('app')") == ["wal,following"]
    assert mirror("SELECT errors FROM maniac_status()") == ["0"]
    assert_equal_to_file()
    maniac("export", "app.db", "copy.fossil")
    run("test-integrity", "-R", "../copy.fossil")


def web_client():
    """Returns a free address, the headers of requests, and a function that sends one."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = "127.0.0.1:%d" % probe.getsockname()[1]
    headers, opener = {"Content-Type": "application/json"}, urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def request(method, path, **body):
        with opener.open(urllib.request.Request(f"http://{address}/api/{path}", json.dumps(body).encode(), headers, method=method)) as answer:
            return json.loads(answer.read() or "null")

    return address, headers, request


def undo_deletion(database, table, *options):
    version = maniac_json("log", database, "--table", table, "--op", "delete")[0]["version"]
    return maniac_json("revert", database, version, "--apply", *options)["rows"]


def pocketbase():
    program = ROOT / ".venv/hosts/pocketbase/bin/pocketbase"
    subprocess.run([program, "superuser", "upsert", "ada@example.com", "a long password", "--dir=."], check=True, capture_output=True)
    os.symlink("data.db", "app.db")
    address, headers, request = web_client()
    server = subprocess.Popen([program, "serve", f"--http={address}", "--dir=.", "--automigrate=false"], stdout=subprocess.PIPE)
    try:
        assert b"Server started" in server.stdout.readline()
        mirror = duckdb(f"CALL maniac_attach('app.db', store_dir := '{STORE}')")
        headers["Authorization"] = request("POST", "collections/_superusers/auth-with-password", identity="ada@example.com", password="a long password")["token"]
        request("POST", "collections", name="posts", fields=[{"name": "title", "type": "text"}, {"name": "likes", "type": "number"}])
        posts = [request("POST", "collections/posts/records", title=f"post {n}", likes=n)["id"] for n in range(200)]
        request("PATCH", f"collections/posts/records/{posts[1]}", likes=1001)
        request("DELETE", f"collections/posts/records/{posts[199]}")
        mirror("CALL maniac_wait('app')")
        assert mirror("SELECT count(*), sum(likes)::INT FROM app.posts") == [f"199,{sum(range(199)) + 1000}"]
        changes = "SELECT count(*), count(DISTINCT version) FROM maniac_changes('app') WHERE table_name = 'posts'"
        assert mirror(changes) == ["202,202"], "each request is a version"
        parent = {"name": "post", "type": "relation", "collectionId": request("GET", "collections/posts")["id"], "cascadeDelete": True}
        request("POST", "collections", name="comments", fields=[parent])
        comment = request("POST", "collections/comments/records", post=posts[1])
        request("DELETE", f"collections/posts/records/{posts[1]}")
        request("POST", "collections/posts/records", title="later")
        mirror("CALL maniac_wait('app')")
        assert undo_deletion(STORE, "posts") == 2
        assert request("GET", f"collections/posts/records/{posts[1]}")["likes"] == 1001
        assert request("GET", "collections/comments/records")["items"] == [comment]
        assert request("GET", "collections/posts/records")["totalItems"] == 200
        server.terminate()
        assert server.wait() == 0
        assert_equal_to_file()
    finally:
        server.kill()


def gitea():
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
    program = [os.environ.get("MANIAC_GITEA", ROOT / ".venv/hosts/gitea/bin/gitea"), "-w", os.getcwd(), "-c", os.path.abspath("app.ini")]
    run = lambda arguments: subprocess.run([*program, *arguments.split()], check=True, stdout=subprocess.PIPE, text=True).stdout
    run("migrate")
    run("admin user create --admin --username ada --random-password --email ada@example.com --must-change-password=false")
    headers["Authorization"] = "token " + run("admin user generate-access-token --username ada --scopes all --raw").split()[-1]

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    server = subprocess.Popen([*program, "web"], stdout=subprocess.DEVNULL)
    try:
        eventually(is_listening)
        request("POST", "v1/user/repos", name="shop")
        repo = "v1/repos/ada/shop"
        label = request("POST", f"{repo}/labels", name="bug", color="#ff0000")["id"]
        request("POST", f"{repo}/issues", title="first", body="text", labels=[label], assignees=["ada"])
        request("POST", f"{repo}/issues/1/comments", body="a comment")
        request("POST", f"{repo}/issues", title="second")
        issue = lambda number: [request("GET", f"{repo}/issues/{number}{part}") for part in ("", "/comments", "/timeline")]
        with Service():
            first = issue(1)
            request("DELETE", f"{repo}/issues/1")
            catch_up()
            request("POST", f"{repo}/issues", title="later", assignees=["ada"])
            later = issue(3)
            print(undo_deletion("app.db", "issue", "--counter", "repository.num_issues", "--yes"), "rows")
            assert (issue(1), issue(3)) == (first, later)
            assert request("GET", repo)["open_issues_count"] == 3
            assert request("POST", f"{repo}/issues", title="last")["number"] == 4
            server.terminate()
            server.wait()
            assert_equal_to_file()
    finally:
        server.kill()


run_case(globals())
