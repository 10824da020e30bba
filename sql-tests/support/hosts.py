"""Locates the DuckDB that a test or a benchmark uses. MANIAC_HOST selects its version."""

import os
import pathlib

VENV = pathlib.Path(__file__).resolve().parent.parent.parent / ".venv"
MAIN_HOST = "2.0.0"
#: The version that alone has Quack and TPC-H, and whose faults need workarounds.
OLD_HOST = "1.5.5"
HOST = os.environ.get("MANIAC_HOST") or MAIN_HOST


def tools_of(version):
    """Returns the folder with the shell of a version and its extensions."""
    return VENV / ("tools" if version == MAIN_HOST else f"tools-{version}")


TOOLS = tools_of(HOST)
#: The folder from which the host's Python package is imported.
PACKAGE = VENV / "hosts" / HOST

# The shell of 2.0 would otherwise print a hint after an error, or change its output under an agent.
os.environ["DUCKDB_AGENT_MODE"] = "0"
# The command `maniac` must start the same shell.
if HOST != MAIN_HOST:
    os.environ.setdefault("MANIAC_DUCKDB", str(TOOLS / "duckdb"))
