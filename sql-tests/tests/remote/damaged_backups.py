"""Damages one file of a store, or one object of its bucket, beside a writing application.

The application must see no error. After the next repair, or the remedy that a refusal names, a new
disk must get every row. MANIAC_SEED chooses the files, the offsets and the encryption.
MANIAC_TRIALS is a regular expression that selects trials by name, such as `store/HEAD:flip`.
"""

import contextlib
import os
import random
import re
import shutil
import subprocess
import traceback
from signal import SIGTERM, SIGUSR1

from cases import case, run_case
from deploying import HOME, Disk, Instance, restored
from following import STORE, create
from harness import MANIAC, connect, contents, maniac, value
from polling import eventually

BUCKET = HOME / "backups/app"
SEED = os.environ.get("MANIAC_SEED", "1")
#: Each kind is a file, or a directory of files. An archive is missing: it needs 4,096 log slices.
KINDS = {
    "store": "log chunks catalog HEAD LOCK KEY REMOTE SHIPPED LEASE RESERVE SOURCE FOLLOWER RESUME".split(),
    "bucket": "root lease lock index log catalog chunks".split(),
}
TRIALS = [
    f"{side}/{kind}:{how}"
    for side in KINDS
    for kind in KINDS[side]
    for how in ("flip", "shorten", "delete")
]


def damage(path, how, rng):
    """Returns what it has done. Raises FileNotFoundError if the service is replacing the file."""
    if path.is_dir():
        files = sorted(
            file
            for file in path.rglob("*")
            if file.is_file() and not re.search(r"#|\.new$", file.name)
        )
        # Older indexes and manifests may be obsolete.
        path = files[-1] if path.name in ("index", "catalog") else rng.choice(files)
    # Zeros at the end are reserved space.
    data = path.read_bytes().rstrip(b"\0") or b"\0"
    offset = rng.randrange(len(data))
    if how == "delete":
        path.unlink()
    elif how == "shorten":
        os.truncate(path, offset)
    else:
        with path.open("r+b") as file:
            flipped = data[offset] ^ (1 << rng.randrange(8))
            os.pwrite(file.fileno(), bytes([flipped]), offset)
    return f"{how} {path} at {offset} of {len(data)}"


def prepare(disk, rng):
    """Returns a connection to a file whose store and bucket have a checkpoint and a log after it."""
    db = create(name=disk.file)
    db.execute("CREATE TABLE cold(n, padding)")
    for rows in 300, 40:
        db.execute("BEGIN")
        db.executemany(
            "INSERT INTO cold VALUES (0, ?)", [[rng.randbytes(3900)] for _ in range(rows)]
        )
        db.execute("COMMIT")
        value(db, "PRAGMA wal_checkpoint(TRUNCATE)")
        if rows == 300:
            # Without the beginning of the log, the bucket needs the checkpoint.
            maniac("follow", disk.file, "--once", "--retention", "0 seconds")
            maniac("sql", disk.file, "SELECT maniac_checkpoint(); SELECT maniac_gc()")
        maniac("follow", disk.file, "--remote", disk.url, "--once", "--retention", "7 days")
    assert set(os.listdir(disk.path / STORE)) <= set(KINDS["store"]), os.listdir(disk.path / STORE)
    assert set(os.listdir(BUCKET)) - {"probe"} == set(KINDS["bucket"]), os.listdir(BUCKET)
    return db


def commit(instance):
    """Makes the application commit, and waits until it has."""
    before = instance.commits()
    instance.signal(SIGUSR1).until(lambda: instance.commits() > before)


def is_uploaded(instance):
    with contextlib.suppress(AssertionError):
        return instance.commits() <= restored()


def attempt(disk, *arguments):
    """Runs a `maniac` command on a disk, prints its outcome, and returns the finished process."""
    done = subprocess.run(
        [MANIAC, *arguments], cwd=disk.path, input="", capture_output=True, text=True, timeout=120
    )
    print(*arguments, "->", done.returncode, done.stderr)
    return done


def start(disk, *flags):
    options = '{"lease_timeout": "3 seconds"}'
    return attempt(
        disk, "run", "app.db", "--remote", disk.url, "--options", options, *flags, "--", "true"
    )


def damage_while_running(instance, db, name, rng):
    """Damages what the trial names, and asserts that the application continues to commit."""
    side, kind, how = re.split("[/:]", name)
    path = (BUCKET if side == "bucket" else instance.disk.path / STORE) / kind
    instance.started().until(lambda: is_uploaded(instance))
    commit(instance)

    print(eventually(lambda: damage(path, how, rng), retried=FileNotFoundError))
    # To record this, the capture reads its copy of almost every page.
    db.execute("UPDATE cold SET n = 1 WHERE rowid % 10")
    commit(instance)
    if side == "store":
        instance.until(
            lambda: is_uploaded(instance) or "maniac: error" in instance.errors.read_text()
        )
    elif how != "delete":
        # A start only lists the objects, which need not show this.
        attempt(instance.disk, "verify", "app.db")
    commit(instance)

    before = instance.commits()
    instance.signal(SIGTERM).process.wait(120)
    assert len(instance.commits() - before) == 1
    assert "Traceback" not in instance.errors.read_text()


def trial(name):
    """Damages a backup, repairs it, and compares the old disk and a new one with the rows."""
    rng = random.Random(f"{SEED} {name}")
    disk = Disk()
    shutil.rmtree(BUCKET, ignore_errors=True)
    os.environ.pop("MANIAC_KEYFILE", None)
    if rng.random() < 0.3 or "KEY" in name:
        (HOME / "key").write_bytes(rng.randbytes(32))
        os.environ["MANIAC_KEYFILE"] = str(HOME / "key")

    with contextlib.closing(prepare(disk, rng)) as db:
        instance = Instance(disk=disk)
        try:
            damage_while_running(instance, db, name, rng)
        finally:
            instance.process.kill()
            print(instance.errors.read_text(), "->", instance.process.wait())
        assert {v for (v,) in db.execute("SELECT v FROM t")} == instance.commits()
        expected = contents(db)

    # The next start repairs the backup, or refuses and names a remedy that works.
    refusal = start(disk)
    if "move that store away" in refusal.stderr:
        # Without its file SOURCE, the store looks like one to which the application has moved.
        (disk.path / STORE).rename(disk.path / "old.maniac")
        refusal = start(disk)
    if refusal.returncode:
        if "maniac follow --replace" in refusal.stderr:
            remedy = attempt(disk, "follow", "app.db", "--replace", "--once")
        else:
            assert "--rebuild-store" in refusal.stderr, "the refusal names no remedy"
            remedy = start(disk, "--rebuild-store")
        assert remedy.returncode == 0, "the remedy fails"
        assert start(disk).returncode == 0, "the remedy fails"

    new_disk = Disk()
    assert start(new_disk).returncode == 0, "a new disk does not start"
    for file in disk.file, new_disk.file:
        with contextlib.closing(connect(file)) as db:
            assert contents(db) == expected, f"{file} differs"
            assert value(db, "PRAGMA integrity_check") == "ok", f"{file} differs"


def run_trials(names):
    """Runs every trial, and then reports the transcripts of those that have failed."""
    failures = []
    for number, name in enumerate(names):
        with (
            open(f"trial{number}.txt", "w+", buffering=1) as transcript,
            contextlib.redirect_stdout(transcript),
        ):
            try:
                trial(name)
            except Exception:
                transcript.seek(0)
                failures.append(
                    f"MANIAC_SEED={SEED} MANIAC_TRIALS={name}\n{transcript.read()}{traceback.format_exc()}"
                )
    assert names, "no trial was selected"
    assert not failures, "\n".join(failures)


@case
def a_damaged_pack_or_key_file_loses_no_row():
    """A damaged pack or a lost key file loses no row."""
    run_trials(["store/chunks:shorten", "store/KEY:delete", "bucket/chunks:delete"])


@case(torture="takes minutes; make torture runs this")
def each_kind_of_file_and_object_is_repaired():
    """No kind of damage to any kind of file or object loses a row."""
    run_trials([name for name in TRIALS if re.search(os.environ.get("MANIAC_TRIALS", ""), name)])


run_case(globals())
