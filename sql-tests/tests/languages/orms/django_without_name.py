"""The Django backend without a NAME has test stores, and otherwise reports an error."""

import online  # noqa: F401 (it makes the package importable)
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, connections

from cases import case, run_case
from expecting import raises

DATABASE = {"ENGINE": "sqlite_maniac.django", "NAME": None}


@case(packages="orms", stderr="empty")
def django_needs_a_name_except_for_tests():
    settings.configure(
        DATABASES={"default": DATABASE, "named": {**DATABASE, "TEST": {"NAME": "own.maniac"}}}
    )

    names = [database.creation._get_test_db_name() for database in connections.all()]
    assert names == ["test_default.maniac", "own.maniac"], names

    with raises(ImproperlyConfigured, "NAME"):
        connection.cursor()
    with raises(ImproperlyConfigured, "NAME"):
        connection.client.settings_to_cmd_args_env(connection.settings_dict, [])


run_case(globals())
