"""Checks that only shared/common/disk/src/os uses interfaces that are specific to an operating system."""

import pathlib
import re
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
OS = ROOT / "shared/common/disk/src/os"
SOURCES = (
    "shared/*/*/src",
    "duckdb-ext/src",
    "duckdb-ext/*/src",
    "sqlite-ext/src",
    "sqlite-ext/*/src",
    "clients/c/src",
)
SPECIFIC = re.compile(
    r'\b(?:libc|rustix|nix|memmap2|getrandom)::|\bos::(?:unix|linux|fd)\b|"/(?:proc|sys|dev)/'
)
UNIT_TESTS = re.compile(r"#\[cfg\(test\)\]\s*(?:#\[.*\]\s*)*mod \w+ \{")
STATIC_LOCK = re.compile(
    r"(?<!#\[cfg\(test\)\]\n)\bstatic (\w+): (?:\w+::)*(?:Mutex|RwLock|LazyLock|OnceLock|Once)\b"
)


def specific_lines(path):
    lines = UNIT_TESTS.split(path.read_text())[0].splitlines()
    return [
        line.strip()
        for line in lines
        if SPECIFIC.search(line) and not line.lstrip().startswith("//")
    ]


class Portability(unittest.TestCase):
    def test_system_calls_are_in_one_folder(self):
        files = [path for source in SOURCES for path in ROOT.glob(f"{source}/**/*.rs")]
        found = {
            path: lines
            for path in files
            if not path.stem.endswith("tests") and (lines := specific_lines(path))
        }
        self.assertIn(OS / "lock.rs", found)
        outside = {
            str(path.relative_to(ROOT)): lines
            for path, lines in found.items()
            if OS not in path.parents
        }
        self.assertEqual(outside, {}, "move these calls to shared/common/disk/src/os")

    def test_a_forked_child_inherits_no_static_lock(self):
        files = [
            path
            for source in SOURCES
            if "duckdb" not in source
            for path in ROOT.glob(f"{source}/**/*.rs")
        ]
        texts = [
            UNIT_TESTS.split(path.read_text())[0]
            for path in files
            if not path.stem.endswith("tests")
        ]
        # This one is set while the extension is loaded, before it has a thread.
        self.assertEqual(
            STATIC_LOCK.findall("".join(texts)),
            ["IS_INTERRUPTED"],
            "use ProcessLocal or ProcessSetting",
        )


if __name__ == "__main__":
    unittest.main()
