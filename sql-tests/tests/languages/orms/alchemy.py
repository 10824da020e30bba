"""SQLAlchemy on a store: its unit of work, savepoints, reflection and isolation levels, and a
migration by Alembic."""

import extension  # noqa: F401
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import (
    JSON,
    CheckConstraint,
    Column,
    DateTime,
    ForeignKey,
    String,
    create_engine,
    event,
    func,
    insert,
    inspect,
    select,
    text,
)
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    mapped_column,
    relationship,
    selectinload,
)

from cases import case, run_case
from expecting import assert_equal, raises

URL = "sqlite:///file:shop.maniac?vfs=maniac&uri=true"


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customer"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(30), unique=True)
    orders: Mapped[list["Order"]] = relationship(
        back_populates="customer", cascade="all, delete-orphan"
    )


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer_id: Mapped[int] = mapped_column(ForeignKey("customer.id"))
    cents: Mapped[int] = mapped_column(CheckConstraint("cents > 0"))
    made = mapped_column(DateTime, server_default=func.current_timestamp())
    meta = mapped_column(JSON)
    customer: Mapped[Customer] = relationship(back_populates="orders")


engine = create_engine(URL)


@event.listens_for(engine, "connect")
def pragmas(connection, _):
    for pragma in [
        "foreign_keys = ON",
        "journal_mode = WAL",
        "synchronous = NORMAL",
        "busy_timeout = 5000",
    ]:
        connection.execute("PRAGMA " + pragma)


def scalar(connection, sql):
    return connection.execute(text(sql)).scalar()


def use_the_unit_of_work():
    """The unit of work handles savepoints, rollbacks, cascades and foreign keys."""
    with Session(engine) as session, session.begin():
        orders = [Order(cents=5, meta={"a": [1, 2]}), Order(cents=7)]
        session.add(Customer(name="ann", orders=orders))

    with Session(engine) as session:
        session.add(Customer(name="bob"))
        session.flush()
        with raises(IntegrityError, "UNIQUE constraint failed: customer.name"):
            with session.begin_nested():
                session.add(Customer(name="ann"))
                session.flush()
        session.commit()

    with Session(engine) as session:
        session.add(Customer(name="zoe"))
        session.flush()
        session.rollback()
        names = session.scalars(select(Customer.name).order_by(Customer.id)).all()
        assert_equal(names, ["ann", "bob"])

        ann = session.scalars(
            select(Customer).where(Customer.name == "ann").options(selectinload(Customer.orders))
        ).one()
        orders = [(order.cents, order.meta, order.made is not None) for order in ann.orders]
        assert_equal(orders, [(5, {"a": [1, 2]}, True), (7, None, True)])

        session.delete(ann)
        session.commit()
        assert_equal(session.scalar(select(func.count()).select_from(Order)), 0)

        session.add(Order(customer_id=99, cents=1))
        with raises(IntegrityError, "FOREIGN KEY constraint failed"):
            session.commit()


def use_connections():
    """Pragmas, RETURNING, reflection and the isolation levels work."""
    with engine.connect() as connection:
        assert_equal(scalar(connection, "PRAGMA journal_mode"), "wal")
        assert_equal(scalar(connection, "PRAGMA foreign_keys"), 1)
        rows = connection.execute(
            insert(Customer).returning(Customer.id), [{"name": "x"}, {"name": "y"}]
        )
        assert_equal(rows.scalars().all(), [3, 4])
        connection.commit()

    schema = inspect(engine)
    assert_equal(schema.get_table_names(), ["customer", "orders"])
    assert_equal(schema.get_foreign_keys("orders")[0]["referred_table"], "customer")
    assert_equal(schema.get_unique_constraints("customer")[0]["column_names"], ["name"])

    for level in ["SERIALIZABLE", "READ UNCOMMITTED", "AUTOCOMMIT"]:
        with engine.connect().execution_options(isolation_level=level) as connection:
            assert scalar(connection, "SELECT count(*) FROM customer") == 3, level


def write_twice():
    """A second writer is refused until the first one has committed."""
    first = engine.connect()
    second = engine.connect()
    first.execute(text("INSERT INTO customer(name) VALUES ('a')"))
    second.execute(text("PRAGMA busy_timeout = 0"))
    with raises(OperationalError, "database is locked"):
        second.execute(text("INSERT INTO customer(name) VALUES ('b')"))
    second.rollback()

    first.commit()
    second.execute(text("INSERT INTO customer(name) VALUES ('b')"))
    second.commit()
    first.close()
    second.close()


def migrate():
    """Alembic migrates the table."""
    with engine.begin() as connection:
        Operations(MigrationContext.configure(connection)).add_column(
            "customer", Column("city", String, server_default="Wien")
        )
    with engine.begin() as connection:
        # A batch operation replaces the table with a new one that has the same rows.
        operations = Operations(MigrationContext.configure(connection))
        with operations.batch_alter_table("customer") as batch:
            batch.alter_column("name", new_column_name="label", type_=String(60))
            batch.create_index("by_city", ["city"])

    with engine.connect() as connection:
        rows = connection.execute(text("SELECT id, label, city FROM customer ORDER BY id"))
        labels = {2: "bob", 3: "x", 4: "y", 5: "a", 6: "b"}
        expected = [(key, label, "Wien") for key, label in labels.items()]
        assert_equal([tuple(row) for row in rows], expected)
        assert_equal(scalar(connection, "PRAGMA integrity_check"), "ok")


def use_a_branch():
    """Another engine writes to a branch, and leaves main unchanged."""
    with engine.connect() as connection:
        scalar(connection, "SELECT maniac_branch_create('dev')")

    dev = create_engine(URL.replace("&uri", "&branch=dev&uri"))
    with dev.begin() as connection:
        connection.execute(text("DELETE FROM customer"))
    with dev.connect() as branch, engine.connect() as main:
        assert_equal(scalar(branch, "SELECT count(*) FROM customer"), 0)
        assert_equal(scalar(main, "SELECT count(*) FROM customer"), 5)
    dev.dispose()


@case(packages="orms", stderr="empty")
def sqlalchemy_runs_on_a_store():
    # The second call finds the tables, and creates nothing.
    Base.metadata.create_all(engine)
    Base.metadata.create_all(engine)

    use_the_unit_of_work()
    use_connections()
    write_twice()
    migrate()
    use_a_branch()
    engine.dispose()


run_case(globals())
