"""Runs the test suite of APSW or of Django on plain files and on stores, and compares the failures.

Arguments: apsw or django. With file or store after it, only that run happens, in the current
directory, and further arguments select tests. docs/reference/limits.md explains the expected differences.
"""

import os
import pathlib
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[3]
DIST = pathlib.Path(os.environ.get("MANIAC_DIST", ROOT / "dist"))
SUITES = pathlib.Path(os.environ.get("MANIAC_SUITES", ROOT / ".venv/hosts/suites"))
DJANGO_APPS = """
    aggregation backends basic bulk_create constraints db_functions db_utils dbshell delete delete_regress
    expressions fixtures get_or_create indexes inspectdb introspection lookup migrations model_fields
    multiple_database queries raw_query schema select_for_update test_utils transaction_hooks transactions update
""".split()
#: The tests that fail only on a store.
EXPECTED = {
    "apsw": """
        testConnectionPragma testErrorCodes testExecutable testIssue106 testIssue98 testShell testVFS
        testVFSWithWAL testWAL
    """,
    "django": """
        test_check_database_version_supported test_commit_debug_log test_default_transaction_mode
        test_unrelated_applied_migrations_mutate_state
    """,
}


def run_apsw(is_store, names):
    """Runs APSW's tests in this process, with Maniac as the default VFS if `is_store` is set."""
    import apsw
    import apsw.tests.__main__ as suite

    def run_on_store(test, result, run=unittest.TestCase.run):
        """Some tests shut SQLite down, which restores its default VFS."""
        loader = apsw.Connection(":memory:")
        loader.enable_load_extension(True)
        loader.load_extension(str(DIST / "maniac"))
        loader.close()
        apsw.set_default_vfs("maniac")
        return run(test, result)

    def delete_file_or_store(name):
        if os.path.isdir(name):
            shutil.rmtree(name)
        else:
            delete_file(name)

    suite.setup()
    if is_store:
        unittest.TestCase.run = run_on_store
        delete_file = suite.deletefile
        suite.deletefile = delete_file_or_store
    unittest.main(suite, argv=["apsw", "-v", *names])


def run_django(is_store, names):
    """Runs Django's tests in this process, with Maniac's backend if `is_store` is set."""
    (source,) = SUITES.glob("django-*/tests")
    sys.path[:0] = map(str, [os.getcwd(), source, source.parent, ROOT / "clients/python"])
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    engine = "sqlite_maniac.django" if is_store else "django.db.backends.sqlite3"
    databases = {
        name: {
            "ENGINE": engine,
            "NAME": os.path.abspath(name),
            "TEST": {"NAME": os.path.abspath(f"test_{name}")},
        }
        for name in ("default", "other")
    }
    pathlib.Path("suite_settings.py").write_text(
        "import pathlib, sqlite_maniac\nfrom test_sqlite import *\n"
        f"sqlite_maniac._LIB = pathlib.Path({str(DIST)!r})\nDATABASES = {databases}\n"
    )

    sys.argv[1:] = [
        "--settings=suite_settings",
        "--parallel=1",
        "--noinput",
        *(names or DJANGO_APPS),
    ]
    runpy.run_path(str(source / "runtests.py"), run_name="__main__")


def failures(suite, target):
    """Returns the number of tests, and the names of those that failed."""
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, "-X", "faulthandler", __file__, suite, target]
        run = subprocess.run(
            command,
            cwd=directory,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            errors="replace",
        )
    print(run.stderr, flush=True)
    counts = re.findall(r"^Ran ([1-9]\d*) tests", run.stderr, re.MULTILINE)
    assert counts, f"the run on a {target} ended with {run.returncode}"
    assert run.returncode in (0, 1), f"the run on a {target} ended with {run.returncode}"
    return counts[-1], set(re.findall(r"^(?:FAIL|ERROR): (\w+) \(", run.stderr, re.MULTILINE))


def main(suite, target=None, *names):
    if target:
        sys.path[0] = os.environ["PYTHONPATH"] = str(SUITES)
        return {"apsw": run_apsw, "django": run_django}[suite](target == "store", names)

    count, on_file = failures(suite, "file")
    store_count, on_store = failures(suite, "store")
    print(
        f"{len(on_file)} of {count} tests failed on a file, and {len(on_store)} of {store_count} on a store"
    )
    surprises = (on_store - on_file) ^ set(EXPECTED[suite].split())
    assert count == store_count, sorted(surprises)
    assert not surprises, sorted(surprises)


if __name__ == "__main__":
    main(*sys.argv[1:])
