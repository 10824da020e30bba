"""Trac reuses the ids of tickets, and declares no foreign keys."""

import os

from trac.env import Environment
from trac.perm import PermissionSystem
from trac.test import MockRequest
from trac.ticket.model import Milestone, Ticket
from trac.ticket.query import Query
from trac.ticket.web_ui import TicketModule
from trac.wiki.model import WikiPage

from . import Program

TICKETS = "Login fails", "Export is slow", "Printer jams"


class App(Program):
    file = "site/db/trac.db"
    clocks = "trac.ticket.model.datetime_now", "trac.wiki.model.datetime_now"
    labels = {"ticket": "summary"}
    references = {"ticket_change.ticket": "ticket", "ticket_custom.ticket": "ticket"}
    # This table only tells other processes to reload.
    ignored = ("cache",)

    def start(self):
        options = [("ticket-custom", "customer", "text"), ("logging", "log_type", "none")]
        self.env = Environment(os.path.abspath("site"), create=True, options=options)
        for summary in TICKETS:
            self.report(summary)
            self.edit(summary, f"Confirmed: {summary}", owner="bob")
        self.write("Install", "Run the installer")
        self.write("Install", "Run the installer as root")

    def use(self):
        self.report("Login is slow")
        for word in "slow", "confirmed", "printer":
            for result in TicketModule(self.env).get_search_results(
                MockRequest(self.env), [word], ["ticket"]
            ):
                yield word, result[2:]

    def stop(self):
        self.env.shutdown()

    def resolve(self, table, row, label):
        if table == "ticket_change" and row["field"] == "comment":
            # This is the comment's id within its ticket.
            del row["oldvalue"]

    def report(self, summary):
        ticket = Ticket(self.env)
        ticket.populate(
            dict(summary=summary, description=summary, status="new", milestone="milestone1")
        )
        ticket["customer"] = f"{summary.split()[0]} Ltd"
        ticket.insert()

    def ticket(self, summary):
        (row,) = Query.from_string(self.env, f"summary={summary}").execute()
        return Ticket(self.env, row["id"])

    def edit(self, summary, comment, **fields):
        ticket = self.ticket(summary)
        ticket.populate(fields)
        ticket.save_changes("ann", comment)

    def write(self, name, text):
        page = WikiPage(self.env, name)
        page.text = text
        page.save("ann", "")


def deleted_newest_ticket(app, mistake):
    mistake(app.ticket("Printer jams").delete)
    app.report("Mail bounces")
    app.edit("Mail bounces", "Only at night")


def deleted_older_ticket(app, mistake):
    mistake(app.ticket("Login fails").delete)
    app.report("Mail bounces")
    app.edit("Export is slow", "Fixed", status="closed")


def batch_edit(app, mistake):
    app.choice = "--on-conflict ours"

    @mistake
    def close_all():
        with app.env.db_transaction:
            for summary in TICKETS:
                app.edit(summary, "Obsolete", status="closed", resolution="wontfix")

    app.edit("Export is slow", "It takes an hour now", priority="critical")


def deleted_wiki_page(app, mistake):
    """Both the deletion and the new page increment the generation of the cached page names."""
    app.choice = "--on-conflict ours"
    mistake(WikiPage(app.env, "Install").delete)
    app.write("Upgrade", "Make a backup first")


def deleted_milestone(app, mistake):
    app.choice = "--on-conflict ours"

    @mistake
    def retarget_and_delete():
        milestone = Milestone(app.env, "milestone1")
        with app.env.db_transaction:
            milestone.move_tickets("milestone2", "ann", "Milestone deleted")
            milestone.delete()

    app.edit("Login fails", "I take this", owner="eve")
    PermissionSystem(app.env).grant_permission("eve", "TICKET_ADMIN")


SCENARIOS = (
    deleted_newest_ticket,
    deleted_older_ticket,
    batch_edit,
    deleted_wiki_page,
    deleted_milestone,
)
