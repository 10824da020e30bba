"""Roundup counts ids in a table, journals each change, and writes its FTS5 index without triggers."""

import os
import re

from roundup import configuration, init, instance, password

from harness import ROOT

from . import Program

SETTINGS = {
    "RDBMS_BACKEND": "sqlite",
    "INDEXER": "native-fts",
    "TRACKER_WEB": "http://localhost/",
    "MAIL_DOMAIN": "localhost",
    "MAIL_HOST": "localhost",
    "MAIL_DEBUG": "mail.log",
}


class App(Program):
    file = "site/db/db"
    clocks = ("roundup.date.utcnow",)
    labels = {"_issue": "_title"}
    # Only issues get other ids in a replay.
    references = {
        f"issue_{table}.nodeid": "_issue" for table in ("_journal", "keyword", "nosy", "messages")
    }
    # The next id differs from the replay's. If it is too low, `use` fails.
    ignored = ("ids.num",)

    def start(self):
        home = os.path.abspath("site")
        init.install(
            home, str(ROOT / ".venv/hosts/programs/share/roundup/templates/classic"), SETTINGS
        )
        tracker = instance.open(home)
        tracker.init(
            password.Password("admin", scheme="plaintext", config=configuration.CoreConfig())
        )
        self.db = tracker.open("admin")
        self.bob = self.db.user.create(username="bob", roles="User")
        self.db.keyword.create(name="customer")
        self.issues = [
            self.report(title) for title in ("Login fails", "Export is slow", "Printer jams")
        ]

    def use(self):
        self.db.clearCache()
        for title in "Login is slow", "Backup fails", "Scanner jams":
            self.report(title)
        for word in "login slow printer mail offer report".split():
            matches = self.db.indexer.search([word], self.db.issue)
            yield word, sorted(self.db.issue.get(key, "title") for key in matches)

    def stop(self):
        self.db.close()

    def resolve(self, table, row, label):
        if table == "__fts" and row["_class"] == "issue":
            row["_itemid"] = label("_issue", row["_itemid"])
        if table.endswith("__journal"):
            row["params"] = re.sub(
                r"'issue', '(\d+)'", lambda link: str(label("_issue", link[1])), row["params"]
            )

    def commit(self, change, *arguments, **fields):
        result = change(*arguments, **fields)
        self.db.commit()
        return result

    def report(self, title):
        return self.commit(self.db.issue.create, title=title, priority="bug", keyword=["customer"])

    def edit(self, key, **fields):
        self.commit(self.db.issue.set, key, **fields)


def destroyed_newest_issue(app, mistake):
    mistake(lambda: app.commit(app.db.issue.destroy, app.issues[-1]))
    app.report("Mail bounces")


def resolved_all(app, mistake):
    app.choice = "--on-conflict ours"

    @mistake
    def resolve_all():
        for key in app.issues:
            app.edit(key, status=app.db.status.lookup("resolved"))

    app.edit(app.issues[1], title="Report is slow")


def overwrote_a_title(app, mistake):
    mistake(lambda: app.edit(app.issues[0], title="Re: your offer"))
    app.report("Mail bounces")


def imported_spam(app, mistake):
    app.choice = "--on-conflict ours"

    @mistake
    def import_spam():
        for n in range(2):
            app.report(f"Special offer {n}")

    app.report("Mail bounces")


def retired_a_user(app, mistake):
    app.edit(app.issues[0], assignedto=app.bob)
    mistake(lambda: app.commit(app.db.user.retire, app.bob))
    eve = app.commit(app.db.user.create, username="eve", roles="User")
    app.edit(app.issues[1], assignedto=eve)


SCENARIOS = destroyed_newest_issue, resolved_all, overwrote_a_title, imported_spam, retired_a_user
