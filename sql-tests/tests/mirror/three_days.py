"""Crosses each target of a mirror with each kind of source, and lives through three days.

Each day is a new process of DuckDB in another directory. Its call repeats all options of the first
day, or none, or changes one. The query that follows must equal SQLite, or the call must fail with a
way out, which the test then takes.
"""

import contextlib
import os
import pathlib
import re
import subprocess

from cases import case, run_case
from harness import maniac, maniac_json
from hosts import TOOLS
from monitored import free_port
from shells import Refusal, duckdb, sqlite

SCHEMA = """
    CREATE TABLE orders(id INTEGER PRIMARY KEY, amount INTEGER);
    CREATE TABLE secrets(id INTEGER PRIMARY KEY, password TEXT);
"""
ADD_ORDERS = """
    WITH series(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM series LIMIT 100)
    INSERT INTO orders(amount) SELECT i FROM series;
    UPDATE orders SET amount = amount + 1 WHERE id % 7 = 0;
"""
TOTALS = "SELECT count(*) AS orders, sum(amount) AS total FROM {}"
LOAD_DUCKLAKE = f"LOAD '{TOOLS}/ducklake.duckdb_extension'"
#: These options are not the defaults, so a mirror that forgot one would show it.
COMMON_OPTIONS = ["schema := 'shop'", "exclude_tables := ['secrets']", "batch_size := 7"]


class Store:
    """A source. It is named by its absolute location, unless the first day's call is written."""

    def __init__(self):
        self.store = os.path.abspath("sales.maniac")
        self.location = self.store
        maniac("sql", self.store, "--create", SCHEMA)

    def write(self, sql):
        maniac("sql", self.store, sql)

    def totals(self):
        (row,) = maniac_json("sql", self.store, TOTALS.format("orders"))
        return [f"{row['orders']}|{row['total']}"]

    def close(self):
        """Releases the store."""


class File(Store):
    def __init__(self):
        self.location = os.path.abspath("sales.db")
        self.write(f"PRAGMA journal_mode = WAL; {SCHEMA}")

    def write(self, sql):
        command = ["sqlite3", "-cmd", ".timeout 60000", self.location, sql]
        return subprocess.check_output(command, text=True).split()

    def totals(self):
        return self.write(TOTALS.format("orders"))


class Bucket(Store):
    def __init__(self):
        super().__init__()
        self.location = f"file://{os.getcwd()}/bucket"
        maniac("backup", self.store, self.location, "--replace")

    def write(self, sql):
        super().write(f"{sql}; SELECT maniac_wait_remote()")


class Cluster(Store):
    def __init__(self, before="SELECT 1"):
        super().__init__()
        address = f"127.0.0.1:{free_port()}"
        self.location = f"maniac://{address}"
        self.node = sqlite(self.store)
        self.node(before)
        self.node(f"""SELECT maniac_cluster_create('{{"id": 1, "listen": "{address}"}}')""")

    def close(self):
        self.node.close()


class Memory:
    """A target. It knows how a process opens it, and where its readers find the orders."""

    function = "maniac_attach"
    options = []
    tables = ["shop.orders"]
    is_stored = False
    #: A lake never supplies the source, unless native tables vouch for it.
    needs_source = False

    def __init__(self):
        self.home = os.getcwd()

    def open(self):
        return duckdb()

    def source_arguments(self, source, location):
        return [f"'{location}'"]


class DatabaseFile(Memory):
    is_stored = True

    def open(self):
        return duckdb(f"{self.home}/olap.duckdb")


class Lake(Memory):
    options = ["lake := 'lake'"]
    tables = ["lake.shop.orders"]
    is_stored = True
    needs_source = True

    def open(self):
        return self.with_lake(duckdb())

    def with_lake(self, shell):
        catalog = f"ducklake:{self.home}/lake.ducklake"
        shell(f"{LOAD_DUCKLAKE}; ATTACH '{catalog}' AS lake (DATA_PATH '{self.home}/lake_files')")
        return shell


class Tiers(Lake):
    options = ["lake := 'lake'", "tiered := true", "flush_interval := '1 hour'"]
    tables = ["shop.orders", "lake.shop.orders"]
    needs_source = False

    def open(self):
        return self.with_lake(duckdb(f"{self.home}/olap.duckdb"))


class Tenants(DatabaseFile):
    function = "maniac_attach_all"
    options = ["combine := true"]

    def source_arguments(self, source, location):
        if isinstance(source, File):
            return [f"'{location.replace('sales.db', 'sal*.db')}'"]
        return [f"'{location}'", "branches := 'm*'"]


def call(target, arguments):
    """Returns the statement that attaches the target with these arguments."""
    return f"CALL {target.function}({', '.join(arguments)})"


def refusal_of(shell, sql):
    """Returns the message with which `sql` must fail."""
    try:
        rows = shell(sql)
    except Refusal as refusal:
        return str(refusal)
    raise AssertionError(f"{sql} has returned {rows}")


def attach_by_name(shell, target, changed):
    """Names only the mirror. If that is refused, gives the source that the error names."""
    by_name = call(target, ["'shop'", *changed])
    if not target.needs_source:
        shell(by_name)
        return
    refusal = refusal_of(shell, by_name)
    (source,) = re.findall(r"The lake says that this is (\S+): give that", refusal)
    shell(call(target, [f"'{source}'", *changed]))


def check_mirror(shell, target, source, batch_size):
    """The queries do not wait, because the attach has promised current rows."""
    for table in target.tables:
        totals = shell(TOTALS.format(table))
        assert totals == source.totals(), (table, totals)
    assert shell("SELECT count(*) FROM duckdb_tables() WHERE table_name = 'secrets'") == ["0"]

    (status,) = shell("SELECT mirror, state FROM maniac_status()")
    mirror, state = status.split("|")
    assert state in ("Streaming", "CatchingUp"), status
    assert f"batch_size = {batch_size}" in shell(f"FROM maniac_config('{mirror}')")


@contextlib.contextmanager
def new_day(name, target, source):
    """Adds orders, and yields a new DuckDB process in the new directory `name`."""
    source.write(ADD_ORDERS)
    os.mkdir(name)
    with contextlib.chdir(name), contextlib.closing(target.open()) as shell:
        yield shell


def live_through_days(target, source):
    """Attaches the mirror with all options, then with none, with one changed and with all again."""
    options = COMMON_OPTIONS + target.options
    is_url = "://" in source.location
    relative = source.location if is_url else f"../{os.path.basename(source.location)}"
    absolute = target.source_arguments(source, source.location)

    with new_day("first", target, source) as shell:
        shell(call(target, target.source_arguments(source, relative) + options))
        check_mirror(shell, target, source, batch_size=7)

    # The relative path of the first day means nothing in these directories.
    os.mkdir("later")
    with new_day("later/no_options", target, source) as shell:
        if target.is_stored:
            assert shell("SELECT state FROM maniac_status()") == ["Detached"]
            attach_by_name(shell, target, changed=[])
        else:
            assert "shop" in refusal_of(shell, call(target, ["'shop'"]))
            shell(call(target, absolute + options))
        check_mirror(shell, target, source, batch_size=7)

    with new_day("later/one_changed", target, source) as shell:
        kept = [] if target.is_stored else options[:2]
        shell(call(target, absolute + kept + ["batch_size := 9"]))
        check_mirror(shell, target, source, batch_size=9)

    with new_day("later/all_options", target, source) as shell:
        shell(call(target, absolute + options))
        check_mirror(shell, target, source, batch_size=7)


def check_cell(source_kind, target_kind):
    name = f"{source_kind.__name__}_{target_kind.__name__}"
    print(name, flush=True)
    os.mkdir(name)
    with contextlib.chdir(name):
        os.environ.update(MANIAC_CACHE_DIR=os.path.abspath("cache"), MANIAC_LOG="off")
        with contextlib.closing(source_kind()) as source:
            live_through_days(target_kind(), source)


def check_all_targets(source_kind):
    for target_kind in (Memory, DatabaseFile, Lake, Tiers, Tenants):
        check_cell(source_kind, target_kind)


#: An option as `maniac serve` and as SQL spell it, and a part of the error that both must give.
INVALID_OPTIONS = [
    ("batch_size = 0", "batch_size := 0", "batch_size: 0 is too small"),
    ("batch_size = -1", "batch_size := -1", "batch_size: "),
    ("mode = 'fast'", "mode := 'fast'", "mode: "),
    ("on_mismatch = 'skip'", "on_mismatch := 'skip'", "on_mismatch: "),
    ("batch_interval = 'soon'", "batch_interval := 'soon'", "soon"),
    ("tiered = true", "tiered := true", "tiers need a lake"),
    ("hot_for = '1 day'", "hot_for := '1 day'", "give tiered := true too"),
    ("iceberg = true", "iceberg := true", "only a mirror in a DuckLake"),
    ("thin_after = '1 hour'", "thin_after := '1 hour'", "only a mirror in a DuckLake"),
]
#: The same for a tiered mirror.
INVALID_TIER_OPTIONS = [
    ("dirty_percent = 101", "dirty_percent := 101", "dirty_percent: "),
    ("flush_interval = '1 ms'", "flush_interval := '1 ms'", "at least 1 second"),
    ("cold_after = '1 day'", "cold_after := '1 day'", "cold_path"),
    ("cold_path = 'relative'", "cold_path := 'relative'", "cold_path: "),
    ("temperature_rows = 5", "temperature_rows := 5", "temperature_half_life"),
    (
        "keep_hot = { orders = 'every Smarch: true' }",
        "keep_hot := {orders: 'every Smarch: true'}",
        "not a valid schedule",
    ),
]


def check_with_command(settings, code):
    """Returns the output of `maniac serve --check` for a mirror with these settings."""
    pathlib.Path("serve.toml").write_text(f"[[mirror]]\nstore = 'sales.maniac'\n{settings}\n")
    return maniac("serve", "serve.toml", "--check", code=code)


@case
def smoke_the_command_and_the_extension_refuse_the_same_options():
    """`maniac serve --check` and `maniac_attach` refuse the same options with the same reasons."""
    Store()
    lake = "lake = 'served.ducklake'"
    check_with_command("options = { batch_size = 1 }", code=0)
    check_with_command(f"{lake}\noptions = {{ tiered = true, flush_rows = 1 }}", code=0)

    with contextlib.closing(Lake().open()) as shell:
        for setting, argument, expected in INVALID_OPTIONS:
            assert expected in check_with_command(f"options = {{ {setting} }}", code=1), setting
            sql = f"CALL maniac_attach('sales.maniac', {argument})"
            assert expected in refusal_of(shell, sql), argument
        for setting, argument, expected in INVALID_TIER_OPTIONS:
            settings = f"{lake}\noptions = {{ tiered = true, {setting} }}"
            assert expected in check_with_command(settings, code=1), setting
            sql = f"CALL maniac_attach('sales.maniac', lake := 'lake', tiered := true, {argument})"
            assert expected in refusal_of(shell, sql), argument
        assert shell("FROM maniac_status()") == []
    assert not os.path.exists("served.ducklake"), "the check has opened the lake"


@case
def new_rows_of_each_source_stay_hot():
    """The age of a row is known to each kind of source, so `hot_for` keeps the new ones hot."""
    for source_kind in (Store, File, Bucket, Cluster):
        os.mkdir(source_kind.__name__)
        with contextlib.chdir(source_kind.__name__), contextlib.ExitStack() as stack:
            os.environ.update(MANIAC_CACHE_DIR=os.path.abspath("cache"), MANIAC_LOG="off")
            source = stack.enter_context(contextlib.closing(source_kind()))
            shell = stack.enter_context(contextlib.closing(Tiers().open()))
            options = "schema := 'shop', lake := 'lake', tiered := true, hot_for := '1 day'"
            shell(f"CALL maniac_attach('{source.location}', {options})")

            source.write(ADD_ORDERS)
            shell("CALL maniac_wait('shop'); CALL maniac_flush('shop')")
            shell("CALL maniac_maintain('shop')")

            hot = (
                "SELECT rows FROM maniac_tiers('shop') WHERE tier = 'hot' AND table_name = 'orders'"
            )
            assert shell(hot) == ["100"], source_kind


@case
def the_log_of_a_clusters_url_names_the_versions_that_it_lacks():
    """The URL has the founder's commits from before the cluster, unless they are pruned."""
    os.environ.update(MANIAC_CACHE_DIR=os.path.abspath("cache"), MANIAC_LOG="off")
    kinds = "SELECT kind FROM maniac_log('{}') WHERE contains(kind, 'not replicated')"
    versions = "SELECT version FROM maniac_log('{}')"
    with contextlib.closing(Cluster()) as source, contextlib.closing(duckdb()) as shell:
        source.write(ADD_ORDERS)
        assert shell(versions.format(source.location)) == shell(versions.format(source.store))

    os.mkdir("pruned")
    os.chdir("pruned")
    pruning = "SELECT maniac_retain(0), maniac_gc()"
    with contextlib.closing(Cluster(pruning)) as source, contextlib.closing(duckdb()) as shell:
        source.write(ADD_ORDERS)
        (omission,) = shell(kinds.format(source.location))
        assert "no node of the URL retains them" in omission, omission
        assert shell(kinds.format(source.store)) == []


@case
def smoke_a_tiered_mirror_resumes_with_its_options():
    check_cell(Store, Tiers)


@case(torture="it repeats another case")
def each_target_resumes_from_a_store():
    check_all_targets(Store)


@case
def each_target_resumes_from_a_plain_file():
    check_all_targets(File)


@case(torture="it repeats another case")
def each_target_resumes_from_a_bucket():
    check_all_targets(Bucket)


@case
def each_target_resumes_from_a_cluster():
    check_all_targets(Cluster)


run_case(globals())
