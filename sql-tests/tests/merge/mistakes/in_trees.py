"""Trees in django-treebeard and django-mptt, whose rows hold paths, bounds and counts of children.

The oracle asks each library for its tree and for its problems, because equal trees can have other
paths or bounds.
"""

import collections

import django
from django.conf import settings
from django.db import connection, models, transaction

from . import Program

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": Program.file}},
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    INSTALLED_APPS=["mistakes"],
)
django.setup()

# These libraries define models, so they need the settings.
from mptt.models import MPTTModel, TreeForeignKey  # noqa: E402
from treebeard.mp_tree import MP_Node  # noqa: E402


class Page(MP_Node):
    """A tree of materialized paths, as in Wagtail."""

    name = models.TextField()

    def add(self, name):
        Page.objects.add_child(self, {"name": name})

    def move_below(self, parent):
        Page.objects.move(self, parent, "last-child")

    def describe(self):
        children = sorted(child.name for child in Page.objects.get_children(self))
        return self.name, children, self.numchild, self.depth


class Category(MPTTModel):
    """A tree of nested sets."""

    name = models.TextField()
    parent = TreeForeignKey("self", models.CASCADE, null=True)

    def add(self, name):
        Category.objects.create(name=name, parent=self)

    def move_below(self, parent):
        self.move_to(parent, "last-child")

    def describe(self):
        descendants = sorted(node.name for node in self.get_descendants())
        return self.name, descendants, self.get_descendant_count(), self.level


class App(Program):
    def start(self):
        with connection.schema_editor() as editor:
            editor.create_model(Page)
            editor.create_model(Category)
        Page.objects.add_root({"name": "root"})
        Category.objects.create(name="root")
        for tree in Page, Category:
            for parent, name in ("root", "a"), ("root", "b"), ("a", "a1"), ("a", "a2"), ("b", "b1"):
                add(tree, parent, name)

    def use(self):
        for tree in Page, Category:
            add(tree, "root", "new")
        return self.content()

    def stop(self):
        connection.close()

    def content(self):
        lines = [f"problems {Page.objects.find_problems()}"]
        for tree in Page, Category:
            lines += [f"{tree.__name__} {node.describe()}" for node in tree.objects.all()]
        return collections.Counter(lines)


@transaction.atomic
def add(tree, parent, name):
    tree.objects.get(name=parent).add(name)


@transaction.atomic
def delete(tree, name):
    tree.objects.get(name=name).delete()


@transaction.atomic
def move(tree, name, parent):
    tree.objects.get(name=name).move_below(tree.objects.get(name=parent))


def rename(tree, name, new_name):
    tree.objects.filter(name=name).update(name=new_name)


def deleted_page_before_a_rename(app, mistake):
    mistake(lambda: delete(Page, "a"))
    rename(Page, "b1", "renamed")


def deleted_page_before_a_new_cousin(app, mistake):
    mistake(lambda: delete(Page, "a1"))
    add(Page, "b", "b2")


def deleted_last_page_before_a_new_sibling(app, mistake):
    app.failure = "refused"
    mistake(lambda: delete(Page, "b"))
    add(Page, "root", "c")


def deleted_first_page_before_a_new_sibling(app, mistake):
    app.choice = "--rule mistakes_page.numchild=sum"
    mistake(lambda: delete(Page, "a1"))
    add(Page, "a", "a3")


def moved_page_before_a_new_child(app, mistake):
    """The new child keeps a path below its parent's wrong one, and no constraint says so."""
    app.failure = "WRONG"
    mistake(lambda: move(Page, "a1", "b"))
    add(Page, "a1", "a11")


def deleted_page_before_its_parent_moves(app, mistake):
    """The page returns below its parent's former path, and no constraint says so."""
    app.failure = "WRONG"
    mistake(lambda: delete(Page, "a1"))
    move(Page, "a", "b")


def deleted_category_before_a_rename(app, mistake):
    mistake(lambda: delete(Category, "a"))
    rename(Category, "b1", "renamed")


def deleted_category_before_a_new_one(app, mistake):
    app.failure = "refused"
    mistake(lambda: delete(Category, "a1"))
    add(Category, "b", "b2")


def moved_category_before_a_new_one(app, mistake):
    app.failure = "refused"
    mistake(lambda: move(Category, "a1", "b"))
    add(Category, "a", "a3")


def renamed_categories_before_a_move(app, mistake):
    mistake(lambda: Category.objects.filter(level=2).update(name="oops"))
    move(Category, "a", "b")


SCENARIOS = (
    deleted_page_before_a_rename,
    deleted_page_before_a_new_cousin,
    deleted_last_page_before_a_new_sibling,
    deleted_first_page_before_a_new_sibling,
    moved_page_before_a_new_child,
    deleted_page_before_its_parent_moves,
    deleted_category_before_a_rename,
    deleted_category_before_a_new_one,
    moved_category_before_a_new_one,
    renamed_categories_before_a_move,
)
