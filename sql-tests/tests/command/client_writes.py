"""An attach repairs the rows that a client has changed, also where that takes long."""

import os
import pathlib
import subprocess

from cases import case, run_case
from harness import duckdb, maniac, maniac_json
from hosts import TOOLS
from polling import eventually
from repairs import assert_repaired

NUMBERS = (
    "(WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT 120000) SELECT i FROM s)"
)


@case
def an_attach_repairs_large_tables_and_views_in_the_background():
    os.environ.update(MANIAC_LOG="info", MANIAC_LOG_FILE="log")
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
    assert_repaired("olap.shop.a", "olap.shop.few")
    assert run("SELECT sum(n), (SELECT count(*) FROM shop.few) FROM shop.a") == ["120000,3"]


@case
def smoke_a_query_rebuilds_its_cache_unless_it_is_proved_unchanged():
    # The wrapper records whether the command lets the attach compare the tables.
    shell = TOOLS / "duckdb"
    wrapper = pathlib.Path("duckdb").absolute()
    wrapper.write_text(f'#!/bin/sh\necho $MANIAC_COMPARE_AT_ATTACH >comparison\nexec {shell} "$@"')
    wrapper.chmod(0o755)
    os.environ.update(MANIAC_DUCKDB=str(wrapper))
    schema = "CREATE TABLE a(n INT); INSERT INTO a VALUES (1); CREATE VIEW v AS SELECT n FROM a"
    maniac("sql", "shop.maniac", "--create", schema)
    cache = pathlib.Path("shop.maniac-mirrors/query-main.duckdb")

    def query_resumes():
        """Checks the answer after a commit, and returns true if the cache was not loaded again."""
        maniac("sql", "shop.maniac", "INSERT INTO a VALUES (0)")
        query = (
            "SELECT sum(n) AS total, (SELECT transactions FROM maniac_status()) AS applied FROM v"
        )
        [row] = maniac_json("query", "shop.maniac", query)
        assert row["total"] == 1
        return row["applied"] == 1

    assert not query_resumes()
    assert query_resumes()
    assert pathlib.Path("comparison").read_text() == "off\n"

    for change in [
        "UPDATE shop.a SET n = 5",
        # This change stays in DuckDB's write-ahead log.
        "PRAGMA disable_checkpoint_on_shutdown; UPDATE shop.a SET n = 5",
        "CREATE OR REPLACE VIEW shop.v AS SELECT 5 AS n",
    ]:
        subprocess.run([shell, cache, "-c", change], check=True)
        assert not query_resumes(), change
        assert query_resumes(), change


run_case(globals())
