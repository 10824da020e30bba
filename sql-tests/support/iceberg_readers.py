"""Helpers for the tests of Iceberg: readers, and the comparison of what they read with SQLite.

The readers are installed for the Python of .venv, whose sqlite3 may lack extensions, so apsw writes.
The programs that import this take two arguments: the SQLite extension, and the name of a case.
"""

import collections
import contextlib
import datetime
import decimal
import os
import pathlib
import sys
import warnings

import apsw

from hosts import PACKAGE, TOOLS

ROOT = pathlib.Path(__file__).resolve().parent.parent.parent
DIST = pathlib.Path(sys.argv[1]).parent
sys.path[:0] = [
    str(ROOT / folder) for folder in (".venv/hosts/iceberg", ".venv/hosts/sail", PACKAGE, "tools")
]
warnings.filterwarnings("ignore", module="pyspark")

from pyiceberg.catalog.rest import RestCatalog

DUCKLAKE = f"LOAD '{TOOLS}/ducklake.duckdb_extension'"
#: The statements that attach the lake. MANIAC_LAKE selects another catalog, or a bucket.
LAKE = os.environ.get(
    "MANIAC_LAKE", f"{DUCKLAKE}; ATTACH 'ducklake:lake.ducklake' AS lake (DATA_PATH 'lake files')"
)
S3 = {"s3.access-key-id": "test", "s3.secret-access-key": "test", "s3.region": "us-east-1"}
PROPERTIES = {}
if "S3_ADDRESS" in os.environ:
    PROPERTIES = {**S3, "s3.endpoint": "http://" + os.environ["S3_ADDRESS"]}

_loader = apsw.Connection(":memory:")
_loader.enable_load_extension(True)
_loader.load_extension(sys.argv[1])


def open_store(name, parameters=""):
    flags = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI
    return apsw.Connection(f"file:{name}.maniac?vfs=maniac{parameters}", flags)


def rows(db, sql, *parameters):
    return db.execute(sql, parameters).fetchall()


def head(db):
    return rows(db, "SELECT maniac_head()")[0][0]


def numbers(count):
    return f"(WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {count}) SELECT i FROM s)"


def start_duckdb(lake=LAKE):
    """Returns a function that runs SQL in this process, and the URL of its REST catalog."""
    import duckdb

    connection = duckdb.connect("olap.db", config={"allow_unsigned_extensions": "true"})

    def run(sql):
        return connection.execute(sql).fetchall()

    run(f"SET enable_progress_bar = false; LOAD '{DIST}/maniac.duckdb_extension'; {lake}")
    url = run("CALL maniac_iceberg_serve(port := 0)")[0][0]
    return run, url


def refused(run, sql, *texts):
    """Asserts that `run` fails for `sql` with a message that has all the texts."""
    try:
        run(sql)
    except Exception as error:
        assert all(text in str(error) for text in texts), error
    else:
        raise AssertionError(f"no error with {texts}")


def tuples(arrow):
    """Returns the rows of an Arrow table."""
    return list(zip(*(column.to_pylist() for column in arrow.columns)))


class PyIceberg:
    name = "PyIceberg 0.12.0"

    def __init__(self, url):
        self.catalog = RestCatalog("ice", uri=url, **PROPERTIES)

    def table(self, mirror, table):
        return self.catalog.load_table((mirror, table))

    def read(self, mirror, table, where="true"):
        scan = self.table(mirror, table).scan(row_filter=where.replace("DATE ", ""))
        return tuples(scan.to_arrow())


class Sail:
    name = "Sail 0.7.2"

    def __init__(self, url):
        os.environ.update(SAIL_CATALOG__DEFAULT_CATALOG="ice", RUST_LOG="error")
        os.environ["SAIL_CATALOG__LIST"] = f'[{{type="iceberg-rest",name="ice",uri="{url}"}}]'
        from pysail.spark import SparkConnectServer
        from pyspark.sql import SparkSession

        self.server = SparkConnectServer("127.0.0.1", 0)
        self.server.start()
        port = self.server.listening_address[1]
        self.session = SparkSession.builder.remote(f"sc://127.0.0.1:{port}").getOrCreate()

    def read(self, mirror, table, where="true"):
        result = self.session.sql(f"SELECT * FROM ice.`{mirror}`.`{table}` WHERE {where}")
        return tuples(result.toArrow())


class Spark:
    """Reads through the catalog `ice`, which is the REST server."""

    name = "Spark 3.5.7 with Iceberg 1.10.2"

    def __init__(self, url):
        home = ROOT / ".venv/hosts/spark"
        sys.path[sys.path.index(str(ROOT / ".venv/hosts/sail"))] = str(home)
        java = min(pathlib.Path("/usr/lib/jvm").glob("*17*/bin/java")).parent.parent
        os.environ.update(
            JAVA_HOME=str(java), SPARK_HOME=str(home / "pyspark"), SPARK_LOCAL_IP="127.0.0.1"
        )
        from pyspark.sql import SparkSession

        jars = [
            jar
            for folder in (home, home / "older")
            for jar in folder.glob("*/jars/iceberg-spark-runtime-3.5_2.12-*")
        ]
        settings = {
            "spark.driver.extraClassPath": ":".join(map(str, jars)),
            "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
            "spark.ui.enabled": "false",
            "spark.ui.showConsoleProgress": "false",
            "spark.sql.catalog.ice": "org.apache.iceberg.spark.SparkCatalog",
            "spark.sql.catalog.ice.type": "rest",
            "spark.sql.catalog.ice.uri": url,
            "spark.sql.catalog.ice.cache-enabled": "false",
            # Spark opens directories through this catalog, which would otherwise need Hive.
            "spark.sql.catalog.default_iceberg": "org.apache.iceberg.spark.SparkCatalog",
            "spark.sql.catalog.default_iceberg.type": "hadoop",
            "spark.sql.catalog.default_iceberg.warehouse": "warehouse",
        }
        self.session = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()

    def load(self, mirror, table, metadata=None):
        suffix = f".{metadata}" if metadata else ""
        return self.session.table(f"ice.`{mirror}`.`{table}`{suffix}")

    def read(self, mirror, table, where="true"):
        condition = where.replace("TIMESTAMP ", "TIMESTAMP_NTZ ")
        spark_rows = self.load(mirror, table).where(condition).collect()
        return [
            [bytes(value) if isinstance(value, bytearray) else value for value in row]
            for row in spark_rows
        ]


class SparkOnDirectories(Spark):
    name = f"{Spark.name}, by directory"

    def __init__(self, spark, pyiceberg):
        self.session = spark.session
        self.pyiceberg = pyiceberg

    def load(self, mirror, table, metadata=None):
        directory = self.pyiceberg.table(mirror, table).location()
        suffix = f"#{metadata}" if metadata else ""
        return self.session.read.format("iceberg").load(directory + suffix)


class Trino:
    name = "Trino 434"

    def __init__(self, cluster):
        self.cluster = cluster

    def read(self, mirror, table, where="true"):
        return self.cluster.query(f'SELECT * FROM ice."{mirror}"."{table}" WHERE {where}')


def comparable(value):
    """Returns a value in the form in which the tests store it in SQLite."""
    if isinstance(value, datetime.date):
        return str(value)
    return float(value) if isinstance(value, decimal.Decimal) else value


def assert_rows(found, expected, context):
    """Asserts that two results have the same rows, in any order."""
    found = collections.Counter(tuple(map(comparable, row)) for row in found)
    expected = collections.Counter(tuple(map(comparable, row)) for row in expected)
    assert found == expected, (
        f"{context}: {list(found - expected)[:3]} instead of {list(expected - found)[:3]}"
    )


def version_of(snapshot):
    return int(snapshot.summary["maniac.version"])


def assert_snapshot(table, name, snapshot, store="shop"):
    """Compares a snapshot's columns and rows with SQLite at the version in its summary."""
    arrow = table.scan(snapshot_id=snapshot.snapshot_id).to_arrow()
    with contextlib.closing(open_store(store, f"&at={version_of(snapshot)}")) as past:
        stored = rows(past, f'SELECT * FROM "{name}"')
        columns = rows(past, "SELECT name FROM pragma_table_info(?)", name)
        assert arrow.column_names == [column for (column,) in columns], (name, arrow.column_names)
        # A column that has been widened to text shows its numbers as text.
        is_text = ["string" in str(field.type) for field in arrow.schema]
        expected = [
            [str(v) if text and v is not None else v for v, text in zip(row, is_text)]
            for row in stored
        ]
    assert_rows(tuples(arrow), expected, f"{name} at version {version_of(snapshot)}")


def assert_snapshots(table, name, store="shop"):
    assert table.snapshots(), name
    for snapshot in table.snapshots():
        assert_snapshot(table, name, snapshot, store)


def entries(table):
    """Returns the data files and the delete files of the current snapshot."""
    manifests = table.current_snapshot().manifests(table.io)
    files = [
        entry.data_file
        for manifest in manifests
        for entry in manifest.fetch_manifest_entry(table.io)
    ]
    data_files = [file for file in files if file.content == 0]
    delete_files = [file for file in files if file.content == 1]
    return data_files, delete_files


def copies(table):
    """Returns the data files that are not the lake's own."""
    return [file.file_path for file in entries(table)[0] if ".iceberg/" in file.file_path]


def assert_no_garbage(run):
    """Checks that after a full cleanup the publisher's files are exactly those that are pinned."""
    [(path,)] = run("SELECT data_path FROM ducklake_settings('lake')")
    stored = {file.removeprefix(path) for (file,) in run(f"FROM glob('{path}*.iceberg/**')")}
    query = "SELECT path FROM __ducklake_metadata_lake.maniac_iceberg_files WHERE is_own = 1"
    pinned = {file for (file,) in run(query)}
    assert stored == pinned, (stored - pinned, pinned - stored)
