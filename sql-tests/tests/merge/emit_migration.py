"""Prints the SQL of two migrations as Django or Alembic emits it, with `-- next` between them."""

import pathlib
import sys


def django():
    """Writes two Django migrations, and prints their SQL."""
    import django
    from django.conf import settings
    from django.core.management import call_command

    operations = [
        """migrations.CreateModel("Book", [("id", models.BigAutoField(primary_key=True)), ("title", models.TextField()),
            ("price", models.TextField(null=True))], options={"db_table": "books"})""",
        """migrations.AlterField("Book", "price", models.IntegerField(default=0)),
        migrations.AddField("Book", "slug", models.TextField(null=True)),
        migrations.RunSQL("UPDATE books SET slug = lower(title);"),
        migrations.AddField("Book", "sequel", models.ForeignKey("shop.Book", models.CASCADE, null=True)),
        migrations.RenameField("Book", "title", "name"),
        migrations.AddConstraint("Book", models.CheckConstraint(condition=models.Q(price__gte=0), name="positive")),
        migrations.AlterUniqueTogether("Book", {("name", "price")})""",
    ]
    folder = pathlib.Path("shop/migrations")
    folder.mkdir(parents=True)
    (folder / "__init__.py").touch()
    for n, text in enumerate(operations):
        head = "from django.db import migrations, models\nclass Migration(migrations.Migration):\n"
        (folder / f"m{n}.py").write_text(
            f"{head}    dependencies = {[('shop', 'm0')] * n}\n    operations = [{text}]\n"
        )

    sys.path.insert(0, ".")
    settings.configure(
        INSTALLED_APPS=["shop"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    )
    django.setup()

    call_command("sqlmigrate", "shop", "m0")
    print("-- next")
    call_command("sqlmigrate", "shop", "m1")


def alembic():
    """Prints the SQL of two migrations in Alembic's offline mode."""
    import sqlalchemy as sa
    from alembic.migration import MigrationContext
    from alembic.operations import Operations

    op = Operations(
        MigrationContext.configure(
            dialect_name="sqlite", opts={"as_sql": True, "literal_binds": True}
        )
    )

    books = op.create_table(
        "books",
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("title", sa.Text),
        sa.Column("price", sa.Text),
    )
    op.execute("CREATE TABLE alembic_version (version_num VARCHAR(32) NOT NULL PRIMARY KEY)")
    print("-- next")

    op.execute(books.update().where(books.c.price.is_(None)).values(price="0"))
    with op.batch_alter_table("books", copy_from=books) as batch:
        batch.alter_column("price", type_=sa.Integer, nullable=False)
        batch.alter_column("title", new_column_name="name")
        batch.add_column(sa.Column("stock", sa.Integer, server_default="1"))
        batch.create_check_constraint("positive", "price >= 0")
    op.create_index("books_name", "books", ["name"], unique=True)
    op.execute("INSERT INTO alembic_version (version_num) VALUES ('b2') RETURNING version_num")


globals()[sys.argv[1]]()
