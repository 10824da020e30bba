"""Unmodified programs with their own SQLite run while DuckDB follows and mirrors their files."""

import json
import os
import pathlib
import socket
import subprocess
import urllib.request

from following import ROOT, STORE, assert_equal_to_file, duckdb, maniac, run_case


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


def pocketbase():
    program = ROOT / ".venv/hosts/pocketbase/bin/pocketbase"
    subprocess.run([program, "superuser", "upsert", "ada@example.com", "a long password", "--dir=."], check=True, capture_output=True)
    os.symlink("data.db", "app.db")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = "127.0.0.1:%d" % probe.getsockname()[1]
    headers, opener = {"Content-Type": "application/json"}, urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def request(method, path, **body):
        with opener.open(urllib.request.Request(f"http://{address}/api/{path}", json.dumps(body).encode(), headers, method=method)) as answer:
            return json.loads(answer.read() or "null")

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
        server.terminate()
        assert server.wait() == 0
        assert_equal_to_file()
    finally:
        server.kill()


run_case(globals())
