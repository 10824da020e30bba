"""One machine's share of a Django site: it migrates, and then runs web workers and a job worker.

Arguments: the SQLite extension, the database, and a port for each web worker. A database whose name
ends in `.maniac` is a store. The migrations are in the package `shop` of the working directory.
"""

import os
import pathlib
import sys
import time
from wsgiref.simple_server import WSGIRequestHandler, make_server

sys.path[:0] = [os.getcwd(), str(pathlib.Path(__file__).resolve().parents[2] / "clients/python")]

import sqlite_maniac
from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import DatabaseError, connection, transaction
from django.http import JsonResponse
from django.urls import path

extension, database, *ports = sys.argv[1:]
sqlite_maniac._LIB = pathlib.Path(extension).parent
if database.endswith(".maniac"):
    engine = "sqlite_maniac.django"
    options = {"mode": "rw"}
else:
    engine = "django.db.backends.sqlite3"
    options = {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode = WAL"}
settings.configure(
    DATABASES={"default": {"ENGINE": engine, "NAME": database, "OPTIONS": options}},
    INSTALLED_APPS=["shop"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
)


def run(sql, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return cursor.fetchall()


def place_order(_request):
    with transaction.atomic():
        [(order,)] = run("INSERT INTO orders(price) SELECT price FROM prices RETURNING id")
        run("INSERT INTO jobs VALUES (%s)", order)
    return JsonResponse({"order": order})


def show_order(_request, order):
    [(count,)] = run("SELECT count(*) FROM orders WHERE id = %s", order)
    [(level,)] = run("PRAGMA maniac_read") or [(None,)]
    return JsonResponse({"exists": count == 1, "level": level})


urlpatterns = [path("order", place_order), path("order/<int:order>", show_order)]


def report(event):
    with open("events.log", "a") as events:
        print(event, file=events)


def work_on_jobs():
    while True:
        time.sleep(0.1)
        try:
            if run("SELECT 1 FROM jobs LIMIT 1"):
                with transaction.atomic():
                    run(
                        "UPDATE orders SET shipments = shipments + 1 WHERE id IN (SELECT id FROM jobs)"
                    )
                    run("DELETE FROM jobs")
        except DatabaseError as error:
            report(f"job failed: {error}")


class QuietHandler(WSGIRequestHandler):
    def log_message(self, *_):
        pass


application = get_wsgi_application()
# A supervisor would start the machine's application again.
while True:
    try:
        call_command("migrate", verbosity=0)
        break
    except DatabaseError as error:
        report(f"migrate failed: {str(error)[:45]}")
        time.sleep(0.2)
connection.close()

for port in ports:
    if os.fork() == 0:
        make_server("127.0.0.1", int(port), application, handler_class=QuietHandler).serve_forever()
work_on_jobs()
