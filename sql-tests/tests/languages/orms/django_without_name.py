"""Prints the test stores and the errors of the Django backend if NAME is None."""

import online  # noqa: F401 (it makes the package importable)
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, connections

DATABASE = {"ENGINE": "sqlite_maniac.django", "NAME": None}
settings.configure(
    DATABASES={"default": DATABASE, "named": {**DATABASE, "TEST": {"NAME": "own.maniac"}}}
)

print(*(database.creation._get_test_db_name() for database in connections.all()))

for call in (
    connection.cursor,
    lambda: connection.client.settings_to_cmd_args_env(connection.settings_dict, []),
):
    try:
        call()
    except ImproperlyConfigured as error:
        print("NAME" in str(error))
