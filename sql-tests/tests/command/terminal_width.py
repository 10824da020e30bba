"""What a newcomer types first can be read in a terminal of 100 columns."""

import contextlib
import os
import pathlib
import pty
import re
import subprocess
import termios

from cases import case, run_case
from harness import DIST, MANIAC, ROOT, connect
from hosts import TOOLS

COLUMNS = 100
LONG_NAME = "the_mirror_of_the_shop_in_the_north"


def in_terminal(*command):
    """Returns the lines that a command prints to a pseudo-terminal, without their colours."""
    terminal, attached = pty.openpty()
    termios.tcsetwinsize(attached, (50, COLUMNS))
    process = subprocess.Popen(command, stdin=attached, stdout=attached, stderr=attached)
    os.close(attached)
    printed = b""
    # Linux reports the end of a terminal's output as an error.
    with contextlib.suppress(OSError):
        while chunk := os.read(terminal, 4096):
            printed += chunk
    os.close(terminal)

    lines = re.sub(r"\x1b\[[0-9;]*m", "", printed.decode()).splitlines()
    assert process.wait() == 0, lines
    assert [line for line in lines if len(line) > COLUMNS] == [], lines
    return lines


@case
def smoke_the_help_names_the_main_job():
    lines = in_terminal(MANIAC, "--help")

    assert "SQLite into DuckDB" in lines[0], lines
    assert lines[lines.index("Read the history:") + 1].startswith("  log "), lines


def check_status(shell):
    shop = connect("shop.maniac?vfs=maniac")
    shop.execute("CREATE TABLE orders(id INTEGER PRIMARY KEY, amount INTEGER)")
    script = f"""LOAD '{DIST}/maniac.duckdb_extension';
        CALL maniac_attach('shop.maniac');
        CALL maniac_attach('shop.maniac', schema := '{LONG_NAME}');
        CALL maniac_map('{LONG_NAME}', 'orders', columns := ['id', 'amount']);"""
    # The shells of DuckDB 1.5 and 2.0 quote the arguments of .shell differently, so use a file.
    migration = f"'{MANIAC}' sql shop.maniac 'ALTER TABLE orders DROP COLUMN amount'"
    pathlib.Path("migrate.sh").write_text(migration)
    os.environ["MANIAC_LOG"] = "off"
    ending = f"CALL maniac_detach('shop'); CALL maniac_detach('{LONG_NAME}')"
    # A resync reads the newest version, and does not fail for the table that this stops.
    commands = [
        ".mode trash",
        script,
        ".shell sh migrate.sh",
        f"CALL maniac_resync('{LONG_NAME}')",
        ".mode duckbox",
        "FROM maniac_status()",
        ".mode trash",
        ending,
    ]

    lines = in_terminal(shell, "-unsigned", "-no-init", "-dark-mode", ":memory:", *commands)

    table = [[cell.strip() for cell in line.split("│")[1:-1]] for line in lines if "│" in line]
    names, _types, *rows = table
    healthy, stopped = sorted(
        (dict(zip(names, row)) for row in rows), key=lambda row: row["mirror"]
    )
    assert (healthy["mirror"], healthy["state"]) == ("shop", "Streaming"), lines
    assert healthy["lag_ms"].isdigit(), lines
    assert healthy["problem"] == "NULL", lines
    assert stopped["problem"].startswith("a table has stopped"), lines


@case
def smoke_the_status_shows_the_state_the_lag_and_the_problem():
    check_status(TOOLS / "duckdb")


@case
def the_status_shows_them_in_duckdb_2():
    check_status(ROOT / ".venv/hosts/shell/duckdb_cli/duckdb")


run_case(globals())
