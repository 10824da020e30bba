"""Clients that ask, as threads of one process, in SQLite or DuckDB. Each line of standard input is a command; what it prints
ends with the line "done"."""
import itertools
import sys
import threading
import time

engine, file = sys.argv[1:]
if engine == 'sqlite':
    import sqlite3
    main = sqlite3.connect(file)
    connect = lambda: sqlite3.connect(file)
else:
    import duckdb
    # More than one thread serves neither side on two cores.
    main = duckdb.connect(file, config={'allow_unsigned_extensions': 'true', 'threads': '1'})
    connect = main.cursor

queries, opening, before, repeated = [], [], [], []
# The queries take turns, also from one `ask` to the next.
turns = itertools.count()


def text(row):
    return '|'.join(map(str, row))


def client(until, answers):
    connection = connect()
    for sql in opening:
        connection.execute(sql)
    while time.time() < until:
        start, place = time.time_ns(), next(turns) % len(queries)
        for sql in before:
            connection.execute(sql)
        rows = connection.execute(queries[place]).fetchall()
        answers.append((start, time.time_ns() - began, place, rows))


def repeat(seconds, sql, until):
    connection = connect()
    while time.time() < until:
        connection.execute(sql)
        time.sleep(max(0, min(seconds, until - time.time())))


for line in sys.stdin:
    command, _, rest = line.rstrip('\n').partition(' ')
    if command == 'run':
        main.execute(rest)
    elif command == 'opening':
        main.execute(rest)
        opening.append(rest)
    elif command == 'before':
        before.append(rest)
    elif command == 'every':
        seconds, _, sql = rest.partition(' ')
        repeated.append((float(seconds), sql))
    elif command == 'query':
        queries.append(rest)
    elif command == 'answer':
        for row in main.execute(rest).fetchall():
            print(text(row))
        print('done', flush=True)
    elif command == 'ask':
        clients, milliseconds = map(int, rest.split())
        began, until = time.time_ns(), time.time() + milliseconds / 1000
        answers = []
        threads = [threading.Thread(target=client, args=(until, answers)) for _ in range(clients)]
        threads += [threading.Thread(target=repeat, args=(seconds, sql, until)) for seconds, sql in repeated if clients]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for *numbers, rows in answers:
            print(*numbers, *map(text, rows), sep='\t')
        print('done', flush=True)
