"""Undoes mistakes in real programs, and compares each result with a replay without the mistake.

A case names a program, such as `trac` for mistakes/in_trac.py. `trac.batch_edit` runs one mistake.
The test runs `maniac revert --apply`, and after a conflict the command that the output suggests.
If there is none, a scenario may state the options that its user would choose.
"""

import collections
import contextlib
import importlib
import os
import pathlib
import re
import shlex
import subprocess
import sys

from cases import case, run_case
from harness import MANIAC, ROOT, Service, connect, contents, value

sys.path[1:1] = [str(ROOT / ".venv/hosts" / name) for name in ("orms", "programs")]

COLUMNS = 100
ENVIRONMENT = {
    **os.environ,
    "COLUMNS": str(COLUMNS),
    "PATH": f"{MANIAC.parent}:{os.environ['PATH']}",
}
SUGGESTION = re.compile(r"^  (maniac revert(?:.*\\\n)*.*)\s*\Z", re.MULTILINE)
AT_ONCE = "at once"
SUGGESTED = "by the suggestion"
CHOSEN = "by a choice"
REFUSED = "refused"
WRONG = "WRONG"
OUTCOMES = AT_ONCE, SUGGESTED, CHOSEN, REFUSED, WRONG
# The command's exit code for a conflict.
CONFLICT = 3


class Undo:
    """The commands that undo one mistake in a followed file."""

    def __init__(self, file):
        self.file = file
        self.range = self.options = self.transcript = ""
        #: The promises that a command has broken, whatever the outcome is.
        self.faults = []

    def version(self):
        """Captures the file's latest commits, and returns the resulting version."""
        with contextlib.closing(connect(f"{self.file}.maniac?vfs=maniac&mode=rw")) as db:
            return value(db, "SELECT maniac_follow(?)", self.file)

    def snapshot(self):
        with contextlib.closing(connect(self.file)) as db:
            return self.version(), contents(db)

    def record(self, mistake):
        """Makes the mistake, and remembers the range of its versions."""
        start = self.version()
        mistake()
        self.range = f"{start}..{self.version()}"

    def shell(self, command):
        """Runs a command, and records the promises that it breaks."""
        before = self.snapshot()
        done = subprocess.run(command, shell=True, env=ENVIRONMENT, capture_output=True, text=True)

        if (done.returncode or "--apply" not in command) and self.snapshot() != before:
            self.faults.append("a preview or a refusal has changed the file or its history")
        if done.returncode and any(len(line) > COLUMNS for line in done.stdout.splitlines()):
            self.faults.append(f"a refusal is wider than {COLUMNS} columns")
        if done.returncode not in (0, CONFLICT):
            self.faults.append(f"exit code {done.returncode}: {done.stderr.strip()}")
        return done

    def preview_and_apply(self, command):
        """Runs a command without and with --apply, which must have the same exit code."""
        preview = self.shell(re.sub(r" --(apply|assume-locks)\b", "", command))
        done = self.shell(command)
        self.transcript += f"$ {command}\n{done.stdout}{done.stderr}"
        if preview.returncode != done.returncode:
            self.faults.append(
                f"the preview exits with {preview.returncode}, and --apply with {done.returncode}"
            )
        return done

    def run(self, defaults, choice):
        """Returns the outcome that the exit codes claim."""
        with contextlib.closing(connect(self.file)) as db:
            locks = "" if value(db, "PRAGMA journal_mode") == "wal" else " --assume-locks"
        first = f"maniac revert {self.file} {self.range} --apply{locks}"
        done = self.preview_and_apply(first)
        if done.returncode == 0:
            return AT_ONCE
        suggestion = SUGGESTION.search(done.stdout)
        if done.returncode == CONFLICT and not suggestion and choice:
            self.options = choice
            return REFUSED if self.preview_and_apply(f"{first} {choice}").returncode else CHOSEN
        if done.returncode != CONFLICT or not suggestion:
            return REFUSED

        command = suggestion[1]
        for column, literal in defaults.items():
            command = re.sub(
                f'"{re.escape(column)}=default [^"]*"', f'"{column}=default {literal}"', command
            )
        self.options = " ".join(
            word for word in shlex.split(command.replace("\\\n", "")) if word not in first.split()
        )
        done = self.preview_and_apply(command)
        return REFUSED if done.returncode else SUGGESTED


@contextlib.contextmanager
def started(program, directory):
    """Runs a program in a new directory for the length of a block."""
    pathlib.Path(directory).mkdir(parents=True)
    with contextlib.chdir(directory), program().running() as app:
        yield app


def difference(actual, expected):
    """Returns a line for each row that only one of two multisets has."""
    missing = [f"missing: {row}" for row in expected - actual]
    surplus = [f"surplus: {row}" for row in actual - expected]
    return missing + surplus


def judge(program, scenario):
    """Prints and returns the outcome of a scenario. Also returns whether that is acceptable."""
    with started(program, f"{scenario.__name__}/replay") as app:
        app.play(scenario, lambda mistake: None)
        expected = app.content()
        expected_in_use = app.content_in_use()

    with started(program, f"{scenario.__name__}/undo") as app, Service("follow", app.file):
        undo = Undo(app.file)
        app.play(scenario, undo.record)
        assert app.content() != expected, f"the oracle does not see {scenario.__name__}"

        outcome = undo.run(app.defaults, app.choice)
        differences = difference(app.content(), expected)
        if outcome != REFUSED and not differences:
            try:
                differences = difference(app.content_in_use(), expected_in_use)
            except Exception as error:
                differences = [f"the program fails after the undo: {error!r}"]
        if outcome != REFUSED and differences:
            outcome = WRONG

    report(f"{scenario.__name__}: {outcome} {undo.options}")
    details = [f"FAULT: {fault}" for fault in dict.fromkeys(undo.faults)]
    if outcome in (REFUSED, WRONG) or undo.faults:
        details += undo.transcript.splitlines() + differences
    for line in details:
        report(f"    {line}")
    is_expected = outcome == app.failure if app.failure else outcome not in (REFUSED, WRONG)
    return outcome, not undo.faults and is_expected


def report(line):
    # The Rust test shows only stderr.
    print(line.rstrip(), file=sys.stderr)


def main(case):
    name, _, only = case.partition(".")
    module = importlib.import_module(f"mistakes.in_{name}")
    scenarios = [getattr(module, only)] if only else module.SCENARIOS
    results = {scenario.__name__: judge(module.App, scenario) for scenario in scenarios}
    counts = collections.Counter(outcome for outcome, _ in results.values())
    report(f"{name}: " + ", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES))

    failed = [scenario for scenario, (_, is_acceptable) in results.items() if not is_acceptable]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


@case
def mistakes_in_trees_are_undone_or_refused():
    main("trees")


@case
def mistakes_in_django_are_undone():
    main("django")


@case(torture="it needs `tools/setup.sh programs`; `make torture` runs it")
def mistakes_in_trac_are_undone():
    main("trac")


@case(torture="it needs `tools/setup.sh programs`; `make torture` runs it")
def mistakes_in_isso_are_undone():
    main("isso")


@case(torture="it needs `tools/setup.sh programs`; `make torture` runs it")
def mistakes_in_optuna_are_undone():
    main("optuna")


@case(torture="it needs `tools/setup.sh programs`; `make torture` runs it")
def mistakes_in_sqlite_utils_are_undone():
    main("sqlite_utils")


@case(torture="it needs `tools/setup.sh programs`; `make torture` runs it")
def mistakes_in_roundup_are_undone():
    main("roundup")


if sys.argv[2].isidentifier():
    run_case(globals())
else:
    main(sys.argv[2])
