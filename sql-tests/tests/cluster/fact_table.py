"""One fact table on three nodes, with a served tiered mirror whose cold files are in S3.

After each stage, the facts are compared with the same query in SQLite.
"""

import os

from cases import case, run_case
from example_cluster import NAMES, Cluster, open_node, store
from harness import maniac
from served_mirror import ServedMirror

SCHEMA = """
    CREATE TABLE orders(id INTEGER PRIMARY KEY, customer_id INTEGER, status TEXT, created_at DATETIME);
    CREATE TABLE order_items(
        id INTEGER PRIMARY KEY, order_id INTEGER, quantity INTEGER, price INTEGER);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 300)
    INSERT INTO orders SELECT i, i % 7, 'paid', datetime('now', (-35 * ((300 - i) / 20)) || ' days')
    FROM n;
    INSERT INTO order_items(order_id, quantity, price)
    SELECT id, 1, id FROM orders UNION ALL SELECT id, 2, 5 FROM orders"""
FACTS = """SELECT o.id AS order_id, o.customer_id, o.status, o.created_at,
        date(o.created_at) AS order_date, sum(i.quantity) AS total_items,
        sum(i.quantity * i.price) AS total_amount {}
    FROM orders o JOIN order_items i ON i.order_id = o.id GROUP BY 1, 2, 3, 4, 5"""


def config(facts):
    return f'''
        [tiers]
        hot_for = "7 days"
        cold_path = "s3://lake/facts{os.getpid()}"
        age_column = {{ orders = "created_at", orders_facts = "created_at" }}
        [views.orders_facts]
        query = """{facts}"""
        partition_by = ["order_date"]'''


def serve(cluster, facts):
    here = os.getcwd()
    nodes = ",".join(cluster.addresses[node] for node in NAMES)
    tls = f"tls_cert={here}/tls/node.pem&tls_key={here}/tls/node.key&tls_ca={here}/tls/ca.pem"
    source = f"maniac://{nodes}?cache_dir={here}/cache&{tls}"
    settings = f'''
        [[mirror]]
        store = "{source}"
        lake = "lake.ducklake"
        options.tiered = true
        setup = ["""CREATE SECRET (TYPE s3, KEY_ID 'test', SECRET 'test', REGION 'us-east-1',
            ENDPOINT '{os.environ["S3_ADDRESS"]}', USE_SSL false, URL_STYLE 'path')"""]'''
    return ServedMirror(source, settings, config(facts)), source


@case(server="s3")
def a_fact_table_branches_evolves_and_ages():
    cluster = Cluster(election_timeout="2 s")
    maniac("sql", store("a"), "--create", SCHEMA)
    cluster.start().await_health()
    leader = cluster.leader()
    app = open_node(leader)
    facts = FACTS.format("")
    service, source = serve(cluster, facts)

    def compare(query="SELECT * FROM orders_facts ORDER BY 1", db=app, flags=()):
        rows = db.execute(f"WITH orders_facts AS ({facts}) {query}")
        expected = [tuple(map(str, row)) for row in rows]
        assert expected and service.query(query, *flags) == expected

    def order():
        app.executescript("""BEGIN; INSERT INTO orders VALUES (NULL, 1, 'new', datetime('now'));
            INSERT INTO order_items SELECT NULL, max(id), 3, 10 FROM orders;
            UPDATE order_items SET quantity = quantity + 1 WHERE order_id = 3; COMMIT""")

    def tiers():
        for function in "flush", "maintain", "flush":
            service.query(f"FROM maniac_{function}('shop')")
        rows = "SELECT tier, rows FROM maniac_tiers('shop') WHERE table_name = 'orders_facts'"
        return {tier: int(count) for tier, count in service.query(rows)}

    # Orders and their items become facts.
    order()
    compare()

    # The facts age into the three tiers.
    assert tiers() == {"hot": 21, "delta": 0, "warm": 21, "cold": 280}
    compare()

    # A branch has facts of its own, which can be compared with those of the main branch.
    maniac("branch", store(leader), "sale")
    sale = open_node(leader, "&branch=sale")
    sale.execute("UPDATE order_items SET price = 1 WHERE order_id = 2")
    compare(db=sale, flags=("--branch", "sale"))
    service.query(
        f"FROM maniac_attach('{source}', branch := 'sale', schema := 'sale', base_mirror := 'shop')"
    )
    changes = "SELECT change_type, order_id, total_amount FROM maniac_branch_diff('shop', 'sale', 'orders_facts')"
    assert service.query(changes) == [
        ("update_preimage", "2", "12"),
        ("update_postimage", "2", "3"),
    ]
    service.query("FROM maniac_detach('sale')")

    # The facts get a column while the mirror runs.
    facts = FACTS.format(", max(i.price) AS dearest")
    service.reload(config(facts))
    order()
    compare()

    # Reports read recent and old facts.
    compare("SELECT count(*), sum(total_amount) FROM orders_facts WHERE status = 'new'")
    compare("SELECT order_date, sum(total_amount) FROM orders_facts GROUP BY 1 ORDER BY 1")
    assert tiers() == {"hot": 22, "delta": 0, "warm": 22, "cold": 280}

    service.stop()
    service.start()
    compare()
    service.stop()


run_case(globals())
