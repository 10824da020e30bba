"""An attach repairs the rows that a client has changed, also where that takes long."""

import os
import pathlib
import subprocess

from following import ROOT, duckdb, maniac, run_case
from polling import eventually

NUMBERS = (
    "(WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT 120000) SELECT i FROM s)"
)


def large_tables_and_views():
    os.environ.update(MANIAC_COMPARE_AT_ATTACH="on", MANIAC_LOG="info", MANIAC_LOG_FILE="log")
    table = (
        "CREATE TABLE {0}(id INTEGER PRIMARY KEY, n INT); INSERT INTO {0} SELECT i, 1 FROM "
        + NUMBERS
        + ";"
    )
    maniac("sql", "shop.maniac", "--create", table.format("a") + table.format("b"))
    run = duckdb(
        "CALL maniac_attach('shop.maniac'); CALL maniac_view('shop', 'few', 'FROM b WHERE id < 4')",
        "olap.db",
    )
    log = pathlib.Path("log")

    def attach_again():
        """Returns the numbers of repairs and of failed probes, with batches beside the probes."""
        run("CALL maniac_detach('shop')")
        log.write_text("")
        run("CALL maniac_attach('shop.maniac')")

        def has_ended():
            maniac("sql", "shop.maniac", "INSERT INTO a(n) VALUES (0); INSERT INTO b(n) VALUES (0)")
            run("CALL maniac_wait('shop')")
            return "has been compared" in log.read_text()

        eventually(has_ended)
        has_ended()
        return int(*run("SELECT repaired_tables FROM maniac_status()")), log.read_text().count(
            "comparison has failed"
        )

    assert attach_again() == (0, 0)
    run("UPDATE shop.a SET n = 0 WHERE id = 77777; DELETE FROM shop.few WHERE id = 1")
    assert attach_again() == (2, 2)
    assert run("SELECT sum(n), (SELECT count(*) FROM shop.few) FROM shop.a") == ["120000,3"]


def the_cache_of_a_query():
    shell = ROOT / ".venv/tools/duckdb"
    wrapper = pathlib.Path("duckdb").absolute()
    wrapper.write_text(f'#!/bin/sh\necho $MANIAC_COMPARE_AT_ATTACH >comparison\nexec {shell} "$@"')
    wrapper.chmod(0o755)
    os.environ.update(MANIAC_COMPARE_AT_ATTACH="on", MANIAC_DUCKDB=str(wrapper))
    schema = (
        f"CREATE TABLE a(id INTEGER PRIMARY KEY, n INT); INSERT INTO a SELECT i, 1 FROM {NUMBERS}"
    )
    maniac("sql", "shop.maniac", "--create", schema)
    cache = pathlib.Path("shop.maniac-mirrors/query-main.duckdb")

    def query_compares():
        """Checks the answer of a query, and returns true if its attach has compared the table."""
        assert maniac("query", "shop.maniac", "SELECT sum(n) FROM a").split()[1] == "120000"
        return pathlib.Path("comparison").read_text() == "on\n"

    def write_to_cache(sql):
        subprocess.run([shell, cache, "-c", sql], check=True)

    query_compares()
    maniac("sql", "shop.maniac", "INSERT INTO a(n) VALUES (0)")
    assert not query_compares(), "nothing but the command has written to the cache"

    # The second change stays in DuckDB's write-ahead log.
    for setting in "", "PRAGMA disable_checkpoint_on_shutdown;":
        write_to_cache(f"{setting} UPDATE shop.a SET n = 0 WHERE id = 77777")
        assert query_compares(), setting
        assert not query_compares(), setting

    pathlib.Path(f"{cache}.fingerprint").unlink()
    assert query_compares()


run_case(globals())
