"""Clients that ask, as threads of one process, in SQLite or DuckDB. Each line of standard input is a command; what it prints
ends with the line "done"."""
import sys, threading, time

engine, file = sys.argv[1:]
if engine == 'sqlite':
    import sqlite3
    main = sqlite3.connect(file)
    connect = lambda: sqlite3.connect(file)
else:
    import duckdb
    # More than one thread serves neither side on two cores (bench/results/mixed.md).
    main = duckdb.connect(file, config={'allow_unsigned_extensions': 'true', 'threads': '1'})
    connect = main.cursor

queries, opening, before, repeated = [], [], [], []


def client(number, until):
    connection = connect()
    for sql in opening:
        connection.execute(sql)
    place = number * 5
    while time.time() < until:
        start = time.time_ns()
        for sql in before:
            connection.execute(sql)
        rows = connection.execute(queries[place % len(queries)]).fetchall()
        # In one piece, so that the threads' lines stay whole.
        print(' '.join(map(str, [start, time.time_ns() - began, *rows[0][:writers]])) + '\n', end='', flush=True)
        place += 1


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
            print(*row, sep='|')
        print('done', flush=True)
    elif command == 'ask':
        clients, milliseconds, writers = map(int, rest.split())
        began, until = time.time_ns(), time.time() + milliseconds / 1000
        threads = [threading.Thread(target=client, args=(n, until)) for n in range(clients)]
        threads += [threading.Thread(target=repeat, args=(seconds, sql, until)) for seconds, sql in repeated if clients]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        print('done', flush=True)
