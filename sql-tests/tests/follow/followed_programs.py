"""Unmodified programs with their own SQLite run while DuckDB follows and mirrors their files.

Their deletions are undone while they run.
"""

import os
import pathlib
import subprocess

import applications
from cases import case, run_case
from following import STORE, assert_equal_to_file, catch_up
from harness import Service, duckdb, maniac, maniac_json


@case
def fossil_is_mirrored():
    """A Fossil repository is mirrored across a switch to WAL mode, and its export is sound."""

    def run(*arguments):
        environment = {**os.environ, "USER": "ada", "FOSSIL_HOME": os.getcwd()}
        subprocess.run(
            ["fossil", *arguments], cwd="checkout", env=environment, check=True, capture_output=True
        )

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
        commits = mirror("SELECT count(*) FROM app.event WHERE comment LIKE 'change %'")
        assert commits == [str(number + 1)]

    assert mirror("SELECT journal_mode, state FROM maniac_capture('app')") == ["wal,following"]
    assert mirror("SELECT errors FROM maniac_status()") == ["0"]
    assert_equal_to_file()

    maniac("export", "app.db", "copy.fossil")
    run("test-integrity", "-R", "../copy.fossil")


def undo_deletion(database, table, *options):
    """Reverts the newest deletion from a table, and returns the number of affected rows."""
    version = maniac_json("log", database, "--table", table, "--op", "delete")[0]["version"]
    return maniac_json("revert", database, version, "--apply", *options)["rows"]


@case
def pocketbase_is_mirrored():
    """PocketBase's requests are mirrored, and a cascading deletion is undone while it runs."""
    os.symlink("data.db", "app.db")
    with applications.pocketbase() as (server, request):
        mirror = duckdb(f"CALL maniac_attach('app.db', store_dir := '{STORE}')")

        request(
            "POST",
            "collections",
            name="posts",
            fields=[{"name": "title", "type": "text"}, {"name": "likes", "type": "number"}],
        )
        posts = [
            request("POST", "collections/posts/records", title=f"post {n}", likes=n)["id"]
            for n in range(200)
        ]
        request("PATCH", f"collections/posts/records/{posts[1]}", likes=1001)
        request("DELETE", f"collections/posts/records/{posts[199]}")
        mirror("CALL maniac_wait('app')")

        totals = mirror("SELECT count(*), sum(likes)::INT FROM app.posts")
        assert totals == [f"199,{sum(range(199)) + 1000}"]
        changes = "SELECT count(*), count(DISTINCT version) FROM maniac_changes('app') WHERE table_name = 'posts'"
        assert mirror(changes) == ["202,202"], "each request is a version"

        # Delete a post, which takes its comment with it, and go on working.
        parent = {
            "name": "post",
            "type": "relation",
            "collectionId": request("GET", "collections/posts")["id"],
            "cascadeDelete": True,
        }
        request("POST", "collections", name="comments", fields=[parent])
        comment = request("POST", "collections/comments/records", post=posts[1])
        request("DELETE", f"collections/posts/records/{posts[1]}")
        request("POST", "collections/posts/records", title="later")
        mirror("CALL maniac_wait('app')")

        # Both rows come back, and the later post stays.
        assert undo_deletion(STORE, "posts") == 2
        assert request("GET", f"collections/posts/records/{posts[1]}")["likes"] == 1001
        assert request("GET", "collections/comments/records")["items"] == [comment]
        assert request("GET", "collections/posts/records")["totalItems"] == 200

        server.terminate()
        assert server.wait() == 0
        assert_equal_to_file()


@case
def gitea_gets_a_deleted_issue_back():
    """A deleted issue of Gitea comes back with its comments, and later issues are unchanged."""
    with applications.gitea() as (server, request):
        request("POST", "v1/user/repos", name="shop")
        repo = "v1/repos/ada/shop"
        label = request("POST", f"{repo}/labels", name="bug", color="#ff0000")["id"]
        request(
            "POST", f"{repo}/issues", title="first", body="text", labels=[label], assignees=["ada"]
        )
        request("POST", f"{repo}/issues/1/comments", body="a comment")
        request("POST", f"{repo}/issues", title="second")

        def issue(number):
            parts = "", "/comments", "/timeline"
            return [request("GET", f"{repo}/issues/{number}{part}") for part in parts]

        with Service():
            first = issue(1)
            request("DELETE", f"{repo}/issues/1")
            catch_up()
            request("POST", f"{repo}/issues", title="later", assignees=["ada"])
            later = issue(3)

            options = "--rule", "repository.num_issues=sum", "--yes", "--assume-locks"
            reverted_rows = undo_deletion("app.db", "issue", *options)
            print(reverted_rows, "rows")

            assert issue(1) == first
            assert issue(3) == later
            assert request("GET", repo)["open_issues_count"] == 3
            assert request("POST", f"{repo}/issues", title="last")["number"] == 4

            server.terminate()
            server.wait()
            assert_equal_to_file()


run_case(globals())
