"""Tests the packages for Arm and for musl. `make test-arm` and `make test-musl` build them first."""

import json
import os
import platform
import shutil
import subprocess
import tarfile
import unittest
import zipfile

from tests import test_packages
from tests.test_packages import HOSTS, ROOT

NATIVE = ROOT / "dist/bin/maniac"
ROWS = """CREATE TABLE t(id INTEGER PRIMARY KEY, price REAL, name TEXT, data BLOB);
WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 20000)
INSERT INTO t SELECT i, i / 7.0, 'row ' || i, randomblob(i % 300) FROM n;"""


class Platform(test_packages.Environment):
    target = None

    def setUp(self):
        super().setUp()
        test_packages.PACKAGES = self.packages = ROOT / "dist/packages" / self.target

    def check_interchange(self, foreign):
        """Each build continues the other's store and bucket, which are encrypted or compressed."""
        self.write("key", "0123456789abcdef" * 4)
        for number, (first, second) in enumerate([(NATIVE, foreign), (foreign, NATIVE)] * 2):
            options = f"--keyfile {self.home}/key" if number < 2 else ""
            bucket = f"file://{self.home}/bucket{number}"
            self.write("rows.sql", ROWS)
            self.sh(f"""mkdir {number}; cd {number}; sqlite3 app.db < ../rows.sql
                {first} {options} follow app.db --once --remote {bucket}
                sqlite3 app.db 'DELETE FROM t WHERE id % 3 = 0'
                {second} {options} follow app.db --once --remote {bucket}
                sqlite3 app.db 'UPDATE t SET price = -price WHERE id % 5 = 0'
                {first} {options} follow app.db --once --remote {bucket}
                {second} {options} fsck app.db
                {second} {options} restore {bucket} restored.db
                {second} {options} export app.db.maniac exported.db""")
            dumps = {
                self.sh(f"sqlite3 {number}/{name}.db .sha3sum")
                for name in ("app", "restored", "exported")
            }
            self.assertEqual(len(dumps), 1)


class Arm(Platform):
    """Pages have 4 KiB. With larger ones, QEMU 7.2 refuses a shared mapping beyond a file's end."""

    target = "aarch64-unknown-linux-gnu"

    def emulated(self, name, program):
        self.write(name, f'#!/bin/sh\nexec qemu-aarch64 -L "{HOSTS}/arm/root" "{program}" "$@"\n')
        (self.home / name).chmod(0o755)
        return self.home / name

    def setUp(self):
        super().setUp()
        directory = self.unpack("maniac-*-linux-*.tar.gz")
        self.dist = directory / "lib"
        self.command = self.emulated(self.dist / "bin/maniac", directory / "bin/maniac")
        self.duckdb = self.emulated("arm/duckdb", HOSTS / "arm/duckdb_cli/duckdb")
        (HOSTS / "arm/duckdb_cli/duckdb").chmod(0o755)
        self.variables["MANIAC_DUCKDB"] = str(self.duckdb)

    def test_the_wheel_and_the_npm_package_have_the_binaries_of_the_tarball(self):
        library, wheel = (self.dist / "maniac.so").read_bytes(), next(self.packages.glob("*.whl"))
        self.assertIn("AArch64", self.sh(f"readelf -h {self.dist}/maniac.so"))
        self.assertRegex(wheel.name, r"manylinux_2_(1\d|2[0-8])_aarch64")
        self.assertTrue(zipfile.ZipFile(wheel).read("sqlite_maniac/lib/maniac.so") == library)
        package = self.unpack("*.tgz")
        self.assertTrue((package / "lib/maniac.so").read_bytes() == library)
        self.assertEqual(json.loads((package / "package.json").read_text())["cpu"], ["arm64"])

    def test_stores_and_buckets_move_between_architectures(self):
        self.check_interchange(self.command)

    def test_two_guides_and_the_tests_of_the_store(self):
        variables = {
            "MANIAC_DIST": self.dist,
            "MANIAC_DUCKDB": self.duckdb,
            "MANIAC_SQLITE3": self.emulated("arm/sqlite3", HOSTS / "arm/root/usr/bin/sqlite3"),
            "MANIAC_DUCKLAKE": next(
                HOSTS.glob("arm/duckdb_extension_ducklake/extensions/*/ducklake.duckdb_extension")
            ),
        }
        tests = r"test(/::pages::smoke_(sqlite|lakes)$/) | test(/^(store|branches|encryption|vfs)\/[^\/]*$/)"
        tests += r" | test(/^(mirror\/(materialized_views|driver_values)|lake\/tables)$/)"
        command = ["cargo", "nextest", "run", "--locked", "--workspace", "-E", tests]
        subprocess.run(command, cwd=ROOT, env={**os.environ, **variables}, check=True)


class Musl(Platform):
    target = f"{platform.machine()}-unknown-linux-musl"

    def test_the_tarball(self):
        command = self.unpack("maniac-*-linux-musl-*.tar.gz") / "bin/maniac"
        self.assertIn("ld-musl", self.sh(f"readelf --program-headers {command}"))
        self.add_to_path(command.parent)
        self.check_command()
        self.check_interchange(command)
        self.assertIn(
            "only the packages for glibc", self.sh("maniac query 3/app.db 'FROM t'", code=1)
        )

    def test_the_wheel_and_the_npm_package(self):
        """No Python or Node for Debian's musl is at hand, so the command loads their extension."""
        wheel, package = next(self.packages.glob("*-musllinux_1_2_*.whl")), self.unpack("*.tgz")
        self.assertEqual(json.loads((package / "package.json").read_text())["libc"], ["musl"])
        self.assertTrue(
            zipfile.ZipFile(wheel).read("sqlite_maniac/lib/maniac.so")
            == (package / "lib/maniac.so").read_bytes()
        )
        self.add_to_path(package / "bin")
        self.check_command()

    def test_the_static_command_refuses_libraries(self):
        command = self.unpack("*-static-*.tar.gz") / "maniac"
        self.assertNotIn("INTERP", self.sh(f"readelf --program-headers {command}"))
        self.check_interchange(command)
        self.assertIn(
            "linked statically",
            self.sh(f"{command} sql 3/app.db --load other.so 'SELECT 1'", code=1),
        )
        self.assertIn(
            "only the packages for glibc", self.sh(f"{command} query 3/app.db 'FROM t'", code=1)
        )

    def check_run(self, root, user, directory, command):
        """Runs an application twice. The second time, its database comes from the bucket."""
        # The application is a second static program with SQLite, which writes the plain file.
        application = f"{command} sql scratch.maniac --create \"ATTACH 'file:app.db?vfs=unix' AS app; CREATE TABLE IF NOT EXISTS app.t(x);"
        application += " INSERT INTO t VALUES (7); SELECT 'rows=' || count(*) FROM t\""
        identity = (
            f"--setuid {user} --setgid {user}"
            if os.geteuid() == 0
            else f"--map-user {user} --map-group {user}"
        )
        enter = f"unshare --pid --fork --root '{root}' --wd {directory} {identity}"
        for rows in 1, 2:
            self.assertIn(
                f"rows={rows}",
                self.sh(
                    f"{enter} {command} run app.db --remote file://{directory}/bucket -- {application}"
                ),
            )
            self.assertEqual((root / directory[1:] / "app.db").stat().st_uid, os.geteuid() or user)
            self.sh(f"rm -r '{root}{directory}'/app.db*")

    def test_run_in_an_empty_root(self):
        (self.home / "root/data").mkdir(parents=True)
        shutil.copy(self.unpack("*-static-*.tar.gz") / "maniac", self.home / "root")
        self.check_run(self.home / "root", 0, "/data", "/maniac")

    def test_the_image(self):
        with tarfile.open(next(self.packages.glob("*-image-*.tar"))) as image:
            (manifest,) = json.load(image.extractfile("manifest.json"))
            config = json.load(image.extractfile(manifest["Config"]))["config"]
            for layer in manifest["Layers"]:
                with tarfile.open(fileobj=image.extractfile(layer)) as files:
                    files.extractall(self.home / "root", numeric_owner=True)
        user = int(config["User"].split(":")[0])
        self.assertNotEqual(user, 0)
        self.assertIn(
            "BEGIN CERTIFICATE", (self.home / "root/etc/ssl/certs/ca-certificates.crt").read_text()
        )
        self.check_run(self.home / "root", user, config["WorkingDir"], *config["Entrypoint"])


if __name__ == "__main__":
    unittest.main()
