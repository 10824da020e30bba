"""Isso reuses ids, and a trigger deletes empty threads. A reply has no foreign key to its parent."""

import zlib

from isso import config
from isso.db import SQLite3
from isso.migrate import Generic

from . import Program


class App(Program):
    labels = {"threads": "uri", "comments": "email"}
    references = {"comments.parent": "comments"}
    # The only preference is a random session key.
    ignored = ("preferences.value",)

    def start(self):
        self.db = SQLite3(self.file, config.load(config.default_file()))
        self.comments = self.db.comments
        self.question = self.post("/bread", "ann")
        self.post("/bread", "bob", parent=self.question)
        self.pending = [self.post("/bread", author, mode=2) for author in ("cy", "di")]
        self.newest = self.post("/soup", "eve")

    def use(self):
        self.post("/soup", "zoe")
        for uri in "/bread", "/soup", "/cake":
            count = self.comments.count(uri)
            texts = sorted(comment["text"] for comment in self.comments.fetch(uri))
            yield uri, count, texts

    def resolve(self, table, row, label):
        if "voters" in row:
            row["voters"] = zlib.crc32(row["voters"])

    def post(self, uri, author, mode=1, parent=None):
        if uri not in self.db.threads:
            self.db.threads.new(uri, uri.title())
        return self.comments.add(uri, comment(author, mode=mode, parent=parent))["id"]


def comment(author, **fields):
    return dict(
        text=f"Thanks from {author}",
        author=author,
        email=f"{author}@example.org",
        remote_addr="::1",
        **fields,
    )


def deleted_last_comment_of_a_thread(app, mistake):
    mistake(lambda: app.comments.delete(app.newest))
    app.post("/cake", "fay")


def deleted_comment_with_replies(app, mistake):
    mistake(lambda: app.comments.delete(app.question))
    app.post("/bread", "fay", parent=app.question)
    app.comments.vote(True, app.question, "10.0.0.1")


def approved_all(app, mistake):
    @mistake
    def approve_all():
        for key in app.pending:
            app.comments.activate(key)

    app.comments.update(app.pending[0], {"text": "Buy pills", "modified": app.now.timestamp()})


def stuffed_votes(app, mistake):
    app.choice = "--rule comments.likes=sum --on-conflict ours"
    # No undo can remove an address from this Bloom filter and keep a later one.
    app.ignored += ("comments.voters",)

    @mistake
    def stuff_votes():
        for host in range(5):
            app.comments.vote(True, app.question, f"10.6.6.{host}")

    app.comments.vote(True, app.question, "10.0.0.1")


def imported_another_blog(app, mistake):
    comments = [
        comment(f"guest{n}", id=n, website=None, created="2020-01-01 12:00:00") for n in range(3)
    ]
    mistake(
        lambda: Generic(app.db, None).insert({"id": "/cars", "title": "Cars", "comments": comments})
    )
    app.post("/cake", "gus", parent=app.post("/cake", "fay"))


SCENARIOS = (
    deleted_last_comment_of_a_thread,
    deleted_comment_with_replies,
    approved_all,
    stuffed_votes,
    imported_another_blog,
)
