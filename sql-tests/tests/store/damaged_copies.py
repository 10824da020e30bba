"""A copied store with a flipped bit or a cut file gives all commits, an error, or a warning."""

import os
import pathlib
import random
import shutil
import subprocess

from cases import case, run_case
from harness import MANIAC, maniac, maniac_json

ROWS = 40
COUNT = "SELECT count(*) AS n FROM t WHERE a IS NOT NULL"
COPY = pathlib.Path("copy.maniac")


def create_store():
    """Writes a store whose log has commits on both sides of a checkpoint."""
    insert = "INSERT INTO t(a) VALUES ('secret ' || hex(randomblob(300)));"
    script = "CREATE TABLE t(id INTEGER PRIMARY KEY, a);" + insert * 30
    maniac("sql", "shop.maniac", "--create", f"{script} SELECT maniac_checkpoint(); {insert * 10}")


def copy_with(name, content):
    shutil.rmtree(COPY, ignore_errors=True)
    shutil.copytree("shop.maniac", COPY)
    (COPY / name).write_bytes(content)


def count_rows():
    """Returns the number of rows, or None after an error, and the messages."""
    done = subprocess.run([MANIAC, "sql", COPY, COUNT], capture_output=True, text=True)
    assert done.returncode in (0, 1, 3, 4), done
    return None if done.returncode else int(done.stdout.split()[-1]), done.stderr


def kept_bytes(name):
    """Returns a file of the copy, followed by what was cut from it."""
    tails = sorted(COPY.glob("log/*-*.tail"))
    return b"".join(path.read_bytes() for path in [COPY / name, *tails])


def check_damage(positions_per_file):
    seed = int(os.environ.get("MANIAC_SEED", 1))
    print("seed", seed)
    dice = random.Random(seed)
    create_store()
    original = pathlib.Path("shop.maniac")
    outcomes = set()
    for path in sorted(path for path in original.rglob("*") if path.is_file()):
        name = path.relative_to(original)
        content = path.read_bytes()
        used = len(content.rstrip(b"\0"))
        for part in range(positions_per_file if used else 0):
            position = int((part + dice.random()) * used / positions_per_file)
            flipped = bytearray(content)
            flipped[position] ^= 1 << dice.randrange(8)
            for damaged in bytes(flipped), content[:position]:
                is_cut = len(damaged) < len(content)
                copy_with(name, damaged)
                rows, messages = count_rows()
                place = (name, position, is_cut, rows, messages)

                if rows not in (None, ROWS):
                    assert is_cut and "is a copy whose log ends at version" in messages, place
                if path.suffix in (".wals", ".pack"):
                    assert kept_bytes(name).rstrip(b"\0") == damaged.rstrip(b"\0"), place
                outcomes.add({None: "error", ROWS: "all"}.get(rows, "warning"))
    assert outcomes == {"error", "all", "warning"}, outcomes


@case
def smoke_no_damage_loses_commits_silently():
    check_damage(positions_per_file=6)


@case
def no_damage_at_any_part_loses_commits_silently():
    check_damage(positions_per_file=60)


@case
def smoke_a_copy_that_ends_before_its_checkpoint_takes_later_writes():
    create_store()
    (segment,) = pathlib.Path("shop.maniac/log").iterdir()
    content = segment.read_bytes().rstrip(b"\0")
    copy_with(f"log/{segment.name}", content[: len(content) // 3])

    rows, messages = count_rows()
    assert 0 < rows < 30, rows
    assert "its original had reached version 41" in messages, messages
    assert "whose log ended early" in maniac("status", COPY)

    maniac("sql", COPY, "INSERT INTO t(a) VALUES (1);" * ROWS)
    assert count_rows() == (rows + ROWS, "")
    maniac("fsck", COPY)
    maniac("gc", COPY)
    (pack,) = pathlib.Path("shop.maniac/chunks").glob("*.pack")
    assert (COPY / "log" / f"{pack.name}.tail").read_bytes() == pack.read_bytes()

    maniac("sql", COPY, "DELETE FROM t; VACUUM")
    maniac("erase", COPY, "--yes")
    assert maniac_json("status", COPY)["store"]["warning"] is None
    assert not any(b"secret" in path.read_bytes() for path in COPY.rglob("*") if path.is_file())


@case
def smoke_a_copy_without_its_head_keeps_what_is_cut():
    create_store()
    (segment,) = pathlib.Path("shop.maniac/log").iterdir()
    name = f"log/{segment.name}"
    damaged = segment.read_bytes().rstrip(b"\0")[:-20]
    copy_with(name, damaged)
    (COPY / "HEAD").unlink()

    assert count_rows()[0] == ROWS - 1

    assert kept_bytes(name) == damaged
    assert "whose log ended early" in maniac("status", COPY)


run_case(globals())
