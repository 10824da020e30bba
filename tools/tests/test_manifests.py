"""Tests the rules for Cargo manifests in CONTRIBUTING.md."""

import pathlib
import re
import tomllib
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
MANIFESTS = [
    path
    for depth in ("", "[!.]*/", "[!.]*/*/", "shared/*/*/", "sql-tests/*/*/")
    for path in ROOT.glob(f"{depth}Cargo.toml")
]


class Manifests(unittest.TestCase):
    def test_every_test_file_is_in_the_one_binary_of_its_crate(self):
        """Cargo silently ignores a file that tests/main.rs does not declare."""
        self.assertIn(ROOT / "shared/storage/store/Cargo.toml", MANIFESTS)
        for manifest in MANIFESTS:
            tests = manifest.parent / "tests"
            modules = {path.stem for path in tests.glob("*.rs")} | {
                path.parent.name for path in tests.glob("*/mod.rs")
            }
            if len(modules) > 1:
                self.assertIn("autotests = false", manifest.read_text(), manifest)
                declared = re.findall(r"^mod (\w+);", (tests / "main.rs").read_text(), re.MULTILINE)
                targets = re.findall(
                    r'^path = "tests/(\w+).rs"', manifest.read_text(), re.MULTILINE
                )
                self.assertEqual(
                    modules - {"main", *targets},
                    set(declared),
                    f"declare each file in {tests}/main.rs",
                )
            for folder in tests.glob("*/mod.rs"):
                declared = re.findall(r"^(?:pub )?mod (\w+);", folder.read_text(), re.MULTILINE)
                self.assertEqual(
                    {path.stem for path in folder.parent.glob("*.rs")} - {"mod"},
                    set(declared),
                    f"declare each file in {folder}",
                )

    def test_no_crate_disables_the_unit_tests_that_it_has(self):
        for manifest in MANIFESTS:
            if not tomllib.loads(manifest.read_text()).get("lib", {}).get("test", True):
                ignored = [
                    path
                    for path in manifest.parent.glob("src/**/*.rs")
                    if "#[test]" in path.read_text()
                ]
                self.assertEqual(ignored, [], f"remove `test = false` from {manifest}")

    def test_no_smoke_test_is_where_make_test_does_not_compile_it(self):
        files = [
            path
            for crate in ("oracle", "torture")
            for path in ROOT.glob(f"sql-tests/{crate}/tests/**/*.rs")
        ]
        self.assertIn(ROOT / "sql-tests/oracle/tests/random.rs", files)
        self.assertEqual([path for path in files if "fn smoke_" in path.read_text()], [])

    def test_the_clients_have_the_version_of_the_extensions(self):
        versions = [
            re.findall(r'^version = "(.*)"', (ROOT / name).read_text(), re.MULTILINE)
            for name in ("Cargo.toml", "clients/Cargo.toml")
        ]
        self.assertEqual(versions[0], versions[1])
        self.assertIn(
            f"sqlite-maniac-{versions[0][0]}-*.tgz", (ROOT / "docs/guides/install.md").read_text()
        )

    def test_the_wheel_and_the_advice_select_the_tested_duckdb(self):
        setup = (ROOT / "tools/setup.sh").read_text()
        [tested] = re.findall(r"^DUCKDB_VERSION=(.*)", setup, re.MULTILINE)
        project = tomllib.loads((ROOT / "clients/python/pyproject.toml").read_text())["project"]
        # An upgrade of the wheel must not change the DuckDB of those who have the extra `duckdb`.
        for extra, version in ("duckdb2", tested), ("duckdb", "1.5.5"):
            self.assertEqual(
                project["optional-dependencies"][extra],
                [f"duckdb-cli=={version}", f"duckdb=={version}"],
            )
        command = (ROOT / "clients/cli/src/mirror/duckdb.rs").read_text()
        self.assertIn(f"pip install duckdb-cli=={tested}", command)

    def test_the_three_lock_files_agree(self):
        """The workspaces share one target directory, so another version would be compiled again."""
        workspaces = [
            path.parent
            for path in MANIFESTS
            if "target" not in path.relative_to(ROOT).parts
            and "workspace" in tomllib.loads(path.read_text())
        ]
        self.assertEqual(len(workspaces), 3)
        versions = {}
        for workspace in workspaces:
            for package in tomllib.loads((workspace / "Cargo.lock").read_text())["package"]:
                name, version = package["name"], package["version"]
                first = versions.setdefault((name, re.match(r"(0\.)*\d+", version)[0]), version)
                # The extension needs the bindings of the oldest DuckDB, and the client those of the newest.
                if name != "libduckdb-sys":
                    self.assertEqual(
                        version,
                        first,
                        f"in {workspace}, run: cargo update {name}@{version} --precise {first}",
                    )


if __name__ == "__main__":
    unittest.main()
