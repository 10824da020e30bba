"""A shop in Django, whose migrations rebuild tables and leave no defaults in the schema."""

import django
from django.conf import settings
from django.db import connection, migrations, models, transaction
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import ProjectState
from django.db.models.functions import Upper
from django.utils import timezone

from . import Program

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": Program.file}}
)
django.setup()


def model(title, **fields):
    """Returns the operation that creates a model with an id, `fields` and a time of update."""
    fields = {
        "id": models.AutoField(primary_key=True),
        **fields,
        "updated_at": models.DateTimeField(auto_now=True),
    }
    return migrations.CreateModel(title, list(fields.items()))


MODELS = [
    model("Customer", name=models.TextField(unique=True), country=models.TextField(default="NL")),
    model(
        "Product",
        name=models.TextField(),
        price=models.IntegerField(),
        stock=models.PositiveIntegerField(),
    ),
    model(
        "Order",
        customer=models.ForeignKey("shop.Customer", models.CASCADE),
        product=models.ForeignKey("shop.Product", models.PROTECT),
        quantity=models.IntegerField(),
    ),
]


class App(Program):
    clocks = ("django.utils.timezone.now",)
    labels = {"shop_customer": "name", "shop_product": "name"}
    # The recorder has imported the real clock.
    ignored = ("django_migrations.applied",)

    def start(self):
        self.state = ProjectState()
        self.migrations = {}
        self.migrate("initial", *MODELS)
        for name, price in ("tea", 4), ("coffee", 7), ("cocoa", 5):
            self.objects("Product").create(name=name, price=price, stock=100)
        for name, country in ("ann", "DE"), ("bob", "FR"):
            self.objects("Customer").create(name=name, country=country)
            self.order(name, "tea", 2)
            self.order(name, "coffee", 1)

    def use(self):
        # Deploy the code of the migrations that are still recorded.
        self.state = ProjectState()
        for record in MigrationExecutor(connection).recorder.migration_qs.order_by("id"):
            self.state = self.migrations[record.name].mutate_state(self.state)
        self.order("zoe", "coffee", 1)
        return self.objects("Order").values_list(
            "customer__name", "customer__country", "product__name", "quantity"
        )

    def stop(self):
        connection.close()

    def objects(self, name):
        return self.state.apps.get_model("shop", name).objects

    def migrate(self, name, *operations):
        migration = self.migrations[name] = migrations.Migration(name, "shop")
        migration.operations = operations
        self.state = MigrationExecutor(connection).apply_migration(self.state, migration)

    def edit(self, kind, old_name, **fields):
        instance = self.objects(kind).get(name__iexact=old_name)
        vars(instance).update(fields)
        instance.save()
        return instance

    @transaction.atomic
    def order(self, customer, product, quantity):
        customer, _ = self.objects("Customer").get_or_create(name=customer)
        product = self.edit("Product", product, stock=models.F("stock") - quantity)
        self.objects("Order").create(customer=customer, product=product, quantity=quantity)


def deleted_newest_customer(app, mistake):
    mistake(app.objects("Customer").get(name="bob").delete)
    app.order("cy", "tea", 3)


def bulk_update(app, mistake):
    app.choice = "--rule shop_product.updated_at=ours"
    mistake(lambda: app.objects("Product").update(price=0, updated_at=timezone.now()))
    app.edit("Product", "tea", name="green tea")


def duplicate_order(app, mistake):
    app.choice = "--rule shop_product.updated_at=ours --rule shop_product.stock=sum"
    mistake(lambda: app.order("bob", "tea", 2))
    app.order("cy", "tea", 3)


def removed_required_field(app, mistake):
    app.defaults = {"shop_customer.country": "'NL'"}
    mistake(lambda: app.migrate("no_country", migrations.RemoveField("Customer", "country")))
    app.order("cy", "tea", 3)


def deleted_before_a_required_field(app, mistake):
    app.defaults = {"shop_customer.tier": "'basic'"}
    mistake(app.objects("Customer").get(name="ann").delete)
    app.migrate("tier", migrations.AddField("Customer", "tier", models.TextField(default="basic")))
    app.edit("Customer", "bob", tier="gold")


def bad_data_migration(app, mistake):
    def convert(apps, editor):
        apps.get_model("shop", "Product").objects.update(
            name=Upper("name"), price=models.F("price") * 100
        )

    mistake(lambda: app.migrate("cents", migrations.RunPython(convert)))
    app.objects("Product").create(name="milk", price=2, stock=10)
    app.order("cy", "tea", 3)


def deleted_model(app, mistake):
    mistake(lambda: app.migrate("no_orders", migrations.DeleteModel("Order")))
    app.migrate("phone", migrations.AddField("Customer", "phone", models.TextField(null=True)))
    app.objects("Customer").create(name="cy", phone="555")


SCENARIOS = (
    deleted_newest_customer,
    bulk_update,
    duplicate_order,
    removed_required_field,
    deleted_before_a_required_field,
    bad_data_migration,
    deleted_model,
)
