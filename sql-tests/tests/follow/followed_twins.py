"""A random application runs alone, and again while a capture is frozen, killed and restarted.

Results, errors and remaining files must be equal, except for the row that a checkpoint returns. The
versions must be states that the application has committed, in their order. A capture that says it
is current must have the last one. MANIAC_SEED selects the operations.
"""

import bisect
import collections
import concurrent.futures
import contextlib
import itertools
import os
import pathlib
import random
import signal
import subprocess
import sys
import threading

from cases import case, run_case
from following import STORE, WITHOUT_INOTIFY, catch_up, store
from harness import IS_PORTABLE, MANIAC, ROOT, connect, value
from twin_application import digest

SEED = int(os.environ.get("MANIAC_SEED", 1))
RUNS = 10 * int(os.environ.get("MANIAC_SCALE", 1))


def run(number, modes, directory, states="", before_exit=lambda mode: None):
    """Returns the lines that one run prints, and the files that it leaves."""
    library, python = random.Random(f"{SEED} {number}").choice(
        [("sqlite3", sys.executable), ("apsw", ROOT / ".venv/bin/python")]
    )
    command = [
        python,
        ROOT / "sql-tests/tests/follow/twin_application.py",
        library,
        f"{number} {SEED}",
        modes,
        states,
    ]
    with subprocess.Popen(
        command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        lines = []
        while not (line := process.stdout.readline()).startswith("end"):
            assert line, "the application has failed"
            lines.append(line)
        before_exit(line.split()[1])
    return lines + sorted(name for name in os.listdir(directory) if "maniac" not in name)


class DisturbedCapture:
    """A capture that can be suspended and killed. Every other start has stalls.c preloaded."""

    def __init__(self, prefix):
        self.command = [*prefix, MANIAC, "follow", "app.db"]
        subprocess.run(
            [
                "cc",
                "-shared",
                "-fPIC",
                "-o",
                "../stalls.so",
                ROOT / "sql-tests/tests/follow/stalls.c",
            ],
            check=True,
        )
        self.environments = itertools.cycle(
            [os.environ | {"LD_PRELOAD": "../stalls.so"}, os.environ]
        )
        self.start()

    def start(self):
        self.process = subprocess.Popen(
            self.command, stderr=subprocess.DEVNULL, env=next(self.environments)
        )

    def stop(self):
        self.process.kill()
        self.process.wait()

    def disturb(self, dice, done):
        """Chooses one kind of disturbance, and repeats it until the event `done` is set."""
        kind = dice.choice(["none", "none", "stutter", "stutter", "freeze", "kill"])
        if kind == "none":
            return

        longest_interval = 0.004 if kind == "stutter" else 0.08
        while not done.wait(dice.random() * longest_interval):
            if kind == "kill" or self.process.poll() is not None:
                self.stop()
                self.start()
            else:
                self.process.send_signal(signal.SIGSTOP)
                # A stutter is brief, and a freeze lasts until the run is done.
                timeout = dice.random() * 0.004 if kind == "stutter" else None
                done.wait(timeout)
                self.process.send_signal(signal.SIGCONT)


class RestartedCapture(DisturbedCapture):
    """Mostly stops in order, so that the next one can skip the comparison."""

    def start(self):
        with open("../capture.log", "a") as log:
            self.process = subprocess.Popen(
                self.command, stderr=log, env=next(self.environments) | {"MANIAC_LOG": "info"}
            )

    def disturb(self, dice, done):
        while not done.wait(dice.random() * 0.25):
            self.process.send_signal(dice.choice([signal.SIGTERM] * 5 + [signal.SIGKILL]))
            self.process.wait()
            done.wait(dice.choice([0, 0, 0.1]))
            self.start()


def check_restarts(modes, prefix=()):
    """Runs check() with a capture that restarts. It must resume, and never do so wrongly."""
    os.environ["TWIN_RESTARTS"] = "1"
    check(modes, prefix, RestartedCapture)

    # On a slow machine, these may be the only restarts that succeed.
    connect().executescript("SELECT count(*) FROM t").connection.close()
    with open("../capture.log", "a") as log:
        for _ in range(2):
            subprocess.run(
                [*prefix, MANIAC, "follow", "app.db", "--once"],
                check=True,
                stderr=log,
                env=os.environ | {"MANIAC_LOG": "info"},
            )

    log = pathlib.Path("../capture.log").read_text()
    print(log.count("resuming"), "of", log.count("following started"), "starts have resumed")
    assert "resuming" in log
    assert "differs from its store" not in log
    assert "checked in full" not in log


def check(modes, prefix=(), capture_type=DisturbedCapture):
    """Compares the twins in each run, and then the store's versions with the committed states."""
    for directory in "oracle", "alone", "followed":
        os.mkdir(directory)
    os.chdir("followed")
    dice = random.Random(SEED)
    # These are the digests of all committed states, and their number at the end of each run.
    states = []
    run_ends = []

    def twins(number, before_exit=lambda mode: None):
        """Runs the application without a capture, and returns a function that runs its twin."""
        for line in run(number, modes, "../oracle", "states"):
            if line.startswith("state"):
                states.append(line.split()[1])
        run_ends.append(len(states))
        expected = run(number, modes, "../alone")

        def find_differences():
            actual = run(number, modes, ".", "", before_exit)
            return [pair for pair in zip(expected, actual, strict=True) if pair[0] != pair[1]]

        return find_differences

    def assert_current():
        catch_up()
        with contextlib.closing(store()) as db:
            assert digest(db) == states[-1], f"the store is stale or wrong after run {number}"

    def before_exit(mode):
        done.set()
        disturbance.result()
        # Nothing proves the state of a file that stays locked and has no journal file.
        if dice.random() < 0.5 and (
            os.path.exists("app.db-wal") or (mode != "memory" and os.path.exists("app.db-journal"))
        ):
            assert_current()

    # The first run creates the file that is followed.
    find_differences = twins(0)
    assert not find_differences()
    subprocess.run([*prefix, MANIAC, "follow", "app.db", "--once"], check=True)

    # The application behaves the same beside a capture that is disturbed.
    capture = capture_type(prefix)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        try:
            for number in range(1, RUNS):
                done = threading.Event()
                find_differences = twins(number, before_exit)
                disturbance = pool.submit(capture.disturb, random.Random(dice.random()), done)
                differences = find_differences()
                assert not differences, (number, differences[:3])
                if dice.random() < 0.5:
                    assert_current()
            assert_current()
        finally:
            done.set()
            pool.shutdown()
            capture.stop()
    assert os.path.exists("../stalled"), "no capture was stalled"

    # The versions are committed states, in their order.
    log = store().execute("SELECT version, kind FROM maniac_log").fetchall()
    position = 0
    for version, kind in log:
        name = f"version {version} ({kind}, after state {position} of run {bisect.bisect(run_ends, position)})"
        with contextlib.closing(connect(f"{STORE}?vfs=maniac&at={version}")) as db:
            assert value(db, "PRAGMA integrity_check") == "ok", f"{name} is corrupt"
            state = digest(db)
            assert state in states[position:], f"{name} was never committed"
        position = states.index(state, position)

    counts = collections.Counter(kind for _, kind in log)
    print(len(set(states)), "states,", dict(counts))
    # A capture that polls can miss every journal that is deleted, and then records comparisons.
    has_polled_for_journals = IS_PORTABLE and modes == "delete" and len(log) > 1
    assert counts["transaction"] > 0 or capture_type is RestartedCapture or has_polled_for_journals


@case
def random_twins_have_a_wal():
    check("wal")


@case
def random_twins_have_a_rollback_journal():
    check("delete")


@case
def random_twins_switch_modes():
    check("wal,delete,truncate,persist,memory")


@case
def random_twins_have_no_file_events_in_a_namespace():
    check("wal,wal,delete,truncate", WITHOUT_INOTIFY)


@case
def random_twins_restart_their_capture():
    check_restarts("wal,wal,delete,truncate")


@case(torture="it repeats a test in another configuration; `make torture` runs it")
def random_twins_restart_without_file_events_in_a_namespace():
    check_restarts("wal,wal,delete", WITHOUT_INOTIFY)


run_case(globals())
