"""`alembic upgrade` with the option `online_migrations`, compared with SQLAlchemy's own dialect."""

import pathlib
import re

import sqlalchemy as sa
from alembic import config, op
from online import LARGE, REFUSED, STORE, Tool, assert_equals_plain, both, in_child, retained, sql

from cases import case, run_case

REVISIONS = {}
EVENTS = {}


def alembic(path, target):
    """Runs Alembic on a database. `target` is a revision to upgrade to, or a whole command."""
    url = (
        f"sqlite+maniac:///{path}?online_migrations=true" if path == STORE else f"sqlite:///{path}"
    )
    ini = pathlib.Path("alembic.ini")
    ini.write_text(re.sub(r"sqlalchemy.url = .*", f"sqlalchemy.url = {url}", ini.read_text()))
    for name, listener in EVENTS.items():
        sa.event.listen(sa.Engine, name, listener)
    config.main(target.split() if " " in target else ["upgrade", target])


def runner(operations):
    """Returns a function that runs the operations of one direction of a revision."""

    def run():
        for operation in operations:
            if callable(operation):
                operation()
            else:
                op.execute(operation)

    return run


def define(name, *up, down=()):
    """Appends a revision, or replaces the last one. An operation is a function or SQL."""
    previous = [None, *(other for other in REVISIONS if other != name)][-1]
    REVISIONS[name] = name, previous, runner(up), runner(down)
    source = f"import __main__\nrevision, down_revision, upgrade, downgrade = __main__.REVISIONS['{name}']"
    pathlib.Path(f"scripts/versions/{name}.py").write_text(source)
    return name


def add(name):
    """Returns an operation that adds a column with a default."""
    return lambda: op.add_column("book", sa.Column(name, sa.Integer, server_default="1"))


def require(name):
    """Returns an operation that makes a column NOT NULL, by rebuilding the table."""

    def rebuild():
        assert name in [column["name"] for column in sa.inspect(op.get_bind()).get_columns("book")]
        with op.batch_alter_table("book") as batch:
            batch.alter_column(name, nullable=False)

    return rebuild


def create():
    book = op.create_table(
        "book", sa.Column("id", sa.Integer, primary_key=True), sa.Column("cover", sa.LargeBinary)
    )
    op.bulk_insert(book, [{"id": 1, "cover": b"\xff\0"}, {"id": 2, "cover": None}])
    op.execute("CREATE TABLE review(book REFERENCES book(id) ON DELETE CASCADE)")


def bump():
    assert op.get_bind().execute(sa.text("UPDATE book SET stock = stock + 1")).rowcount == 3


def without_transaction():
    with op.get_context().autocommit_block():
        bump()
        op.execute("VACUUM")


def join():
    """Runs a query that returns no column of a table, but still needs its rows."""
    op.execute(
        f"UPDATE book SET a = {op.get_bind().scalar(sa.text('SELECT count(*) FROM book JOIN book b USING (cover)'))}"
    )


def script():
    """Writes through the driver's own connection."""
    op.get_bind().connection.driver_connection.executescript(
        "UPDATE book SET d = ';'; UPDATE book SET a = d"
    )


@case(packages="orms", stderr="empty")
def alembic_migrates_online():
    sa.dialects.registry.register("sqlite.maniac", "sqlite_maniac.sqlalchemy", "ManiacDialect")
    in_child(lambda: config.main(["init", "scripts"]))
    tool = Tool(alembic)
    tool.migrates(define("first", create), "Revision first: ran online as alembic/first")
    both("INSERT INTO review VALUES (1), (2)")

    # The batch operation reflects a column that only the same revision has added.
    tool.run(
        define(
            "stock", add("stock"), require("stock"), down=[lambda: op.drop_column("book", "stock")]
        )
    )
    assert retained() == ["alembic/stock"]

    both("UPDATE book SET cover = x'01' WHERE id = 1")
    sql("SELECT maniac_migration_rollback('alembic/stock')")
    assert_equals_plain()

    tool.survives_kills("stock")
    tool.migrates(
        "downgrade first",
        "as alembic/stock.backwards",
        write="INSERT INTO book VALUES (3, NULL, 5)",
    )
    tool.migrates("stock", "online", write="UPDATE book SET cover = x'03' WHERE id = 3")
    tool.yields_to_another_command(define("once", "UPDATE book SET stock = stock * 2"))

    # A revision that fails or is killed leaves no partial change.
    tool.fails(define("python", add("a"), require("cover")), "NOT NULL constraint failed")
    tool.fails(define("python", add("a"), bump, lambda: 1 / 0), "ZeroDivisionError")
    tool.fails(
        define("python", add("a"), lambda: op.get_bind().connection.rollback()),
        "rolled back its transaction",
    )
    tool.survives_kills(define("python", add("a"), bump, require("a")))
    assert retained() == []

    # The revisions that cannot run online block writers instead, and say so.
    define("before", add("b"))
    define("join", join)
    tool.migrates(
        define("after", add("c")),
        "before: ran online",
        "join: blocks writers: its Python",
        "after: ran online",
    )
    tool.migrates(define("driver", add("d"), script), "blocks writers")
    both(LARGE)
    tool.migrates(
        define("refused", REFUSED, "DELETE FROM large WHERE i > 20005"),
        "blocks writers",
        "cannot run online",
    )
    tool.migrates(
        define("parts", add("e"), without_transaction, add("f")),
        "one part ran online",
        "blocks writers",
    )
    assert retained() == []

    tool.migrates("stamp refused")
    tool.migrates("stamp head")

    # A rebuild deletes the reviews, unless the revision's pragma takes effect.
    EVENTS["connect"] = lambda db, _: db.execute("PRAGMA foreign_keys = ON")
    off = "PRAGMA foreign_keys = OFF"
    on = "PRAGMA foreign_keys = ON"
    tool.migrates(define("pragma", off, require("b"), on), "as alembic/pragma")
    tool.migrates(
        define("late_pragma", "SELECT * FROM book", off, require("c"), on),
        "blocks writers",
        "ran online",
    )
    assert sql("SELECT * FROM review") == [(1,), (2,)]

    tool.migrates(
        define("cascade", "DELETE FROM book WHERE id = 2"),
        "ran online",
        write="INSERT INTO review VALUES (2)",
    )
    assert sql("SELECT * FROM review") == [(1,)]

    # SQLAlchemy's manual recommends these listeners for transactional DDL.
    EVENTS.update(
        connect=lambda db, _: setattr(db, "isolation_level", None),
        begin=lambda db: db.exec_driver_sql("BEGIN"),
    )
    define("begin", require("e"))
    tool.migrates(define("again", require("f")), "as alembic/begin", "as alembic/again")

    # The caller may use SQLAlchemy's begin(), but a transaction that is really open blocks writers.
    del EVENTS["connect"], EVENTS["begin"]
    environment = pathlib.Path("scripts/env.py")
    assert "connectable.connect()" in environment.read_text()

    environment.write_text(
        environment.read_text().replace("connectable.connect()", "connectable.begin()")
    )
    tool.migrates(define("outer", add("g")), "as alembic/outer")
    EVENTS["begin"] = lambda db: db.exec_driver_sql("BEGIN")
    tool.migrates(define("open", add("h")), "blocks writers: the caller")


run_case(globals())
