"""A view of SQLite gives SQLite's answer in every supported DuckDB, or is not available."""

import itertools
import numbers
import os
import random

from cases import case, run_case
from view_oracle import connect, open_store

TABLES = """
CREATE TABLE a(id INTEGER PRIMARY KEY, i INT, j INT, r REAL, n NUMERIC, m DECIMAL(9, 2), f BOOLEAN,
    s TEXT, c TEXT COLLATE NOCASE, p TEXT COLLATE RTRIM, d DATETIME, e TEXT, u);
CREATE TABLE b(i INT, s TEXT, w INT);
CREATE TABLE g(x INT, y INT AS (x + 1));
INSERT INTO b VALUES (2, 'ada', 1), (2, 'ADA', 2), (NULL, NULL, 3), (99, 'z', 4);
"""


def pairs(operands, operators):
    """Returns an expression for each operator and each ordered pair of different operands."""
    return [
        f"{x} {operator} {y}"
        for operator in operators
        for x, y in itertools.permutations(operands, 2)
    ]


EXPRESSIONS = [
    *pairs("irnmf", ["+", "*", "<", "=", "IS", "AND", "OR"]),
    *pairs("ijrf", ["/", "-"]),
    *pairs("ijf", ["%", "&", "||"]),
    *pairs(["s", "c", "p", "'ada'", "(c || '')"], ["=", "<", "LIKE"]),
    *"""m / 2.0; -r; NOT i; i IS TRUE; r IS NOT FALSE; u IS NULL; rowid; 2147483647 + 1; 1 = 1 = 1; 2 || 3 = '23'
    s = c COLLATE NOCASE; c IN ('ADA', s); i NOT IN (1, NULL); i IN (); i BETWEEN j AND 2.5; s GLOB 'a*'
    s LIKE 'A!%' ESCAPE '!'; CASE c WHEN 'ADA' THEN 1 WHEN p THEN 2.5 END; CASE WHEN r THEN s ELSE c END
    CAST(r AS INTEGER); CAST(i AS REAL) / j; CAST(f AS TEXT); coalesce(i, r, 0); nullif(c, 'ada'); iif(i, s, NULL)
    max(i, j); min(i, r, 1); abs(i); floor(r); ceil(m); ceil(i); round(r); round(r, 1); length(s); upper(s); lower(s); trim(s); ltrim(s, c)
    instr(s, c); replace(s, 'a', c); replace(s, '', c); substr(s, i); substr(s, i, j); date(d); time(e); strftime('%Y-%m %w %W %j', d)
    CAST(strftime('%m', d) AS INT); CAST(s || i || '.9' AS INTEGER)
    n / 2; m / i; (n + i) / 2; i = '1'; s = 1; d > '2024-02-29'; d BETWEEN '2023-01-01' AND '2024-02-29'; d || ''; d < date('now')
    date(d, '+1 year'); datetime(e, 'start of month', '-90 minutes'); date(d, i || ' days'); date(i * 99999, 'unixepoch')
    julianday(d) - julianday(e); unixepoch(d); strftime('%Y', d) - 1; printf('%02d %s', i, s); lag(i, 2, 0) OVER (ORDER BY id)
    ('{"k": ' || i || '}') ->> 'k' > 1; json_extract('["' || s || '"]', '$[0]'); ntile(4) OVER (ORDER BY id)
    d >= '2024-02-29'; d < '2024-02-29'; c IN (SELECT s FROM b); i NOT IN (SELECT i FROM b)
    (SELECT w FROM b WHERE b.i = a.i ORDER BY w DESC); EXISTS (SELECT 1 FROM b WHERE b.s = c)
    rank() OVER (ORDER BY c DESC); sum(i) OVER (PARTITION BY c ORDER BY j) / 2; lag(s) OVER (ORDER BY id)
    avg(r) OVER (ORDER BY id ROWS BETWEEN 2 PRECEDING AND 1 FOLLOWING)""".replace("\n", ";").split(
        ";"
    ),
]
OFFERED = (
    [
        f"SELECT id, {', '.join(EXPRESSIONS[n : n + 6])} FROM a"
        for n in range(0, len(EXPRESSIONS), 6)
    ]
    + """
SELECT sum(i) / count(*), total(j), avg(f), sum(m), count(DISTINCT c), lower(max(c)), min(s), count(u) FROM a
SELECT sum(i), total(i), count(*) FILTER (WHERE j), length(group_concat(s, '--')) FROM a WHERE id < 0
SELECT lower(c), count(*) AS k, length(group_concat(s)) FROM a GROUP BY c HAVING k > 1
SELECT i / 2 AS half, count(*) FROM a WHERE half <> 1 GROUP BY 1 ORDER BY half DESC LIMIT 2
SELECT i, s, max(id) FROM a GROUP BY i
SELECT a.s, count(w), max(w) FROM a LEFT JOIN b USING (i) GROUP BY a.id
SELECT id, -i AS i FROM a ORDER BY i, c DESC, id LIMIT 3, 90
SELECT count(*) FROM (SELECT DISTINCT c, p FROM a)
SELECT * FROM b NATURAL JOIN (SELECT i, c AS s, id FROM a)
SELECT * FROM b x, main.b y FULL JOIN b z ON x.w = z.i
SELECT i FROM a UNION SELECT r FROM a INTERSECT SELECT w FROM b ORDER BY 1 DESC LIMIT 1
WITH b(k) AS (SELECT w / 2 FROM main.b), c AS (SELECT k + 1 AS k FROM b) SELECT * FROM b JOIN c USING (k)
WITH RECURSIVE h(k) AS (SELECT 100 UNION ALL SELECT k / 2 FROM h WHERE k > 0) SELECT k FROM h
SELECT j, sum(n) / 2, max(m) / 2 FROM a GROUP BY j
SELECT id / 2 FROM v0""".strip().splitlines()
)
REFUSED = [
    f"SELECT {e} FROM a"
    for e in "max(n, i) / 2; i = s; s + 1; r || s; u = 1; max(u); typeof(i); date('now', 'localtime')".split(
        ";"
    )
]
REFUSED += ["SELECT * FROM g", "SELECT c FROM a UNION SELECT s FROM a"]


def answer(columns, cursor):
    """Returns the column names and the sorted rows, in a form that both engines share."""

    def plain(value):
        if isinstance(value, numbers.Number):
            return round(float(value), 9) + 0.0
        return value and str(value)

    return [
        [column[0] for column in columns],
        *sorted(([*map(plain, row)] for row in cursor.fetchall()), key=repr),
    ]


def create_store():
    """Returns the connection of a store with random rows, and a view for each query."""
    source = open_store("views")
    source.execute(f"BEGIN; {TABLES}")

    dice = random.Random(int(os.environ.get("MANIAC_SEED", 1)))
    integers = [0, 1, 2, -1, -3, 5, -7]
    reals = [0, 2, 2.5, -0.25, -7]
    texts = ["", "ada", "Ada", "ADA ", "ada ", " é", "É", "a%", "a_a", "Zoe", "_"]
    times = ["2024-02-29 00:00:00", "2024-02-29 23:59:59", "2023-01-01 12:30:00"]
    domains = (
        [integers] * 2 + [reals] * 3 + [[0, 1]] + [texts] * 3 + [times, times + [""], [1, "1"]]
    )
    rows = [[dice.choice(values + [None]) for values in domains] for _ in range(300)]
    source.executemany(f"INSERT INTO a VALUES (NULL{', ?' * len(domains)})", rows)

    for number, query in enumerate(OFFERED + REFUSED):
        source.execute(f"CREATE VIEW v{number} AS {query}")
    source.execute("COMMIT")
    return source


@case(python="venv", duckdb="host", stderr="empty")
def views_agree_with_sqlite():
    source = create_store()
    mirror = connect(":memory:")
    mirror.execute("CALL maniac_attach('views.maniac')").fetchall()

    # Exactly the offered views are available, and each gives SQLite's answer.
    reasons = dict(mirror.execute("SELECT view, reason FROM maniac_views()").fetchall())
    for number, query in enumerate(OFFERED + REFUSED):
        reason = reasons[f"v{number}"]
        assert (reason is None) == (query in OFFERED), (query, reason)
        if query in OFFERED:
            # APSW has no description of a result without rows.
            columns = source.execute(f"SELECT name FROM pragma_table_info('v{number}')").fetchall()
            translated = mirror.execute(f"FROM views.v{number}")
            expected = answer(columns, source.execute(f"SELECT * FROM v{number}"))
            actual = answer(translated.description, translated)
            for pair in itertools.zip_longest(expected, actual):
                assert pair[0] == pair[1], (query, pair)


@case(python="venv", duckdb="1.5.6", stderr="empty")
def views_agree_with_sqlite_in_duckdb_1_5_6():
    views_agree_with_sqlite()


@case(python="venv", duckdb="2.0.1", stderr="empty")
def views_agree_with_sqlite_in_the_newest_duckdb():
    views_agree_with_sqlite()


run_case(globals())
