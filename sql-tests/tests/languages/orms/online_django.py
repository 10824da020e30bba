"""`manage.py migrate` with the option `online_migrations`, compared with Django's own backend."""

import contextlib
import pathlib
import sys

import django
from django.conf import settings
from django.core.management import call_command
from django.db import migrations as m
from django.db import models, transaction
from online import (
    LARGE,
    PLAIN,
    REFUSED,
    STORE,
    Tool,
    assert_equals_plain,
    before,
    both,
    retained,
    sql,
)

from cases import case, run_case

MIGRATIONS = {}


def migrate(path, target):
    """Runs `migrate` with the arguments in `target`, online if `path` is the store."""
    if path == STORE:
        database = {
            "NAME": path,
            "ENGINE": "sqlite_maniac.django",
            "OPTIONS": {"online_migrations": True},
        }
    else:
        database = {"NAME": path, "ENGINE": "django.db.backends.sqlite3"}
    settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["shop"], DEBUG=True)
    sys.path.insert(0, ".")
    django.setup()
    call_command("migrate", "shop", *target.split())


def define(name, *operations, **attributes):
    """Appends a migration, or replaces the last one."""
    dependencies = [("shop", other) for other in MIGRATIONS if other != name][-1:]
    MIGRATIONS[name] = type(
        "Migration",
        (m.Migration,),
        dict(operations=operations, dependencies=dependencies, **attributes),
    )
    pathlib.Path(f"shop/migrations/{name}.py").write_text(
        f"import __main__\nMigration = __main__.MIGRATIONS['{name}']"
    )
    return name


def python(function):
    """Returns an operation that calls `function` with the manager of the books."""
    return m.RunPython(
        lambda apps, editor: function(apps.get_model("shop", "Book").objects), m.RunPython.noop
    )


def add(name):
    """Returns an operation that adds an indexed field with a default."""
    return m.AddField("Book", name, models.IntegerField(default=1, db_index=True))


def write_shelf(statement):
    """Inserts a shelf on another connection just before the cutover."""
    if "_cutover" in statement:
        django.db.connection.copy().cursor().execute("INSERT INTO shop_shelf VALUES (9, 1)")


def swallow_errors(books):
    with contextlib.suppress(Exception):
        books.count()


@case(packages="orms", stderr="empty")
def django_migrates_online():
    pathlib.Path("shop/migrations").mkdir(parents=True)
    for package in "shop", "shop/migrations":
        pathlib.Path(package, "__init__.py").touch()
    tool = Tool(migrate)
    key = "id", models.AutoField(primary_key=True)
    fields = [
        key,
        ("title", models.TextField(null=True)),
        ("price", models.FloatField()),
        ("shelf", models.IntegerField(null=True)),
    ]
    tool.migrates(
        define("first", m.CreateModel("Shelf", [key]), m.CreateModel("Book", fields)),
        "(ran online as django/shop.first) OK",
    )
    both("INSERT INTO shop_book VALUES (1, 'Dune', 9.5, 7), (2, NULL, 9.5, NULL)")

    # The bookkeeping follows a rollback, also where Django defers an index and records after its
    # commit.
    tool.run(define("stock", add("stock")))
    assert retained() == ["django/shop.stock"]

    both("UPDATE shop_book SET title = 'Dune II' WHERE id = 1")
    sql("SELECT maniac_migration_rollback('django/shop.stock')")
    both("UPDATE sqlite_sequence SET seq = 10 WHERE name = 'django_migrations'")
    assert_equals_plain()

    tool.survives_kills("stock")
    tool.migrates(
        "first",
        "as django/shop.stock.backwards",
        write="INSERT INTO shop_book VALUES (3, 'Emma', 4, NULL, 5)",
    )
    tool.migrates("stock", "online", write="DELETE FROM shop_book WHERE id = 3")

    # Django finds the name of the constraint that the same migration has created.
    unique = [m.AlterUniqueTogether("Book", value) for value in ({("title", "price")}, set())]
    update = m.RunSQL(
        [
            (
                "UPDATE shop_book SET title = title || '?%%' || %s, price = price-%s -- ?",
                ["it's ?", -0.1],
            )
        ],
        "",
    )
    tool.migrates(
        define("inspect", *unique, update, python(id)),
        "online",
        write="INSERT INTO shop_book VALUES (4, 'Ada', 1, NULL, 1)",
    )

    # No writer gets between a backfill and the removal of its source.
    fill = python(lambda books: books.update(cents=models.F("cents") + models.F("price") * 100))
    tool.fails(define("cents", add("cents"), fill, python(lambda _: 1 / 0)), "ZeroDivisionError")
    tool.fails(
        define("cents", add("cents"), fill, python(lambda _: sql("DELETE FROM shop_book"))),
        "database is locked",
    )
    tool.fails(
        define("cents", add("cents"), python(lambda _: transaction.set_rollback(True))),
        "TransactionManagementError",
    )
    tool.survives_kills(define("cents", add("cents"), fill, m.RemoveField("Book", "price")))
    assert retained() == []

    # The migrations that cannot run online block writers instead, and say why.
    bump = python(lambda books: books.update(stock=models.F("stock") + 1))
    tool.migrates(define("bump", bump), "blocks writers: its Python code")
    tool.migrates(
        define("search", m.RunSQL("CREATE VIRTUAL TABLE search USING fts5(title)")), "ran online"
    )
    both(LARGE)
    tool.migrates(
        define("refused", m.RunSQL([REFUSED, "DELETE FROM large WHERE i > 20005"])),
        "blocks writers",
        "cannot run online",
    )
    tool.migrates(
        define("hash", m.RunSQL("UPDATE shop_book SET title = MD5(title)")),
        "blocks writers: it calls md5()",
    )
    tool.migrates(
        define("nul", m.RunSQL([("UPDATE shop_book SET title = %s WHERE id = 4", ["a\0b"])])),
        "blocks writers: a parameter",
    )

    # Rows that a new constraint rejects fail the migration.
    duplicate = m.AlterField("Book", "cents", models.IntegerField(unique=True))
    tool.fails(define("keys", duplicate), "UNIQUE constraint failed")
    tool.fails(define("keys", duplicate, python(swallow_errors)), "UNIQUE constraint failed")
    reference = m.AlterField("Book", "shelf", models.ForeignKey("Shelf", models.CASCADE, null=True))
    tool.fails(define("keys", reference, bump), "invalid foreign key")
    tool.fails(define("keys", reference), "invalid foreign key")

    # So do the orphans that a writer creates just before the cutover.
    both("INSERT INTO shop_shelf VALUES (7)")
    late = "UPDATE shop_book SET shelf = 8 WHERE id = 2"
    sql(late, PLAIN)
    tool.fails("keys", "refers to no row", before("_cutover", late))
    both("INSERT INTO shop_shelf VALUES (8)")
    late = "DELETE FROM shop_shelf WHERE id = 8"
    sql(late, PLAIN)
    tool.fails("keys", "refers to no row", before("_cutover", late))
    both("INSERT INTO shop_shelf VALUES (8)")
    tool.migrates("keys", "online")
    tool.yields_to_another_command(
        define("once", m.RunSQL("UPDATE shop_book SET cents = cents * 2"))
    )

    # A rebuild would drop the column that another connection has added since the introspection.
    late = "ALTER TABLE shop_book ADD COLUMN late"
    sql(late, PLAIN)
    tool.fails(
        define("parts", add("a")),
        "Another connection has changed the schema",
        before("_start", late),
    )

    # A migration that is not atomic runs in parts, and is retained only if it has just one.
    parts = define(
        "parts",
        add("a"),
        bump,
        python(lambda books: books.filter(id=4).delete()),
        add("b"),
        atomic=False,
    )
    tool.migrates(
        parts,
        "(one part ran online) (blocks writers: its Python code reads or writes rows) (one part ran online) OK",
    )
    assert retained() == []

    tool.migrates(define("whole", add("c"), atomic=False), "as django/shop.whole")
    tool.migrates("parts", "as django/shop.whole.backwards")
    tool.migrates("whole")
    on_commit = python(lambda books: transaction.on_commit(lambda: books.update(d=9)))
    tool.migrates(define("callback", add("d"), on_commit), "online")

    # Only the tables whose definitions need a function of Django block.
    index = m.AddIndex(
        "Shelf",
        models.Index(
            models.functions.MD5(models.functions.Cast("id", models.TextField())), name="hashed"
        ),
    )
    tool.run(define("function", index))
    assert "ran online" in tool.run(define("elsewhere", add("f")))
    assert "blocks writers" in tool.run(
        define("there", m.AddField("Shelf", "n", models.IntegerField(default=1)))
    )
    assert "blocks writers: the replay" in tool.run(define("replay", add("g")), write_shelf)

    sql("INSERT INTO shop_shelf VALUES (9)", PLAIN)
    tool.run(define("no_function", m.RemoveIndex("Shelf", "hashed")))
    tool.migrates("no_function")

    # A rollback removes the records of a squashed migration and of those that it replaces.
    tool.migrates(define("squashed", add("e"), replaces=[("shop", "x"), ("shop", "y")]), "online")
    sql("SELECT maniac_migration_rollback('django/shop.squashed')")
    assert not sql("SELECT * FROM django_migrations WHERE name IN ('x', 'y', 'squashed')")

    tool.run("squashed --fake")
    assert len(sql("SELECT * FROM django_migrations WHERE name IN ('x', 'y', 'squashed')")) == 3


run_case(globals())
