"""Merges the migrations that a real tool emits.

The oracle: migrating a branch and merging it into a main that has changed gives the same database
as migrating main itself, or the merge is refused.
"""

import contextlib
import json
import os
import sqlite3
import subprocess
import sys

import extension  # noqa: F401

from cases import case, run_case
from expecting import assert_equal

SCHEMA = """
CREATE TABLE "person" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "name" varchar(50) NULL,
    "age" integer NULL, "city" varchar(50) NULL);
INSERT INTO person VALUES (1, 'Ada', 36, 'Oslo'), (2, 'Bo', 7, 'Rome'), (3, 'Cy', 50, NULL);
"""
MEANWHILE = """
UPDATE person SET city = 'Kyiv', age = 37 WHERE id = 1;
DELETE FROM person WHERE id = 3;
INSERT INTO person(name, age, city) VALUES ('Bo', 20, 'Lima');
"""
TOWN = {"person.city": "town"}


def connect(uri):
    return contextlib.closing(sqlite3.connect(uri, uri=True))


def django():
    """Returns Django's migrations by name, each as a function that migrates a URI."""
    from django import setup
    from django.conf import settings

    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}})
    setup()
    from django.db import connection, models
    from django.db import migrations as m
    from django.db.migrations.state import ProjectState

    def text(length=50, **options):
        return models.CharField(max_length=length, null=True, **options)

    def run(*operations):
        def migrate(uri):
            state = ProjectState()
            migration = m.Migration("change", "app")
            key = models.AutoField(primary_key=True)
            age = models.IntegerField(null=True)
            fields = [("id", key), ("name", text()), ("age", age), ("city", text())]
            m.CreateModel("Person", fields, {"db_table": "person"}).state_forwards("app", state)
            connection.settings_dict["NAME"] = uri
            migration.operations = operations
            with connection.schema_editor() as editor:
                migration.apply(state, editor)
            connection.close()

        return migrate

    rename = m.RenameField("person", "city", "town")
    return {
        "rename": run(rename),
        "rename the table": run(
            m.AlterModelTable("person", "people"), m.AddField("person", "note", text())
        ),
        "rename and retype": run(rename, m.AlterField("person", "town", text(99))),
        "rename and reuse the name": run(rename, m.AddField("person", "city", text())),
        "swap": run(
            rename, m.RenameField("person", "name", "city"), m.RenameField("person", "town", "name")
        ),
        "retype": run(m.AlterField("person", "age", text())),
        "drop and add": run(m.RemoveField("person", "city"), m.AddField("person", "job", text())),
        "add NOT NULL": run(m.AddField("person", "vip", models.BooleanField(default=False))),
        "backfill": run(
            m.AddField("person", "tag", text()), m.RunSQL("UPDATE person SET tag = upper(name)")
        ),
        "add UNIQUE": run(m.AlterField("person", "name", text(unique=True))),
    }


def alembic():
    """Returns Alembic's migrations by name, each as a function that migrates a URI."""
    import sqlalchemy as sa
    from alembic.migration import MigrationContext
    from alembic.operations import Operations

    def run(change):
        def migrate(uri):
            with (
                connect(uri) as db,
                sa.create_engine("sqlite://", creator=lambda: db).begin() as connection,
            ):
                with Operations(MigrationContext.configure(connection)).batch_alter_table(
                    "person"
                ) as batch:
                    change(batch)

        return migrate

    def drop_and_add(batch):
        batch.drop_column("city")
        batch.add_column(sa.Column("job", sa.Text))

    return {
        "rename": run(lambda batch: batch.alter_column("city", new_column_name="town")),
        "rename and retype": run(
            lambda batch: batch.alter_column("age", new_column_name="years", type_=sa.Text)
        ),
        "drop and add": run(drop_and_add),
    }


def rails():
    """Returns Rails's migrations by name, each as a function that migrates a URI."""

    def run(change):
        script = os.path.join(os.path.dirname(__file__), "migrate.rb")
        command = ["/usr/bin/ruby", script, sys.argv[1]]
        return lambda uri: subprocess.run([*command, uri, change], check=True)

    return {
        "rename the table": run("rename_table :person, :people"),
        "add with a default": run(
            "add_column :person, :vip, :boolean, default: false, null: false"
        ),
        "change a default": run("change_column_default :person, :city, 'Bern'"),
        "rename": run("rename_column :person, :city, :town"),
        "retype": run("change_column :person, :age, :string"),
        "drop and add": run("remove_column :person, :city; add_column :person, :job, :string"),
    }


def sqlite_utils():
    """Returns the transformations of sqlite-utils by name, each as a function of a URI."""
    from sqlite_utils import Database

    def run(**changes):
        def migrate(uri):
            with connect(uri) as db:
                Database(db)["person"].transform(**changes)

        return migrate

    return {
        "rename": run(rename={"city": "town"}),
        "rename and reorder": run(
            rename={"city": "town", "name": "title"}, column_order=["id", "city"]
        ),
        "rename beside a drop": run(rename={"city": "town"}, drop={"age"}),
    }


def content(db):
    """Returns the names of the columns and the rows of each table."""
    tables = db.execute(
        "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%'"
    ).fetchall()
    cursors = {name: db.execute(f"SELECT * FROM {name} ORDER BY id") for (name,) in tables}
    return {
        name: ([column[0] for column in rows.description], rows.fetchall())
        for name, rows in cursors.items()
    }


def values(tables):
    """Returns each row's values, whatever the names, order and types of the columns."""
    return [sorted(map(str, row)) for _, rows in tables.values() for row in rows]


def merges(db, policy, renames=None):
    """Merges the migrated branch. Returns the merge's result, or None if it is refused."""
    try:
        return db.execute(
            "SELECT maniac_merge('migrated', ?, ?)", [policy, json.dumps(renames or {})]
        ).fetchall()
    except sqlite3.Error as error:
        assert "nothing changed" in str(error), error


def merge_migration(uri, name, migrate, renames):
    """Migrates a branch of a new store, merges it, checks the result, and returns the outcome.

    If the merge is refused, it is tried again with `renames`, unless that is None.
    """
    with connect(uri) as main:
        main.executescript(f"{SCHEMA} SELECT maniac_branch_create('migrated'); {MEANWHILE}")
        main.executescript("SELECT maniac_branch_create('expected')")
        migrate(f"{uri}&branch=migrated")
        before = content(main)

        is_recorded = merges(main, "abort")
        if is_recorded or (renames and merges(main, "abort", renames)):
            migrate(f"{uri}&branch=expected")
            with connect(f"{uri}&branch=expected") as expected:
                assert content(main) == content(expected), (name, content(main), content(expected))
            return "merged" if is_recorded else "merged with renames"

        # The policy 'ours' must keep main's values.
        merges(main, "ours")
        if name == "backfill":
            tags = main.execute("SELECT tag FROM person ORDER BY id").fetchall()
            assert_equal(tags, [("ADA",), ("BO",), (None,)])
            main.execute("ALTER TABLE person DROP COLUMN tag")
        assert values(content(main)) == values(before), (
            name,
            "'ours' has changed our rows",
            content(main),
        )
        return "refused"


def assert_outcomes(migrations, expected, renames):
    """Asserts the outcome of each migration. `renames` has those to give after a refusal."""
    outcomes = {}
    for number, (name, migrate) in enumerate(migrations.items()):
        uri = f"file:{number}.maniac?vfs=maniac"
        outcomes[name] = merge_migration(uri, name, migrate, renames.get(name))
    assert_equal(outcomes, expected)


@case(packages="orms", stderr="empty")
def of_django():
    expected = {
        "rename": "merged",
        "rename the table": "merged",
        "rename and retype": "merged with renames",
        "rename and reuse the name": "merged with renames",
        "swap": "merged with renames",
        "retype": "refused",
        "drop and add": "refused",
        "add NOT NULL": "refused",
        "backfill": "refused",
        "add UNIQUE": "refused",
    }
    renames = {
        "rename and retype": TOWN,
        "rename and reuse the name": TOWN,
        "swap": {"person.city": "name", "person.name": "city"},
    }
    assert_outcomes(django(), expected, renames)


@case(packages="orms", stderr="empty")
def of_alembic():
    expected = {
        "rename": "merged with renames",
        "rename and retype": "refused",
        "drop and add": "refused",
    }
    renames = {"rename": TOWN, "rename and retype": {"person.age": "years"}}
    assert_outcomes(alembic(), expected, renames)


@case(packages="orms", stderr="empty")
def of_rails():
    expected = {
        "rename the table": "merged",
        "add with a default": "merged",
        "change a default": "merged",
        "rename": "merged with renames",
        "retype": "refused",
        "drop and add": "refused",
    }
    assert_outcomes(rails(), expected, {"rename": TOWN})


@case(packages="orms", stderr="empty")
def of_sqlite_utils():
    expected = {
        "rename": "merged with renames",
        "rename and reorder": "merged with renames",
        "rename beside a drop": "refused",
    }
    renames = {
        "rename": TOWN,
        "rename and reorder": TOWN | {"person.name": "title"},
        "rename beside a drop": TOWN,
    }
    assert_outcomes(sqlite_utils(), expected, renames)


run_case(globals())
