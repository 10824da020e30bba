"""Runs all migrations of a new Wagtail site online, beside a writer in another process.

The writer notes which migrations each of its transactions saw. The run on a plain file repeats the
writes at the same places, and both databases must be equal.
"""

import collections
import datetime
import itertools
import json
import os
import pathlib
import subprocess
import sys
import time
import uuid

import django
from django.core.management import call_command
from django.db.migrations.executor import MigrationExecutor
from django.utils import timezone
from online import PLAIN, STORE, assert_equals_plain, connect, in_child, retained

from cases import case, run_case

TABLES = "auth_user", "taggit_tag", "wagtailredirects_redirect", "wagtailembeds_embed"


def position(db):
    """Counts the applied migrations. Plain Django records squashed ones later."""
    if not db.execute("PRAGMA table_info(django_migrations)").fetchall():
        return 0
    query = "SELECT count(*) FROM django_migrations WHERE name NOT LIKE '%squashed%'"
    return db.execute(query).fetchall()[0][0]


def statements(db, n):
    """Yields writes that suit the current schema."""
    table = TABLES[n % len(TABLES)]
    values = {"bool": "1", "datetime": "'2020-01-01 00:00:00'"}
    columns = db.execute(
        'SELECT name, type FROM pragma_table_info(?) WHERE "notnull" AND NOT pk', [table]
    ).fetchall()
    if columns:
        row = {f'"{name}"': values.get(kind, f"'{n}'") for name, kind in columns}
        yield f"INSERT INTO {table}({', '.join(row)}) VALUES ({', '.join(row.values())})"
        yield f"DELETE FROM {table} WHERE id = {n // 20}"
    if db.execute("PRAGMA table_info(wagtailcore_page)").fetchall():
        yield f"UPDATE wagtailcore_page SET seo_title = seo_title + {n}"


def write():
    """Writes to the store until the file `stop` exists, and saves the writes by their position."""
    db = connect(STORE, timeout=300)
    writes = collections.defaultdict(list)
    replayed = set()
    parent = os.getppid()

    def is_wanted(_):
        return not os.path.exists("stop") and os.getppid() == parent

    for n in itertools.takewhile(is_wanted, itertools.count()):
        db.execute("BEGIN IMMEDIATE")
        for statement in statements(db, n):
            db.execute(statement)
            writes[position(db)].append(statement)
        replayed.update(
            db.execute(
                "SELECT name FROM maniac_branches WHERE name GLOB 'maniac/migration/*' AND commits = 0"
            )
        )
        db.execute("COMMIT")
        time.sleep(0.01)

    assert replayed, "no write has overlapped a script"

    pathlib.Path("writes.json").write_text(json.dumps(writes))
    print(f"{n + 1} transactions, beside the scripts of {len(replayed)} migrations")


def migrate(database):
    """Runs all migrations with a fixed clock and predictable UUIDs."""
    numbers = itertools.count()
    timezone.now = lambda: datetime.datetime(2024, 1, 1, tzinfo=datetime.UTC)
    uuid.uuid4 = lambda: uuid.UUID(int=next(numbers))
    sys.path.insert(0, ".")
    os.environ["DJANGO_SETTINGS_MODULE"] = "cms.settings.dev"
    django.conf.settings.DATABASES["default"] = database
    django.setup()
    call_command("migrate")


def migrate_plain():
    """Migrates the plain file, and repeats the saved writes after the same migrations."""
    db = connect(PLAIN)
    writes = json.loads(pathlib.Path("writes.json").read_text())
    apply = MigrationExecutor.apply_migration

    def apply_and_write(*arguments, **options):
        state = apply(*arguments, **options)
        db.executescript(";".join(["BEGIN", *writes.pop(str(position(db)), []), "COMMIT"]))
        return state

    MigrationExecutor.apply_migration = apply_and_write
    migrate({"ENGINE": "django.db.backends.sqlite3", "NAME": PLAIN})
    assert not writes, "the writer has seen a part of a migration's bookkeeping"


@case(packages="orms wagtail", stderr="empty", torture="it takes several minutes")
def wagtail_migrates_online_beside_a_writer():
    subprocess.run(
        [sys.executable, "-m", "wagtail.bin.wagtail", "start", "cms", "."],
        check=True,
        capture_output=True,
    )

    writer = subprocess.Popen([sys.executable, __file__, sys.argv[1], "write"])
    options = {"online_migrations": True, "timeout": 300}
    status, output = in_child(
        lambda: migrate({"ENGINE": "sqlite_maniac.django", "NAME": STORE, "OPTIONS": options})
    )
    pathlib.Path("output").rename("stop")
    assert writer.wait() == 0, output
    assert status == 0, output

    status, plain_output = in_child(migrate_plain)
    assert status == 0, plain_output
    assert_equals_plain()

    texts = "ran online as", "blocks writers", "blocks writers: its Python"
    online, blocking, python = (sum(text in line for line in output.splitlines()) for text in texts)
    print(f"{online} online, {python} blocking in Python, {blocking - python} refused")
    assert online + blocking == plain_output.count("Applying"), output
    assert online >= 150, output
    assert len(retained()) <= 1, output


run_case(globals())
