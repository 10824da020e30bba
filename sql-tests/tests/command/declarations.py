"""A served mirror's file decides the mappings and the views that it declares."""

from cases import case, run_case
from harness import maniac
from served_mirror import ServedMirror

SCHEMA = """
    CREATE TABLE orders(id INTEGER PRIMARY KEY, customer TEXT, amount INTEGER);
    CREATE TABLE notes(id INTEGER PRIMARY KEY, body TEXT);
    INSERT INTO orders VALUES (1, 'ada', 20), (2, 'ada', 5), (3, 'grace', 7);
    INSERT INTO notes VALUES (1, 'one'), (2, 'two')"""


def config(computed="doubled = 'amount * 2'", total="sum(doubled)"):
    return f"""
        tables.orders.computed = {{ {computed} }}
        views.totals.query = "SELECT customer, {total} AS total FROM orders GROUP BY 1"
    """


def serve(settings=""):
    maniac("sql", "shop.maniac", "--create", SCHEMA)
    return ServedMirror("shop.maniac", f'[[mirror]]\nstore = "shop.maniac"\n{settings}', config())


def totals(service, *flags):
    return [
        total for (total,) in service.query("SELECT total FROM totals ORDER BY customer", *flags)
    ]


def the_file_decides(service):
    for call in [
        "maniac_map('shop', 'orders')",
        "maniac_evolve('shop', 'ORDERS', filter := 'true')",
        "maniac_evolve('shop', 'totals', query := 'SELECT 1 AS one')",
        "maniac_evolve_rollback('shop', 'totals')",
        "maniac_view('shop', 'totals', 'FROM notes')",
        "maniac_view_drop('shop', 'totals')",
    ]:
        assert "shop.toml declares" in service.error(f"FROM {call}"), call
    service.query("FROM maniac_map('shop', 'notes', filter := 'id = 1')")
    service.query("FROM maniac_view('shop', 'own', 'SELECT count(*) AS n FROM notes')")

    # The view needs the new column, and the old column goes.
    service.reload(config("tripled = 'amount * 3'", "sum(tripled)"))
    assert totals(service) == ["75", "21"]
    service.reload(config("tripled = 'amount * 3'", "max(tripled)"))
    assert totals(service) == ["60", "21"]
    states = "SELECT table_name, state FROM maniac_evolve_status('shop') ORDER BY 1"
    assert service.query(states) == [("orders", "Done"), ("totals", "Done")]

    service.reload(config("tripled = 'amount * 3'", "max(absent)"), "views.totals")
    service.reload(config("tripled = 'customer::INT'", "max(tripled)"), "runs without this change")
    assert totals(service) == ["60", "21"]

    service.stop()
    service.start(config())
    assert totals(service) == ["50", "14"]
    assert service.query("SELECT n, (SELECT count(*) FROM notes) FROM own") == [("1", "1")]
    service.reload(config() + "[tables.notes]")
    assert service.query("FROM own") == [("2",)]
    service.stop()


@case
def smoke_a_reload_changes_what_the_file_declares():
    the_file_decides(serve())


@case
def a_reload_changes_a_tiered_mirror():
    the_file_decides(serve('lake = "lake.ducklake"\noptions.tiered = true'))


@case
def smoke_a_branch_is_queried_with_the_served_views():
    service = serve()
    maniac("branch", "shop.maniac", "sale")
    maniac("sql", "shop.maniac", "--branch", "sale", "UPDATE orders SET amount = 1")
    assert totals(service, "--branch", "sale") == ["4", "2"]
    assert totals(service) == ["50", "14"]
    assert "totals does not exist" in service.error("FROM totals", "--branch", "sale", "--unserved")

    # A view that the branch cannot compute does not concern a query with a similar word.
    maniac("sql", "shop.maniac", "CREATE TABLE later(n)")
    service.reload(config(total="count(*)") + 'views.tot.query = "FROM later"')
    assert totals(service, "--branch", "sale") == ["2", "1"]
    maniac("sql", "shop.maniac", "--branch", "sale", "ALTER TABLE orders DROP COLUMN amount")
    assert "has no column amount" in service.error("FROM orders", "--branch", "sale")
    service.stop()


run_case(globals())
