"""A Django application for cluster_soak.py. PUT /KEY places an order, and GET /KEY finds it."""

import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path

DATABASE = {
    "ENGINE": "sqlite_maniac.django",
    "NAME": os.environ["STORE"],
    "OPTIONS": {"mode": "rw"},
    "CONN_MAX_AGE": 10,
}
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={"default": DATABASE})


def order(request, key):
    """Counts the orders with this key for a GET, and otherwise places one."""
    with connection.cursor() as cursor:
        if request.method == "GET":
            counts = cursor.execute("SELECT count(*) FROM orders WHERE id = %s", [key])
            return HttpResponse(str(counts.fetchone()[0]))

        with transaction.atomic():
            [sold] = cursor.execute("SELECT sold FROM stock").fetchone()
            cursor.execute("INSERT INTO orders VALUES (%s, %s)", [key, sold])
            cursor.execute("UPDATE stock SET sold = %s", [sold + 1])
    return HttpResponse("placed")


urlpatterns = [path("<int:key>", order)]
application = get_wsgi_application()
