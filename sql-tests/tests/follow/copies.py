"""A restored file is the application's file, and no copy is more readable than its source."""

import contextlib
import ctypes
import os
import pathlib
import random
import shutil
import struct
import subprocess
import tempfile

from cases import case, run_case
from following import STORE, catch_up, store
from harness import DIST, MANIAC, Service, connect, duckdb, fails, maniac, maniac_json, value
from monitored import free_port
from polling import eventually

BUCKET = f"file://{os.getcwd()}/bucket"
# These are arbitrary IDs of two users and a group.
OWNER = 4201
GROUP = 4202
OTHER = 4203

os.umask(0o022)
os.chmod(".", 0o755)
os.environ["MANIAC_CACHE_DIR"] = os.path.abspath("cache")


def run(sql, name="app.db"):
    with contextlib.closing(connect(name)) as db:
        db.executescript(sql)


def application(file_mode, name="app.db"):
    """Creates a database with one secret row, and gives the file the permissions `file_mode`."""
    run("CREATE TABLE t(id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, 'secret')", name)
    os.chmod(name, file_mode)


def read(name):
    return pathlib.Path(name).read_bytes()


def mode(name):
    return os.stat(name).st_mode & 0o7777


def owners(name):
    """Returns the pairs of user and group that own a path, or anything under it."""
    paths = [pathlib.Path(name), *pathlib.Path(name).rglob("*")]
    return {(path.stat().st_uid, path.stat().st_gid) for path in paths}


def copies(prefix):
    """Returns the names of plain copies of app.db, made in every way."""
    names = [f"{prefix}-{way}.db" for way in ("command", "function", "bucket", "backup")]
    maniac("follow", "app.db", "--once", "--remote", BUCKET)
    maniac("export", "app.db", names[0])
    with contextlib.closing(store()) as db:
        value(db, "SELECT maniac_export(?)", names[1])
    maniac("restore", BUCKET, names[2])
    maniac("backup", "app.db", f"{prefix}.maniac")
    maniac("restore", f"{prefix}.maniac", names[3])
    return names


def require_root():
    assert os.geteuid() == 0, "only root can act as other users"
    # Other users may be unable to reach the build directory.
    for program in MANIAC, DIST / "maniac.so":
        shutil.copy(program, ".")


def as_user(user, *arguments, groups=(), code=0):
    """Runs the command as another user, checks its exit code, and returns all its output."""
    identity = {"user": user, "group": user, "extra_groups": groups}
    done = subprocess.run(["./maniac", *arguments], capture_output=True, text=True, **identity)
    assert done.returncode == code, done
    return done.stdout + done.stderr


@case
def journal_mode_and_file_mode():
    """Each copy has the bytes, the journal mode and the permissions of the application's file."""
    application(0o644)
    # These parts omit the change counter, and the two fields that describe the last writer.
    compared_parts = slice(0, 24), slice(28, 92), slice(100, None)
    steps = ("delete", 0o644), ("wal", 0o644), ("wal", 0o660), ("delete", 0o660), ("delete", 0o600)

    for version, (journal_mode, file_mode) in enumerate(steps, 1):
        run(f"PRAGMA journal_mode = {journal_mode}")
        os.chmod("app.db", file_mode)

        for name in copies(version):
            assert mode(name) == file_mode, (name, oct(mode(name)))
            for part in compared_parts:
                assert read(name)[part] == read("app.db")[part], (name, part)
        assert catch_up() == version
        assert maniac_json("follow", f"{version}-bucket.db", "--once") == {"version": version}

    maniac("export", "app.db", "old.db", "--at", 2)

    assert read("old.db")[18] == 2, "the header of version 2 says WAL mode"
    assert mode("old.db") == 0o600, "the newest mode counts for old versions"


@case
def a_file_becomes_private():
    application(0o644)
    with Service("follow", "app.db", "--remote", BUCKET):
        eventually(lambda: os.path.exists("bucket/root"))
        assert mode(STORE) == mode("bucket") == 0o755

        os.chmod("app.db", 0o600)

        assert catch_up() == 2
        eventually(lambda: mode(STORE) == mode("bucket") == 0o700)

    # The store stays private when the file becomes readable again.
    os.chmod("app.db", 0o644)
    maniac("follow", "app.db", "--once")
    maniac(
        "sql",
        STORE,
        "SELECT maniac_follow(NULL); INSERT INTO t VALUES (2, 2); SELECT maniac_export('own.db')",
    )
    assert (mode(STORE), mode("own.db")) == (0o700, 0o600), (
        "the file's mode does not count for later data"
    )


@case
def page_checksums():
    """Copies have the checksums of SQLite's checksum VFS, even for pages from the WAL."""

    def with_checksums(data):
        for start in range(0, len(data), 4096):
            one = two = 0
            for x, y in struct.iter_unpack("<II", data[start : start + 4088]):
                one = (one + x + two) % 2**32
                two = (two + y + one) % 2**32
            yield data[start : start + 4088] + struct.pack("<II", one, two)

    script = [".filectrl reserve_bytes 8", "CREATE TABLE t(v); PRAGMA journal_mode = WAL"]
    subprocess.run(["sqlite3", "app.db", *script], check=True, capture_output=True)

    with contextlib.closing(connect()) as db:
        db.execute("INSERT INTO t VALUES (randomblob(3000000))")
        names = copies("checked")

    for name in names:
        assert len(read(name)) > 3000000, name
        assert read(name) == b"".join(with_checksums(read(name))), name

    version = catch_up()
    pathlib.Path("app.db").write_bytes(b"".join(with_checksums(read("app.db"))))
    assert catch_up() == version, "the checksums that a checkpoint adds are no change"


@case
def a_schema_of_another_dialect():
    """A file whose schema SQLite cannot parse is still followed, copied and backed up."""
    application(0o644)
    with Service():
        run("PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = sql || ' RANDOM ROWID'")
        assert maniac_json("log", "app.db")[0]["version"] == 2
        assert maniac_json("status", "app.db")["capture"]["state"] == "following"
    assert all(read(name)[100:] == read("app.db")[100:] for name in copies("foreign"))

    pathlib.Path("maniac.toml").write_text(
        f'[[database]]\nfile = "app.db"\nretention = "3 days"\nremote = "{BUCKET}"'
    )
    with Service("serve", "maniac.toml") as service:
        assert "following" in service.first_line, service.first_line
    maniac("backup", "app.db", BUCKET)

    # Only what needs the schema fails, and that is not called corruption.
    assert "malformed" in maniac("sql", "app.db", "SELECT * FROM sqlite_schema", code=1)
    error = maniac(
        "restore", BUCKET, "drill.maniac", "--options", '{"integrity_check": true}', code=1
    )
    assert "cannot be checked" in error, error
    assert "corrupt" not in error, error


@case
def what_cannot_be_checked_is_not_corrupt():
    """A checked restore names the tables that it cannot check, and still finds real damage."""

    def drill(name):
        command = [MANIAC, "restore", BUCKET, name, "--options", '{"integrity_check": true}']
        maniac("backup", "shop.maniac", BUCKET)
        done = subprocess.run(command, capture_output=True, text=True)
        return done.returncode, done.stderr

    with contextlib.closing(connect()) as db:
        db.create_collation("own", lambda a, b: (a < b) - (a > b))
        db.create_function("twice", 1, lambda x: 2 * x, deterministic=True)
        db.executescript(
            "CREATE TABLE decks(name TEXT COLLATE own UNIQUE); INSERT INTO decks VALUES ('a'), ('b');"
            "CREATE TABLE f(x); CREATE INDEX i ON f(twice(x)); INSERT INTO f VALUES (1);"
            "CREATE TABLE plain(x /*T NU*/); INSERT INTO plain VALUES (NULL)"
        )
    maniac("import", "app.db", "shop.maniac")

    code, errors = drill("sound.maniac")

    assert code == 0, errors
    assert '"decks"' in errors, errors
    assert '"f"' in errors, errors
    assert '"plain"' not in errors, errors
    assert "corrupt" not in errors, errors

    # A violated constraint and a damaged page are both reported as corruption.
    sound = read("app.db")
    for table, damaged in (
        ("plain", sound.replace(b"/*T NU*/", b"NOT NULL")),
        ("decks", sound[:8192] + b"?" + sound[8193:]),
    ):
        pathlib.Path("app.db").write_bytes(damaged)
        maniac("import", "app.db", "shop.maniac")

        code, errors = drill(f"{table}.maniac")

        assert code == 1, errors
        assert errors.startswith("maniac: corrupt:"), errors
        assert table in errors, errors


def commit_pages(uri, pages):
    """Writes pages through the VFS, as a host does that encrypts them."""
    open_flags = 0x46  # SQLITE_OPEN_READWRITE | SQLITE_OPEN_CREATE | SQLITE_OPEN_URI
    # These are opcodes of sqlite3_file_control().
    file_pointer = 7
    sync = 21
    commit_phase_two = 22
    # These are positions in sqlite3_io_methods.
    x_write = 3
    x_lock = 7

    library = ctypes.CDLL("libsqlite3.so.0")
    pointer = ctypes.c_void_p
    db = pointer()
    file = ctypes.POINTER(ctypes.POINTER(pointer))()
    assert library.sqlite3_open_v2(uri.encode(), ctypes.byref(db), open_flags, None) == 0
    assert library.sqlite3_file_control(db, b"main", file_pointer, ctypes.byref(file)) == 0

    def method(index, *types):
        return ctypes.CFUNCTYPE(ctypes.c_int, pointer, *types)(file[0][index])

    lock = method(x_lock, ctypes.c_int)
    write = method(x_write, pointer, ctypes.c_int, ctypes.c_int64)
    for level in 1, 2, 4:  # SHARED, RESERVED, EXCLUSIVE
        assert lock(file, level) == 0
    for index, page in enumerate(pages):
        assert write(file, page, len(page), index * len(page)) == 0
    for opcode in sync, commit_phase_two:
        assert library.sqlite3_file_control(db, b"main", opcode, None) == 0
    assert library.sqlite3_close(db) == 0


@case
def encrypted_pages_are_not_edited():
    noise = random.Random(1).randbytes
    for number, prefix in enumerate([noise(18), b"SQLite format 3\0\x10\0"]):
        uri = f"{number}.maniac?vfs=maniac"
        for branch in "main", "main", "try":
            if branch == "try":
                run("SELECT maniac_branch_create('try')", uri)
            # These bytes would mean a WAL and page checksums.
            pages = [prefix + b"\2\2\x08" + noise(4075), noise(4096)]
            commit_pages(f"file:{uri}&branch={branch}", pages)
            if branch == "main":
                main = pages

        for call in "maniac_merge('try')", "maniac_reset(1)", "maniac_push('origin')":
            fails(lambda: run(f"SELECT {call}", uri), "SQLCipher")

        run(f"SELECT maniac_export('{number}.db')", uri)
        assert read(f"{number}.db") == b"".join(main)


@case
def files_of_other_programs_stay():
    application(0o644)
    maniac("follow", "app.db", "--once", "--remote", BUCKET)
    maniac("push", "app.db", "origin")

    for name, command in (
        *(
            (f"new.db{suffix}", ["export", "app.db", "new.db"])
            for suffix in ("-wal", "-shm", "-journal")
        ),
        ("new.maniac.cloning/notes", ["clone", "origin", "new.maniac"]),
        (".new.maniac.restore/notes", ["restore", BUCKET, "new.maniac"]),
        (".new.maniac.tags/notes", ["restore", BUCKET, "new.maniac", "--at", "tag"]),
    ):
        pathlib.Path(name).parent.mkdir(exist_ok=True)
        pathlib.Path(name).write_text("kept")

        error = maniac(*command, code=1)

        assert "move it away" in error
        assert read(name) == b"kept"
        os.remove(name)

    # An export does not write through a dangling symbolic link.
    os.symlink("nowhere", "new.db")
    assert "exists" in maniac("export", "app.db", "new.db", code=1)
    assert not os.path.exists("nowhere")


@case
def copies_are_private():
    application(0o600)
    for empty in "volume", "bucket", "prepared.maniac":
        os.mkdir(empty)
    pathlib.Path("old.jsonl").touch()

    # Copy the private file in every way, both to new paths and to those that exist.
    copies("private")
    maniac("follow", "app.db", "--store", "volume", "--once")
    run("SELECT maniac_follow('app.db'), maniac_backup('backup')", "followed.maniac?vfs=maniac")
    run(
        "SELECT maniac_import('app.db'), maniac_export('exported.db')", "imported.maniac?vfs=maniac"
    )
    duckdb("CALL maniac_attach('app.db', store_dir := 'attached')")
    maniac("push", "app.db", "origin")
    maniac("clone", "origin", "clone.maniac")
    assert "secret" in maniac("sql", BUCKET, "SELECT v FROM t")
    for name in "restored.maniac", "prepared.maniac":
        run(f"SELECT maniac_restore('{BUCKET}', '{name}')", ":memory:")
    for name in "old.jsonl", "new.jsonl":
        maniac("publish", "app.db", name, "--once")

    (replica,) = pathlib.Path("cache").glob("*.maniac")
    assert [name for name in [*os.listdir(), replica] if mode(name) & 0o077] == ["cache"]

    # A directory that others use is refused, and keeps its permissions.
    os.makedirs("./shared/photos")
    os.mkdir("tmp")
    os.chmod("tmp", 0o1777)
    for folder, unchanged in ("shared", 0o755), ("tmp", 0o1777):
        error = maniac("backup", "imported.maniac", f"file://{os.getcwd()}/{folder}", code=1)
        assert "could read this copy" in error
        assert mode(folder) == unchanged
        assert not os.path.exists(f"{folder}/root")


@case
def a_private_directory():
    """A file that only its directory protects has private copies outside that directory."""
    os.mkdir("home", 0o700)
    application(0o644, "home/app.db")

    maniac("follow", "home/app.db", "--once", "--remote", BUCKET)
    maniac("follow", "home/app.db", "--once", "--store", "outside")
    for name in "home/copy.db", "copy.db":
        maniac("export", "home/app.db", name)

    assert mode("bucket") == 0o700
    assert mode("outside") == 0o700
    assert mode("copy.db") == 0o600
    assert mode("home/copy.db") == 0o644

    # A copy in another private directory gets the file's own mode, whatever the umask is.
    os.umask(0o077)
    with tempfile.TemporaryDirectory(dir="/tmp") as target:
        for directory_mode, file_mode in (0o700, 0o644), (0o755, 0o600):
            os.chmod(target, directory_mode)
            for command in "restore", "export":
                name = f"{target}/{command}{directory_mode}.db"
                maniac(command, BUCKET, name)
                assert mode(name) == file_mode, name


@case
def root_keeps_the_owner_as_root():
    require_root()
    os.umask(0o077)
    application(0o640)
    os.chown("app.db", OWNER, GROUP)

    names = copies("root")
    run("INSERT INTO t VALUES (2, randomblob(20000000))")
    maniac("sql", "app.db", "SELECT maniac_checkpoint(); SELECT maniac_wait_remote()")
    run("SELECT maniac_follow('app.db')", "followed.maniac?vfs=maniac")
    maniac("push", "followed.maniac", "origin")
    maniac("clone", "origin", "clone.maniac")
    run("DELETE FROM t WHERE id = 2")
    maniac("publish", "app.db", "events", "--once")

    for name in (
        *names,
        STORE,
        "bucket",
        "root.maniac",
        "followed.maniac",
        "origin",
        "clone.maniac",
        "events",
    ):
        assert owners(name) == {(OWNER, GROUP)}, name

    # The owner can continue where root has stopped.
    run("INSERT INTO t VALUES (3, 3)")
    as_user(OWNER, "follow", "app.db", "--once", "--remote", BUCKET)

    # Like object storage, this folder says nothing about the owner.
    shutil.copytree("bucket", "moved")
    maniac("restore", f"file://{os.getcwd()}/moved", "new.db")
    assert owners("new.db") == owners("new.db.maniac") == {(OWNER, GROUP)}
    assert mode("new.db") == 0o640

    duckdb("CALL maniac_attach('app.db', store_dir := 'attached')")
    assert owners("attached") == {(OWNER, GROUP)}


@case
def root_gives_nothing_else_away_as_root():
    require_root()
    os.mkdir("home")
    os.chown("home", OWNER, GROUP)
    application(0o600)

    # Copies of root's file stay root's, even in a user's directory.
    maniac(
        "follow",
        "app.db",
        "--once",
        "--store",
        "home/store",
        "--remote",
        f"file://{os.getcwd()}/home/bucket",
    )
    maniac("export", "home/store", "home/copy.db")
    maniac("backup", "home/store", "home/backup")
    assert all(owners(f"home/{name}") == {(0, 0)} for name in os.listdir("home"))

    # A user's symbolic link does not make root give its target away.
    application(0o644, "home/app.db")
    os.chown("home/app.db", OWNER, GROUP)
    os.mkdir("system")
    os.symlink("../system", "home/app.db.maniac")
    maniac("follow", "home/app.db", "--once")
    assert owners("system") == {(0, 0)}


@case
def a_node_without_tls_serves_only_its_user_as_root():
    require_root()
    os.chmod(".", 0o777)
    os.environ["MANIAC_CACHE_DIR"] = tempfile.mkdtemp(dir=".")
    os.chown(os.environ["MANIAC_CACHE_DIR"], OTHER, OTHER)
    maniac("sql", "shop.maniac", "--create", "CREATE TABLE t AS SELECT 'secret' AS v")
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    query = "sql", f"maniac://{addresses[0]}/main", "SELECT v FROM t"

    with (
        Service("cluster", "create", "shop.maniac", "--id", "1", "--listen", addresses[0]),
        Service(
            "cluster",
            "start",
            "b.maniac",
            "--join",
            addresses[0],
            "--id",
            "2",
            "--listen",
            addresses[1],
        ),
    ):
        assert "secret" not in as_user(OTHER, *query, code=1)
        os.environ["MANIAC_CACHE_DIR"] = os.path.abspath("cache")
        assert "secret" in maniac(*query)
        assert mode("b.maniac") == 0o700


@case
def other_users_as_root():
    """The file's group can read the status, and no user's copy is open to another group."""
    require_root()
    os.chmod(".", 0o777)
    application(0o640)
    os.chown("app.db", OWNER, GROUP)

    with Service():
        assert "(following," in as_user(OTHER, "status", "app.db", groups=[GROUP])
        assert "Permission denied" in as_user(OTHER, "status", "app.db", code=4)
    assert "(stopped," in as_user(OTHER, "status", "app.db", groups=[GROUP], code=3)

    # A copy keeps the group's access only if its maker is a member of the group.
    for user, groups, group, modes in (
        (OTHER, [GROUP], GROUP, [0o750, 0o640]),
        (OWNER, [], OWNER, [0o700, 0o600]),
    ):
        names = f"{user}.maniac", f"{user}.db"
        as_user(user, "follow", "app.db", "--once", "--store", names[0], groups=groups)
        as_user(user, "export", *names, groups=groups)
        assert [(os.stat(name).st_gid, mode(name)) for name in names] == [
            (group, bits) for bits in modes
        ]

    # A user cannot make another user's directory private, so it is refused as a store.
    os.mkdir("volume")
    os.chmod("volume", 0o777)
    error = as_user(OWNER, "follow", "app.db", "--once", "--store", "volume", code=1)
    assert "could read this copy" in error
    assert not os.listdir("volume")


run_case(globals())
