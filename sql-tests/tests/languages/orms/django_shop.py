"""Runs Django on a store, in an empty directory to which it writes the application `shop`."""

import subprocess
import sys
from pathlib import Path

import django
import extension  # noqa: F401
from django.conf import settings
from django.core.management import call_command
from django.db import IntegrityError, connection, connections, transaction

from cases import case, run_case
from expecting import assert_equal, raises

STORE = "file:shop.maniac?vfs=maniac"

MODELS = """
from django.db import models

class Customer(models.Model):
    name = models.CharField(max_length=30, unique=True)
    meta = models.JSONField(default=dict)

class Order(models.Model):
    customer = models.ForeignKey(Customer, on_delete=models.CASCADE, related_name="orders")
    cents = models.PositiveIntegerField()
    price = models.DecimalField(max_digits=8, decimal_places=2)
    made = models.DateTimeField(auto_now_add=True)

    class Meta:
        constraints = [models.CheckConstraint(condition=models.Q(cents__gt=0), name="positive")]
"""

LATER = (
    MODELS.replace("max_length=30, unique=True", "max_length=60, unique=True, null=True").replace(
        "cents = models.PositiveIntegerField()",
        "cents = models.BigIntegerField(default=1)\n    city = models.CharField(max_length=9, default='Wien', db_index=True)",
    )
    + """
class Tag(models.Model):
    orders = models.ManyToManyField(Order)
"""
)


def database(name, **options):
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": name, "OPTIONS": options}


def migrate_to(models):
    """Writes the application with these models, starts Django, and migrates the store to them."""
    shop = Path("shop")
    shop.mkdir(exist_ok=True)
    (shop / "__init__.py").touch()
    (shop / "models.py").write_text(models)
    sys.path.insert(0, ".")

    init = "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;"
    settings.configure(
        INSTALLED_APPS=["shop"],
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
        USE_TZ=True,
        DATABASES={
            "default": database(STORE, timeout=5, transaction_mode="IMMEDIATE", init_command=init),
            "dev": database(f"{STORE}&branch=dev"),
        },
    )
    django.setup()

    call_command("makemigrations", "shop", verbosity=0)
    call_command("migrate", verbosity=0)


def sql(text):
    with connection.cursor() as cursor:
        cursor.execute(text)
        return cursor.fetchall()


def create_and_fill():
    """Creates the tables by a migration, and uses transactions and constraints."""
    migrate_to(MODELS)
    from shop.models import Customer, Order

    ann = Customer.objects.create(name="ann", meta={"a": [1]})
    Order.objects.bulk_create([Order(customer=ann, cents=n, price="1.50") for n in range(1, 401)])

    with transaction.atomic():
        Customer.objects.create(name="bob")
        with raises(IntegrityError, "UNIQUE constraint failed: shop_customer.name"):
            with transaction.atomic():
                Customer.objects.create(name="ann")

    with raises(ValueError, "undone"), transaction.atomic():
        Customer.objects.create(name="zoe")
        raise ValueError("undone")

    with raises(IntegrityError, "CHECK constraint failed: positive"), transaction.atomic():
        Order.objects.create(price=1, customer=ann, cents=0)
    with raises(IntegrityError, "FOREIGN KEY constraint failed"), transaction.atomic():
        Order.objects.create(price=1, customer_id=99, cents=1)

    customers = list(Customer.objects.order_by("id").values_list("name", "meta__a"))
    assert_equal(customers, [("ann", [1]), ("bob", None)])
    assert_equal(Order.objects.filter(made__year__gt=2000).count(), 400)
    assert_equal(sql("PRAGMA journal_mode"), [("wal",)])
    assert_equal(sql("PRAGMA foreign_keys"), [(1,)])
    connections.close_all()


def migrate_and_return():
    """Migrates the tables to other models, uses a branch, and migrates back."""
    migrate_to(LATER)
    from shop.models import Customer, Order, Tag

    order = Order.objects.select_related("customer").get(cents=7)
    assert_equal((order.city, str(order.price), order.customer.name), ("Wien", "1.50", "ann"))
    assert_equal(Order.objects.count(), 400)
    Tag.objects.create().orders.add(order)

    sql("SELECT maniac_branch_create('dev')")
    Customer.objects.using("dev").filter(name="ann").delete()
    assert_equal(Order.objects.using("dev").count(), 0)
    assert_equal(Order.objects.count(), 400)

    call_command("migrate", "shop", "0001", verbosity=0)
    assert_equal(sql("PRAGMA integrity_check"), [("ok",)])
    assert_equal(sql("PRAGMA foreign_key_check"), [])
    assert_equal(sql("SELECT count(*), sum(price) FROM shop_order"), [(400, 600.0)])
    connections.close_all()


@case(packages="orms", stderr="empty")
def django_runs_on_a_store():
    # Django loads an application's models only once, so each step gets a process of its own.
    for step in create_and_fill, migrate_and_return:
        subprocess.run([sys.executable, __file__, sys.argv[1], step.__name__], check=True)


run_case(globals())
