"""Compares random queries over awkward values, routed to a mirror and in SQLite.

MANIAC_DRIVER is sqlite3 or apsw, whose versions of SQLite differ. MANIAC_TARGET is lake or tiered.
MANIAC_SEED and MANIAC_CASES choose the queries.
"""

import collections
import importlib
import math
import os
import random
import sys

import duckdb

from cases import case, run_case

EXTENSION = sys.argv[1]
DRIVER = os.environ.get("MANIAC_DRIVER", "sqlite3")
TARGET = os.environ.get("MANIAC_TARGET", "")
SEED = int(os.environ.get("MANIAC_SEED", 1))
CASES = int(os.environ.get("MANIAC_CASES", 60 if TARGET else 240))
dice = random.Random(SEED)
driver = importlib.import_module(DRIVER)


def pick(*choices):
    """Returns one of the arguments at random."""
    return dice.choice(choices)


INTEGERS = [0, 1, 2, 3, -1, -7, 10]
# Sums of these reals are exact in any order.
REALS = [0.0, 2.0, 2.5, -0.25, -7.0, 0.125]
# Sums of these are not, and many of them are equal in decimal.
MONEY = [0.1, 0.1, 0.2, 0.3, -0.1, -0.3, 0.7, 0.01, 1.0, 19.99, 1234567.89]
DOCUMENTS = [
    '{"a": 1, "s": "Ada"}',
    '{"a":-0.1,"a":2,"s":"\\u00e9"}',
    "[]",
    ' {"b": [{"a": 5}, "x"], "a": true, "s": null} ',
    '{"b":[0, 10],"s":"10"}',
]
TEXTS = [
    "",
    "ada",
    "Ada",
    "ADA ",
    "ada ",
    " é",
    "É",
    "a%",
    "a_a",
    "Zoe",
    "\u212a",
    "k",
    "10",
    "9",
    "2.5",
    "it's",
    "a\\b",
    "e\u0301😀",
]
DAYS = ["2024-02-29", "2024-03-01", "2023-12-31", "1969-07-20"]
TIMES = [f"{day} {time}" for day in DAYS for time in ["00:00:00", "23:59:59"]]
# Each column has a declaration, a kind, its usual values, and values that a mirror converts with a loss.
COLUMNS = {
    "i": ("INT", "integer", INTEGERS, [1.5, "x"]),
    "j": ("INT", "integer", INTEGERS, [2**53 + 1, 2**63 - 1, -(2**63)]),
    "f": ("BOOLEAN", "integer", [0, 1], [2, "true"]),
    "u": ("", "integer", INTEGERS, ["1", 1.0]),
    "e": ("DATETIME", "integer", [1709210096, 1709164800, 86400 * 400], [2460369.5, TIMES[0]]),
    "r": ("REAL", "number", REALS, [math.inf, "x"]),
    "n": ("NUMERIC", "number", REALS, [2**53 + 1, b"\0"]),
    "m": ("DECIMAL(9, 3)", "number", REALS, [0.0625, 1 + 2**-52]),
    "cash": ("REAL", "number", MONEY, [1e15, 1e-30]),
    "price": ("DECIMAL(12, 2)", "number", MONEY, [0.1 + 0.2]),
    "s": ("TEXT", "text", TEXTS, [b"ada", "a\0b"]),
    "c": ("TEXT COLLATE NOCASE", "text", TEXTS, [b"\xff"]),
    "p": ("VARCHAR(9) COLLATE RTRIM", "text", TEXTS, [b""]),
    "g": (
        "UUID",
        "text",
        [f"{digit * 8}-aaaa-bbbb-cccc-dddddddddddd" for digit in "19f"],
        ["FFFFFFFF-aaaa-bbbb-cccc-dddddddddddd"],
    ),
    "o": ("JSON", "text", DOCUMENTS, [1, b"[]", '{"a": 1.0, "s": 10}', '{"a": "1", "s": {}}']),
    "d": ("DATE", "time", DAYS + ["9999-12-31", "0001-01-01"], [TIMES[0], "2024-02-30"]),
    "t": (
        "DATETIME",
        "time",
        TIMES + ["2024-02-29 00:00:00.500000"],
        ["2024-02-29T00:00:00", "2024-02-29 23:59:59.999999", "2024-02-29 00:00:00.000"],
    ),
    "z": (
        "TIMESTAMP",
        "time",
        [time.replace(" ", "T") + ".250Z" for time in TIMES],
        ["2024-02-29T02:00:00.250+02:00"],
    ),
    "w": ("TEXT", "time", DAYS + TIMES + [""], ["12:00", "2024-02-29 24:00:00"]),
    "y": ("BLOB", "blob", [b"", b"\0", b"\xff", b"a"], ["a"]),
}
CONSTANTS = {
    "integer": INTEGERS,
    "number": REALS + INTEGERS + MONEY[1:4],
    "text": TEXTS,
    "time": DAYS + TIMES + ["2024", "2024-02", "2024-02-29T"],
    "blob": [b"a"],
}
KINDS = ["integer", "number", "number", "text", "time"]
# In a form, {k} is any one kind, and the other fields are kinds of their own.
FORMS = {
    "integer": """{i} + {i}; {i} * {i}; {i} / {i}; {i} % {i}; - {i}; {i} & {i}; abs({i}); length({s}); instr({s}, {s}); {b}
        CAST({n} AS INTEGER); CAST({s} AS INT); max({i}, {i}); CAST(strftime('%m', {t}) AS INT); unixepoch({t}); strftime('%s', {t}) / 60""",
    "number": """{n} + {n}; {n} - {i}; {n} * {n}; {n} / 2; {n} / 4.0; {i} / nullif(2, {n}); - {n}; abs({n}); round({n}); {i}
        CAST({n} AS REAL); CAST({n} AS NUMERIC); min({n}, {n}); floor({n}); ceil({n}); coalesce({n}, 0)
        {j} ->> 'a'; json_extract({j}, '$.b[1]'); julianday({t}); {n} * '2.0'; CAST('2.0' AS NUMERIC); round({n}, 2)""",
    "text": """{s} || {s}; {s} || {i}; lower({s}); upper({s}); trim({s}); rtrim({s}, {s}); replace({s}, {s}, {s}); {t}
        substr({s}, {i}); substr({s}, {i}, {i}); CAST({i} AS TEXT); strftime('%Y-%m %w %W %j %H', {t}); time({t}); {s} COLLATE NOCASE
        printf('%s:%02d', {s}, {i}); replace({i}, {s}, {s}); {j} ->> '$."s"'; json_type({j}, '$.a'); {j} ->> '$.b[1]' """,
    "time": """date({t}); datetime({t}); date({t}, 'start of month'); datetime({t}, '-36 hours', 'start of day')
        datetime({i}, 'unixepoch'); date('2024-03-31', '-1 month'); date({t}, '+1 day')
        date({t}, '-6 days', 'weekday 0'); datetime({t}, '+2 months'); date({t}, '-1 year'); datetime({n}, 'unixepoch')
        datetime({t}, {i} || ' hours'); date({t}, printf('%+d months', {i})); datetime({t}, 'start of day', '-' || {i} || ' days')""",
    "boolean": """{k} = {k}; {k} < {k}; {k} >= {k}; {k} <= {k}; {k} > {k}; {k} <> {k}; {k} IS {k}; {k} IS NULL; {k} BETWEEN {k} AND {k}
        {k} IN ({k}, {k}); {k} NOT IN ({k}, {k}); {s} LIKE {s}; {s} LIKE '%K%'; {s} NOT LIKE '_'; {s} LIKE {s} ESCAPE '\\'; {s} GLOB 'a*'
        {b} AND {b}; {b} OR {b}; NOT {b}; {n} IS TRUE; {n} > '2.5'; {s} < 10; {n} / {n} > 1; round({n} / 3.0, 2) = 0.67; {y} < {y}""",
    "any": "CASE WHEN {b} THEN {k} ELSE {k} END; CASE {s} WHEN {s} THEN {k} END; coalesce({k}, {k}); nullif({k}, {k}); iif({b}, {k}, {k}); + {k}",
}
FIELDS = {
    "i": "integer",
    "n": "number",
    "s": "text",
    "t": "time",
    "b": "boolean",
    "y": "blob",
    "j": "json",
}


class Generator:
    """Makes one query. A scope lists its columns as pairs of an expression and a kind."""

    def __init__(self):
        self.parameters = {}
        self.aliases = 0

    def constant(self, kind):
        """Returns a literal of this kind, or a parameter that is bound to such a value."""
        value = pick(None, *CONSTANTS[kind] * 3)
        if isinstance(value, bytes) or dice.random() < 0.3:
            name = f"p{len(self.parameters)}"
            self.parameters[name] = value
            return f":{name}"
        if value is None:
            return "NULL"
        if isinstance(value, str):
            return "'" + value.replace("'", "''") + "'"
        return f"({value})"

    def value(self, scope, kind, depth):
        """Returns an expression over the scope's columns. `depth` limits its nesting."""
        if kind == "json":
            return pick(
                *[name for name, _ in scope if name.endswith(".o")] or [f"'{pick(*DOCUMENTS)}'"]
            )
        if dice.random() < 0.01:
            kind = pick(*KINDS)
        if kind == "blob" or (kind != "boolean" and (depth <= 0 or dice.random() < 0.4)):
            columns = [name for name, column_kind in scope if column_kind == kind]
            return pick(*columns) if columns and dice.random() < 0.75 else self.constant(kind)
        if depth > 0 and dice.random() < 0.1:
            return self.subquery(scope, kind)

        # Choose a form, and fill each of its fields with an expression.
        family = "any" if kind != "boolean" and dice.random() < 0.3 else kind
        kinds = {**FIELDS, "k": kind if family == "any" else pick(*KINDS)}
        first, *fields = pick(*FORMS[family].replace("\n", ";").split(";")).strip().split("{")
        return f"({first}{''.join(self.value(scope, kinds[field[0]], depth - 1) + field[2:] for field in fields)})"

    def subquery(self, outer, kind):
        """Returns a subquery of this kind, which may refer to the columns of `outer`."""
        table, scope = self.table(0)
        rest = f"FROM {table} WHERE {self.value(scope + pick([], outer), 'boolean', 0)}"
        other = pick(*KINDS)
        if kind == "boolean":
            member = f"{self.value(outer, other, 0)} {pick('IN', 'NOT IN')} (SELECT {self.value(scope, other, 0)} {rest})"
            return f"({pick(member, f'EXISTS (SELECT 1 {rest} LIMIT 1)')})"
        order = pick("", f"ORDER BY {scope[0][0]} DESC", "ORDER BY 1")
        return pick(
            f"(SELECT {self.aggregate(scope, kind)} {rest})",
            f"(SELECT {self.value(scope, kind, 0)} {rest} {order})",
        )

    def aggregate(self, scope, kind, over=""):
        """Returns a call of an aggregate function, over the window `over` if there is one."""
        functions = {
            "integer": ["count(", "sum(", "count(DISTINCT "],
            "number": ["sum(", "sum(", "total(", "avg(", "sum(DISTINCT "],
        }
        function = pick(
            *(
                name
                for name in functions.get(kind, []) + ["min(", "max("]
                if not over or " " not in name
            )
        )
        argument = self.value(scope, pick(*KINDS) if "count" in function else kind, 1)
        return f"{function}{argument}){pick('', '', '', ' FILTER (WHERE ' + self.value(scope, 'boolean', 0) + ')')}{over}"

    def table(self, depth):
        """Returns a table or a subquery under a new alias, and its scope."""
        self.aliases += 1
        alias = f"x{self.aliases}"
        if depth > 0 and dice.random() < 0.3:
            kinds = ["integer", *dice.sample(KINDS, 3)]
            return f"({self.query(kinds, depth - 1)[0]}) {alias}", [
                (f"{alias}.v{index}", kind) for index, kind in enumerate(kinds)
            ]
        columns = [(f"{alias}.{name}", column[1]) for name, column in COLUMNS.items()]
        return f"{pick('a', 'a', 'b', 'k', 'v')} {alias}", [(f"{alias}.id", "integer"), *columns]

    def select(self, kinds, depth):
        """Returns a SELECT with columns of these kinds, which may join, group or use a window."""
        tables, scope = self.table(depth)
        if dice.random() < 0.25:
            table, more = self.table(depth)
            kind = pick(*KINDS)
            tables += f" {pick('', '', 'LEFT', 'LEFT', 'FULL')} JOIN {table} ON {self.value(scope, kind, 0)} = {self.value(more, kind, 0)}"
            scope = scope + more

        results = [self.value(scope, kind, pick(0, 1, 2)) for kind in kinds]
        form = dice.random()
        tail = ""
        if form < 0.4:
            keys = dice.randrange(len(kinds))
            results[keys:] = [self.aggregate(scope, kind) for kind in kinds[keys:]]
            if keys:
                tail = f" GROUP BY {', '.join(pick(str(n + 1), f'v{n}') for n in range(keys))}{pick('', ' HAVING count(*) > 1')}"
        elif form < 0.55:
            frame = pick(
                "",
                "",
                "ROWS BETWEEN 2 PRECEDING AND 1 FOLLOWING",
                "ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING",
            )
            over = f" OVER (PARTITION BY {pick(*scope)[0]} ORDER BY {pick(*scope)[0]} DESC{pick('', ', ' + scope[0][0])} {frame})"
            ranks = (
                [f"rank(){over}", f"row_number(){over}", f"ntile(3){over}"]
                if kinds[-1] == "integer"
                else []
            )
            results[-1] = pick(
                self.aggregate(scope, kinds[-1], over),
                f"lag({results[-1]}{pick('', ', 2', ', 0, NULL')}){over}",
                *ranks,
            )

        where = pick("", f" WHERE {self.value(scope, 'boolean', pick(0, 1, 2))}")
        listed = ", ".join(f"{result} AS v{index}" for index, result in enumerate(results))
        return f"SELECT {'DISTINCT ' if form > 0.9 else ''}{listed} FROM {tables}{where}{tail}"

    def report(self):
        """Returns a query whose rows or their order depend on the last bit of a sum, as `query` does."""
        money = pick("cash", "price", "cash * i", "price - cash")
        key = pick("i", "f", "s", "id / 3", "id / 5")
        total = f"{pick('sum', 'sum', 'total', 'avg')}({money})"
        bound = round(sum(dice.sample(MONEY[:7], 3)), 2)
        groups = f"SELECT {key} AS k, {total} AS x FROM a GROUP BY 1"
        frame = pick("", "ROWS 2 PRECEDING", "ROWS BETWEEN 3 PRECEDING AND 1 PRECEDING")
        return pick(
            (f"SELECT k FROM ({groups} HAVING x {pick('<', '<=', '=', '>')} {bound})", []),
            (f"SELECT k FROM ({groups}) ORDER BY x{pick('', ' DESC')}, k LIMIT 6", [0]),
            (f"SELECT k FROM ({groups}) ORDER BY x > 0{pick('', ' DESC')} LIMIT 3", [0]),
            (f"SELECT x, count(*), sum(x) FROM ({groups}) GROUP BY x", []),
            (f"SELECT k, rank() OVER (ORDER BY x), CAST(x * 100 AS INT) FROM ({groups})", []),
            (f"SELECT id, {total} OVER (ORDER BY id {frame}) FROM a", []),
            (f"SELECT k, {pick('min', 'max')}(x) FROM ({groups})", []),
            (f"SELECT f, {pick('min', 'max')}({pick(money, 'id')}), {key} FROM k GROUP BY f", []),
        )

    def query(self, kinds, depth):
        """Returns a query, and the positions of the columns that order it."""
        sql = self.select(kinds, depth)
        if dice.random() < 0.12:
            sql += f" {pick('UNION ALL', 'UNION ALL', 'UNION', 'EXCEPT', 'INTERSECT')} {self.select(kinds, 0)}"
        order = dice.sample(range(len(kinds)), pick(0, 1, len(kinds)))
        if order:
            sql += " ORDER BY " + ", ".join(
                f"{n + 1}{pick('', ' DESC', ' NULLS LAST')}" for n in order
            )
        return sql + pick(*[""] * 6, " LIMIT 3", " LIMIT 5 OFFSET 2", " LIMIT 1, 2"), order


def open_store():
    """Loads the extension into the driver's SQLite, and returns a connection to a new store."""
    loader = driver.Connection(":memory:")
    uri = "file:db.maniac?vfs=maniac"
    loader.enable_load_extension(True)
    loader.load_extension(EXTENSION)
    if DRIVER == "sqlite3":
        return driver.connect(uri, uri=True, isolation_level=None)
    return driver.Connection(
        uri, driver.SQLITE_OPEN_URI | driver.SQLITE_OPEN_READWRITE | driver.SQLITE_OPEN_CREATE
    )


def answer(sql, parameters):
    """Returns the description and the rows, or the error."""
    try:
        cursor = db.execute(sql, parameters)
        first = cursor.fetchone()
        return first and cursor.description, [first, *cursor.fetchall()] if first else []
    except (driver.Error, UnicodeDecodeError) as error:
        return str(error), None


def comparable(description, rows, order):
    """Returns the rows as a multiset with their types, and the sequence of their sort keys."""

    def typed(value):
        # Adding zero turns -0.0 into 0.0.
        return repr(value + 0.0 if isinstance(value, float) else value)

    def key(value):
        if isinstance(value, str):
            return value.rstrip().lower()
        if isinstance(value, (int, float)):
            return typed(value * 1.0)
        return value

    return (
        description,
        collections.Counter(tuple(map(typed, row)) for row in rows or []),
        [[key(row[n]) for n in order] for row in rows or []],
    )


def write_row(table, key, stray=None):
    """Writes a random row, in which the column `stray` has a value that converts with a loss."""
    row = [
        pick(*rare) if name == stray else pick(None, *usual)
        for name, (_, _, usual, rare) in COLUMNS.items()
    ]
    db.execute(f"INSERT OR REPLACE INTO {table} VALUES (?{', ?' * len(row)})", [key, *row])


def fill_store():
    declared = ", ".join(f"{name} {column[0]}" for name, column in COLUMNS.items())
    for statement in f"""PRAGMA synchronous = OFF; CREATE TABLE a(id INTEGER PRIMARY KEY, {declared}); CREATE TABLE b(id INT, {declared});
            CREATE TABLE k(id INT PRIMARY KEY DESC, {declared}) WITHOUT ROWID; CREATE VIEW v AS SELECT * FROM a WHERE id % 3;
            CREATE INDEX a_i ON a(i, s); CREATE INDEX a_d ON a(d DESC); CREATE INDEX b_c ON b(c); CREATE INDEX b_n ON b(n)""".split(
        ";"
    ):
        db.execute(statement)
    for table, count in ("a", 40), ("b", 12), ("k", 15):
        for key in range(count):
            write_row(table, key)


def attach_mirror():
    """Returns a DuckDB connection with a mirror that accepts routed queries."""
    mirror = duckdb.connect("olap.db", config={"allow_unsigned_extensions": "true", "threads": 1})
    mirror.load_extension(f"{EXTENSION}.duckdb_extension")
    if TARGET:
        mirror.execute(
            f"LOAD '{os.environ['DUCKLAKE']}'; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'files')"
        )
    options = {
        "": "",
        "lake": ", lake := 'lake'",
        "tiered": ", lake := 'lake', tiered := true, flush_interval := '1 hour', hot_for := '1 second', flush_rows := 3",
    }[TARGET]
    mirror.execute(
        f"CALL maniac_attach('db.maniac', routing := true, on_mismatch := '{pick('widen', 'widen', 'null', 'round')}'{options})"
    ).fetchall()
    return mirror


def compare_queries():
    """Runs each query in SQLite and through the router, and fails if any differ."""
    reasons = collections.Counter()
    failures = []
    for number in range(CASES):
        if number % 25 == 24:
            write_row(pick("a", "k"), 1, pick(None, pick(*COLUMNS)))
        generator = Generator()
        if number % 6 == 0:
            sql, order = generator.report()
        else:
            sql, order = generator.query([pick(*KINDS) for _ in range(pick(1, 2, 3))], pick(1, 2))

        (routed,) = db.execute("SELECT maniac_route_sql(?)", [f"/*+ mirror */ {sql}"]).fetchall()[0]
        expected = answer(sql, generator.parameters)
        actual = answer(routed, generator.parameters)
        # Whether SQLite overflows depends on the rows that its plan happens to evaluate.
        if expected[1] is None:
            continue

        outcome = db.execute(
            "SELECT iif(route = 'mirror', route, reason) FROM maniac_route_log LIMIT 1"
        ).fetchall()[0][0]
        reasons[outcome[:90]] += 1

        in_sqlite = comparable(*expected, order)
        in_router = comparable(*actual, order)
        if in_sqlite != in_router:
            if in_sqlite[0] != in_router[0]:
                difference = (in_sqlite[0], in_router[0])
            else:
                difference = (
                    [*in_sqlite[1] - in_router[1]][:3],
                    [*in_router[1] - in_sqlite[1]][:3],
                )
            failures.append(
                f"case {number}: {sql}\n  {generator.parameters}\n  SQLite, routed: {difference}"
            )

    print(*(f"{count:6} {reason}" for reason, count in reasons.most_common()), sep="\n")
    assert not failures, (
        f"{len(failures)} failed with MANIAC_SEED={SEED} MANIAC_CASES={CASES}\n"
        + "\n".join(sorted(failures, key=len)[:8])
    )
    assert reasons["mirror"] > CASES / 3, reasons


def check():
    fill_store()
    with attach_mirror():
        compare_queries()


@case(duckdb="host")
def random_queries_agree_in_the_oldest_hosts():
    check()


@case(duckdb="2.0.1", python="venv", MANIAC_DRIVER="apsw")
def random_queries_agree_in_the_newest_hosts():
    check()


@case(duckdb="host", python="venv", MANIAC_DRIVER="apsw", MANIAC_TARGET="lake")
def random_queries_agree_in_a_lake():
    check()


@case(duckdb="host", python="venv", MANIAC_DRIVER="apsw", MANIAC_TARGET="tiered")
def random_queries_agree_in_tiers():
    check()


db = open_store()
run_case(globals())
