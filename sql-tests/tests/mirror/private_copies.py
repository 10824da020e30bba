"""A mirror is no more open than its source, and the key of its masks is stored nowhere."""

import hashlib
import hmac
import os
import pathlib
import stat

from cases import case, run_case
from hosts import TOOLS
from lake_catalog import DuckDB, open_store, refused

SECRET = "4111-1111-1111-1111"
CARDS = f"CREATE TABLE cards(id INTEGER PRIMARY KEY, number TEXT); INSERT INTO cards VALUES (1, '{SECRET}')"
KEY = "5a" * 32
os.umask(0o022)


def start(catalog="lake.ducklake", options="DATA_PATH 'files'"):
    return DuckDB(catalog, options, database="olap.duckdb")


def mode(path):
    return stat.S_IMODE(os.stat(path).st_mode)


def store(bits):
    db = open_store()
    db.executescript(CARDS)
    os.chmod("shop.maniac", bits)
    return db


@case
def smoke_a_file_and_its_log_get_the_stores_permissions():
    db = store(0o700)
    run = start()
    run("CALL maniac_attach('shop.maniac'); CHECKPOINT olap")

    # DuckDB has deleted its log, and writes a new one.
    db.execute("INSERT INTO cards VALUES (2, 'other')")
    run("CALL maniac_wait('shop')")
    assert [mode("olap.duckdb"), mode("olap.duckdb.wal")] == [0o600, 0o600]

    # The user's later choice stays.
    run.exit()
    os.chmod("olap.duckdb", 0o644)
    run = start()
    run("CALL maniac_attach('shop.maniac')")
    assert mode("olap.duckdb") == 0o644
    assert run("SELECT count(*) FROM shop.cards") == [(2,)]


@case
def smoke_a_lake_gets_the_stores_permissions():
    store(0o750)
    for number, catalog in enumerate(["lake.ducklake", "sqlite:lake.sqlite"]):
        run = start(catalog, f"DATA_PATH 'files{number}'")
        run("CALL maniac_attach('shop.maniac', lake := 'lake')")
        assert [mode(catalog.removeprefix("sqlite:")), mode(f"files{number}")] == [0o640, 0o750]
        run.exit()


@case
def smoke_a_lake_that_others_use_is_not_closed():
    store(0o700)
    run = start(options="DATA_PATH 'files', DATA_INLINING_ROW_LIMIT 0")
    run("CREATE TABLE lake.theirs AS SELECT 1 AS n")

    refused(run, "CALL maniac_attach('shop.maniac', lake := 'lake')", "run chmod go= on it")
    assert not os.path.exists("files/shop")

    os.chmod("files", 0o700)
    run("CALL maniac_attach('shop.maniac', lake := 'lake')")


@case
def smoke_an_encrypted_store_needs_an_encrypted_target():
    pathlib.Path("key").write_text("ab" * 32)
    open_store(parameters="&keyfile=key").executescript(CARDS)
    run = start()
    run(f"LOAD '{TOOLS}/httpfs.duckdb_extension'")
    attach = "CALL maniac_attach('shop.maniac', keyfile := 'key', {})".format

    refused(run, attach("schema := 'a'"), "attached with ENCRYPTION_KEY, or accept that")
    refused(run, attach("lake := 'lake'"), "the option ENCRYPTED, or accept that")
    run("""ATTACH ':memory:' AS mem; ATTACH 'safe.duckdb' AS safe (ENCRYPTION_KEY 'k');
        ATTACH 'ducklake:sealed.ducklake' AS sealed (ENCRYPTED)""")
    refused(
        run, attach("lake := 'sealed', tiered := true"), "olap would have its rows as plain text"
    )
    for number, target in enumerate(
        ["database := 'mem'", "database := 'safe'", "lake := 'sealed'"]
    ):
        run(attach(f"schema := 'm{number}', {target}"))

    run(attach("schema := 'shop', allow_plaintext := true"))
    run.exit()
    run = start()
    run(attach("schema := 'shop'"))
    assert run("SELECT number FROM shop.cards") == [(SECRET,)]


@case
def smoke_a_mask_has_a_key_that_is_stored_nowhere():
    store(0o755)
    config = '[tables.cards.computed]\nnumber = "maniac_mask(number)"'
    attach = "CALL maniac_attach('shop.maniac', lake := 'lake'{})".format

    def masked(key):
        return [(hmac.new(bytes.fromhex(key), SECRET.encode(), hashlib.sha256).hexdigest(),)]

    def restart(run, **variables):
        run.exit()
        for name in "MANIAC_MASK_KEY", "MANIAC_MASK_KEYFILE":
            os.environ.pop(name, None)
        os.environ.update(variables)
        return start("sqlite:lake.sqlite")

    run = start("sqlite:lake.sqlite")
    refused(run, attach(f", config := '{config}'"), "maniac_mask needs a key")

    run = restart(run, MANIAC_MASK_KEY=KEY)
    run(attach(f", config := '{config}'"))
    assert run("SELECT number FROM lake.shop.cards") == masked(KEY)

    run = restart(run)
    refused(run, attach(""), "maniac_mask needs a key")
    assert KEY.encode() not in pathlib.Path("lake.sqlite").read_bytes()

    pathlib.Path("other.key").write_text("77" * 32)
    run = restart(run, MANIAC_MASK_KEYFILE="other.key")
    refused(run, attach(""), "give it the former key")
    run(attach(", resync := true"))
    assert run("SELECT number FROM lake.shop.cards") == masked("77" * 32)


run_case(globals())
