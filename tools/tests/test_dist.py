"""Tests the footer of the DuckDB extension, and the files that `make build` leaves in dist/."""

import pathlib
import subprocess
import unittest

TOOLS = pathlib.Path(__file__).resolve().parents[1]
DIST = TOOLS.parent / "dist"


def output(*command):
    return subprocess.run(command, check=True, capture_output=True).stdout


def footer(version):
    return output(TOOLS / "duckdb_footer.sh", version, "x86_64-unknown-linux-gnu")


class Footer(unittest.TestCase):
    def test_layout(self):
        made = footer("v0.1.0")
        self.assertEqual(len(made), 534)
        self.assertEqual(made[:22], b"\x00\x93\x04\x10duckdb_signature\x80\x04")
        fields = [made[at : at + 32].rstrip(b"\x00") for at in range(22, 278, 32)]
        self.assertEqual(
            fields, [b"", b"", b"", b"C_STRUCT", b"v0.1.0", b"v1.2.0", b"linux_amd64", b"4"]
        )
        self.assertEqual(made[278:], b"\x00" * 256)

    def test_lengths_in_the_section_header_are_true(self):
        made = footer("v0.1.0")
        section_length = (made[1] & 0x7F) | made[2] << 7
        content_length = (made[20] & 0x7F) | made[21] << 7
        self.assertEqual(section_length, len(made) - 3)
        self.assertEqual(content_length, len(made) - 22)

    def test_a_field_that_is_too_long_is_refused(self):
        with self.assertRaises(subprocess.CalledProcessError):
            footer("v" * 33)


class Dist(unittest.TestCase):
    LIBRARIES = ["libmaniac_client.so", "maniac.duckdb_extension", "maniac.so"]

    def test_the_extension_ends_with_one_footer(self):
        extension = (DIST / "maniac.duckdb_extension").read_bytes()
        self.assertEqual(extension[:4], b"\x7fELF")
        self.assertEqual(extension.index(footer("v1")[:22]), len(extension) - 534)

    def test_symbols_are_in_separate_files(self):
        for name in self.LIBRARIES:
            sections = output("readelf", "--sections", "--wide", DIST / name)
            self.assertNotIn(b".symtab", sections)
            self.assertIn(b".gnu_debuglink", sections)
            self.assertIn(b"maniac_store", output("nm", DIST / ".debug" / f"{name}.debug"))


if __name__ == "__main__":
    unittest.main()
