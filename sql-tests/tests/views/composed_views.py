"""Queries at the edges of the decomposition."""

import os
import random

from cases import case, run_case
from view_oracle import Oracle

QUERIES = """
WITH t AS (SELECT id, k + 1 AS k FROM t), v(a, b) AS (SELECT * FROM t) SELECT a, b FROM v WHERE b > 1
SELECT id FROM t WHERE x NOT IN (SELECT z FROM u)
SELECT id, x IN (SELECT z FROM u WHERE u.k = t.k) AS a, x > ALL (SELECT z FROM u WHERE u.k = t.k) AS b FROM t
SELECT id, x <> ANY (SELECT z FROM u WHERE u.k > t.k) AS a, 2 IN (SELECT z FROM u) AS b FROM t
SELECT id FROM t WHERE (k, x) IN (SELECT k, z FROM u) AND f IN (SELECT z / 2 FROM u)
SELECT id, (SELECT count(*) + t.x FROM u WHERE u.k = t.k HAVING count(*) < 3) AS n FROM t
SELECT id, (SELECT sum(z * t.x) FROM u WHERE u.k IS NOT DISTINCT FROM t.k) AS n FROM t
SELECT id, (SELECT count(*) FROM u WHERE u.code = t.k) AS n, (SELECT z FROM u WHERE u.id = t.x) AS z FROM t
SELECT id, (SELECT z FROM u WHERE u.k = t.k ORDER BY u.id DESC LIMIT 1) AS latest FROM t
SELECT id FROM t WHERE EXISTS (SELECT 1 FROM u WHERE u.k = t.k AND NOT EXISTS (FROM t s WHERE s.x = u.z AND s.id <> t.id))
SELECT id FROM t WHERE x IN (SELECT count(*) FROM u WHERE u.k = t.k GROUP BY z) OR EXISTS (SELECT max(z) FROM u WHERE false HAVING t.x = 1)
SELECT k, count(*) AS n FROM t GROUP BY k HAVING count(*) > (SELECT count(*) FROM u WHERE u.k = t.k)
SELECT (SELECT count(*) FROM t) AS a, (SELECT sum(f) FROM t) AS b, EXISTS (FROM u WHERE z = 3) AS c
SELECT t.id, l.z FROM t LEFT JOIN LATERAL (SELECT z FROM u WHERE u.k = t.k ORDER BY z, id LIMIT 2) l ON true
SELECT t.id, n FROM t, (SELECT count(*) AS n FROM u WHERE u.z < t.x)
SELECT t.id, n FROM t LEFT JOIN (SELECT count(*) AS n FROM u WHERE u.k = t.k) ON true
SELECT t.id, one, y FROM t LEFT JOIN (SELECT 1 AS one, coalesce(z, 0) AS y, k FROM u WHERE id > 2) USING (k)
SELECT t.id, u.id AS a, v.id AS b FROM t CROSS JOIN u RIGHT JOIN u v ON v.z = u.k AND u.id = 1
SELECT t.id, v.z FROM t JOIN u ON u.k = t.k AND u.z <> t.x LEFT JOIN u v ON v.k = u.z WHERE v.id >= t.x
SELECT k, x, z FROM t FULL JOIN u USING (k)
SELECT * EXCLUDE (f, code) REPLACE (x + 1 AS x) FROM t RIGHT JOIN (SELECT k, z, code FROM u) USING (k)
SELECT t.id FROM t SEMI JOIN u ON t.x = u.z ANTI JOIN u v ON v.k = t.k
SELECT t.id, b.z FROM t LEFT JOIN (u a JOIN u b ON a.z = b.k) ON a.k = t.k
SELECT k, x, grouping(k, x) AS g, count(*) AS n, avg(f) AS f FROM t WHERE id > 11 GROUP BY CUBE (k, x)
SELECT c, k, sum(x) AS s FROM (SELECT 'a' AS c, * FROM t) GROUP BY ROLLUP (c, k) HAVING s > 1
SELECT k, (SELECT count(*) FROM u WHERE u.k = t.k) AS n FROM t GROUP BY ROLLUP (k)
SELECT sum(x) AS s FROM t GROUP BY k
SELECT DISTINCT count(*) AS n FROM t GROUP BY k
SELECT count(DISTINCT k) AS a, sum(DISTINCT x) AS b, count(*) AS c FROM t
SELECT median(x) AS m, quantile_cont(x, [0.5, 0.75]) AS q, stddev(x) AS d, arg_max(s, id) AS a, count(DISTINCT k) AS n FROM t
SELECT string_agg(DISTINCT s, ',' ORDER BY s) AS l, wavg(x, k + 1) AS w, count(*) / (SELECT median(z) + 1 FROM u) AS r FROM t
SELECT count(DISTINCT k) FILTER (x > 1) / count(DISTINCT k) AS r, count_if(x > 3) AS n, bool_or(x > 3) AS o, bool_and(x < 4) AS a FROM t
SELECT k, array_to_string(list(s ORDER BY id), ',') AS l, date_add(DATE '2026-01-01', to_days(max(x))) AS d FROM t GROUP BY k
SELECT j.value::TEXT AS v, count(*) AS n FROM t, json_each(json_array(k, x, s)) j GROUP BY 1
SELECT t.id, fullkey, z FROM t, json_tree(json_array(k, [x])) JOIN u ON u.k = atom::INT
SELECT e, i, median(z) AS m FROM t LEFT JOIN u USING (k), unnest([x, z]) a(e), range(e) b(i) GROUP BY ALL ORDER BY 1
SELECT id FROM t WHERE EXISTS (FROM json_each(json_array(k, x)) WHERE atom::INT = 2)
SELECT median(n) AS m FROM (SELECT count(*) AS n FROM t GROUP BY k)
SELECT id, sum(x) OVER (PARTITION BY k ORDER BY id) AS s, count(*) OVER (PARTITION BY x) AS n, lag(x, 1, 7) OVER (PARTITION BY k, s ORDER BY id) AS l FROM (SELECT * EXCLUDE (s), x % 2 AS s FROM t)
SELECT * FROM t QUALIFY row_number() OVER (PARTITION BY k ORDER BY id DESC) = 1
SELECT k, sum(x) / sum(sum(x)) OVER () AS share, rank() OVER (ORDER BY count(*)) AS r FROM t GROUP BY k
SELECT DISTINCT ON (k) k, x FROM t ORDER BY k, x DESC
SELECT k FROM t INTERSECT ALL SELECT z FROM u
SELECT k, x FROM t EXCEPT ALL SELECT k, z FROM u
(SELECT k FROM t EXCEPT SELECT z FROM u) UNION ALL SELECT count(*) FROM u UNION ALL SELECT NULL UNION ALL (SELECT k FROM u UNION SELECT 9)
SELECT s, count(*) AS n FROM t GROUP BY s UNION ALL SELECT NULL, count(*) FROM t
SELECT n, count(id) AS c FROM range(4) r(n) LEFT JOIN t ON k = n GROUP BY n
WITH RECURSIVE d(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM d WHERE n < 3) SELECT id, w FROM d JOIN t ON k = n JOIN (VALUES (1, 'a')) v(x, w) USING (x)
SELECT e, count(*) AS n FROM (SELECT unnest([k, x]) AS e FROM t) GROUP BY e
SELECT p.a AS a, [e + p.b FOR e IN [1, 2]][2:] AS l, abs(p.b) AS version FROM (SELECT {a: k, b: -x} AS p FROM t)
SELECT k, sum(f) AS total, avg(f) FILTER (x > 1) AS mean, sum(TRY_CAST(f AS FLOAT)) AS single FROM t GROUP BY k
SELECT u.k, sum(f) AS total FROM u LEFT JOIN t ON t.k = u.k GROUP BY 1
SELECT x FROM (SELECT * FROM (SELECT *, row_number() OVER (PARTITION BY k ORDER BY id DESC) AS n FROM t) WHERE n <= 2 AND x > 0)
SELECT u.id, l.x, n FROM u LEFT JOIN (SELECT *, rank() OVER (PARTITION BY k ORDER BY x) AS n FROM t) l ON l.k = u.k AND n = 1 WHERE n IS NULL OR z > 1
SELECT l.id, z FROM (SELECT *, count(*) OVER (PARTITION BY k) AS n FROM t) l LEFT JOIN u ON l.k = u.k AND n = 2 AND z > x
SELECT id FROM (SELECT id, rank() OVER (PARTITION BY k ORDER BY id) AS n FROM t ORDER BY id LIMIT 4) WHERE n = 1
SELECT count(*) AS c FROM (SELECT DISTINCT x, count(*) OVER (PARTITION BY k) AS n FROM t) WHERE n > 1
""".strip().splitlines()
ORDERED = """
SELECT x FROM t ORDER BY id DESC LIMIT 4
SELECT x, k FROM t ORDER BY ALL LIMIT 3 OFFSET 2
SELECT count(*) AS n FROM t GROUP BY k ORDER BY sum(id) DESC, k NULLS FIRST
SELECT id FROM (SELECT * FROM t ORDER BY s COLLATE NOCASE DESC, id) LIMIT 5
SELECT k FROM t UNION SELECT z FROM u ORDER BY k DESC LIMIT 2
""".strip().splitlines()
# Views over the ones above, including those whose keys are hidden.
READERS = [
    "SELECT u.id, o.x FROM u LEFT JOIN o0 o ON o.x = u.z",
    "SELECT a.n, count(*) AS pairs FROM o2 a JOIN o2 b USING (n) GROUP BY 1",
    "SELECT id FROM u WHERE k NOT IN (SELECT k FROM o4)",
    "SELECT k, count(*) AS n FROM t GROUP BY ROLLUP (k)",
    "SELECT k, rank() OVER (ORDER BY n) AS r FROM r3",
]
REFUSED = {
    "SELECT id, row_number() OVER (ORDER BY x) AS r FROM t": "without a partition",
    "SELECT id, e FROM t LEFT JOIN unnest([k]) v(e) ON e = x": "outer join with a table function",
    "SELECT id FROM t WHERE epoch(now()) > random()": "random is not deterministic",
    "SELECT k, list(x) AS l FROM (FROM t ORDER BY id) GROUP BY k": "ORDER BY of a subquery",
    "SELECT (SELECT max(t.x) FROM u LIMIT 1) AS m FROM t": "outer columns alone",
    "WITH RECURSIVE r AS (SELECT k FROM t UNION SELECT z FROM r JOIN u USING (k)) FROM r": "RECURSIVE",
    "SELECT id FROM t WHERE EXISTS (SELECT 1 FROM u WHERE k = t.k UNION SELECT 2 FROM u WHERE z = t.x)": "outer reference",
    "SELECT s COLLATE NOCASE AS c, count(*) OVER (PARTITION BY k) AS n FROM t": "COLLATE",
    "SELECT id FROM t JOIN (VALUES ('B' COLLATE NOCASE)) v(c) ON s = c": "only with constants",
    "SELECT k AS a, k AS b, count(*) AS n FROM t GROUP BY ROLLUP (1, 2)": "one key in two ways",
    "SELECT k, x FROM t GROUP BY GROUPING SETS ((t.k), (k, x))": "one key in two ways",
    "SELECT id FROM t LIMIT 10%": "percentage",
}
TABLES = """CREATE TABLE t(id INTEGER PRIMARY KEY, k INT, x INT, f REAL, s TEXT);
    CREATE TABLE u(id INTEGER PRIMARY KEY, k INT, z INT, code TEXT);"""

dice = random.Random(os.environ.get("MANIAC_SEED", 1))
FLOATS = ["NULL", "0.1", "0.5", "1.0", "2.7", "1e16", "3e-9", "1e-30", "1e300", "9e999"]


def number():
    """Returns a small integer or NULL, as SQL."""
    return dice.choice(["NULL", "0", "1", "1", "2", "3", "4"])


def change():
    """Returns a random statement. Inserts are the most likely, so the tables stay filled."""
    key = dice.randrange(14)
    text = dice.choice(["'a'", "'B'", "'b'", "NULL"])
    insert_t = f"INSERT OR REPLACE INTO t VALUES ({key}, {number()}, {number()}, {dice.choice(FLOATS)}, {text})"
    insert_u = f"INSERT OR REPLACE INTO u VALUES ({key % 8}, {number()}, {number()}, '{dice.choice(['', '0'])}{key % 3}')"
    others = [
        f"DELETE FROM t WHERE k = {number()}",
        f"DELETE FROM u WHERE z IS {number()}",
        f"UPDATE t SET x = {number()} WHERE id = {key}",
    ]
    return dice.choice([insert_t] * 2 + [insert_u] * 2 + others)


def compare_views(lake):
    """Makes a view of each query, and compares them while the tables change at random."""
    oracle = Oracle(lambda db: db.execute(TABLES + ";".join(change() for _ in range(40))), lake)

    # Each supported query becomes a view.
    for prefix, queries in ("q", QUERIES), ("o", ORDERED), ("r", READERS):
        for index, query in enumerate(queries):
            reason = oracle.create(f"{prefix}{index}", query)
            assert reason is None, (query, reason)

    # A refusal gives its reason, and suggests a view with a refresh interval.
    for query, expected in REFUSED.items():
        reason = oracle.create("refused", query) or "accepted"
        assert expected in reason and "refresh :=" in reason, (query, reason)

    # The mirror must ignore these defaults. The oracle's connection keeps DuckDB's.
    # A lake refuses DESC, which view_sort_settings.py tests.
    for setting, session_value, global_value in (
        ("default_order", "ASC", "ASC" if lake else "DESC"),
        ("default_null_order", "NULLS_LAST", "NULLS_FIRST"),
    ):
        oracle.run(
            f"SET GLOBAL {setting} = '{global_value}'; SET SESSION {setting} = '{session_value}'"
        )

    # After each batch of changes, all views equal their queries.
    for step in range(int(os.environ.get("MANIAC_STEPS", 3))):
        if step % 10 == 1:
            statements = "DELETE FROM u"
        else:
            statements = ";".join(change() for _ in range(dice.choice([1, 4, 12])))
        oracle.change(statements)

        differences = oracle.differences([f"o{index}" for index in range(len(ORDERED))])
        assert not differences, "\n".join([statements, *differences])


@case(python="venv", duckdb="host", stderr="empty", MANIAC_RECOMPUTE_EVERY="3")
def views_match_with_recomputed_steps():
    compare_views(lake=False)


@case(python="venv", duckdb="host", stderr="empty", torture="it repeats another case")
def views_match_natively():
    compare_views(lake=False)


@case(python="venv", duckdb="2.0.1", stderr="empty", torture="it repeats another case")
def views_match_in_the_newest_duckdb():
    compare_views(lake=False)


@case(python="venv", duckdb="host", stderr="empty", torture="slow")
def views_match_in_a_lake():
    compare_views(lake=True)


@case(python="venv", duckdb="host", stderr="empty", MANIAC_RECOMPUTE_EVERY="3", torture="slow")
def views_match_in_a_lake_with_recomputed_steps():
    compare_views(lake=True)


run_case(globals())
