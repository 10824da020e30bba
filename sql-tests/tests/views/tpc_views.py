"""Makes a view of each query of TPC-H or TPC-DS, and changes all tables. Follows view_oracle.py
and tpc.py. The test defines BENCHMARK, SCALE, LAKE, ROUNDS and MIN_ACCEPTED."""

import random

queries = {}
oracle = Oracle(lambda db: queries.update(generate(db, BENCHMARK, SCALE)), LAKE)
refused = {}
for number, query in queries.items():
    reason = oracle.create(f"q{number}", query)
    if reason:
        refused[number] = reason
if len(oracle.views) < MIN_ACCEPTED:
    print(refused)


def is_determined(query):
    """Returns false if rows tie at the query's LIMIT, where any choice is right."""
    head, limit, count = query.rstrip("; \n").rpartition("LIMIT")
    if not limit or not count.strip().isdigit():
        return True

    # Break the ties in both directions, and see whether the same rows remain.
    width = len(oracle.answer(query)[0])
    order = ", " if "ORDER BY" in head else " ORDER BY "
    answers = [
        oracle.answer(
            f"{head}{order}{', '.join(f'{n + 1} {way}' for n in range(width))} LIMIT {count}"
        )
        for way in ("ASC", "DESC")
    ]
    return sorted(answers[0][1]) == sorted(answers[1][1])


dice = random.Random(os.environ.get("MANIAC_SEED", 1))
tables = [
    name for (name,) in oracle.source.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")
]
for _ in range(ROUNDS):
    statements = []
    for table in tables:
        columns = [
            name
            for (name,) in oracle.source.execute(
                f"SELECT name FROM pragma_table_info('{table}') WHERE NOT pk"
            )
        ]
        ((last,),) = oracle.source.execute(f"SELECT coalesce(max(rowid), 1) FROM {table}")
        # Rows get the values of other rows, so they move between groups and pass other filters.
        if last < 20_000 or dice.random() < 0.5:
            some = f"rowid % 97 = {dice.randrange(97)}"
        else:
            some = f"rowid % 9973 = {dice.randrange(9973)}"
        changed = ", ".join(dice.sample(columns[1:] or columns, max(1, len(columns) // 3)))
        statements.append(
            f"UPDATE {table} SET ({changed}) = (SELECT {changed} FROM {table} AS other WHERE other.rowid >= {table}.rowid * 31 % {last} LIMIT 1) WHERE {some}"
        )
        statements.append(f"DELETE FROM {table} WHERE rowid % 499 = {dice.randrange(30, 499)}")

    oracle.change(";".join(statements))

    for difference in oracle.differences():
        if is_determined(oracle.views.get(difference.split(":")[0], "")):
            print(difference)
print("compared")
