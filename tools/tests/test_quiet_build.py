"""Tests that the demo's build is quiet unless it fails."""

import pathlib
import subprocess
import sys
import unittest

SCRIPT = pathlib.Path(__file__).resolve().parents[1] / "quiet_build.py"
COMPILER = "echo '   Compiling one v1.0.0'; echo 'a diagnostic' >&2"


def build(script):
    command = [sys.executable, SCRIPT, "sh", "-c", script]
    return subprocess.run(command, capture_output=True, text=True)


class QuietBuild(unittest.TestCase):
    def test_a_successful_build_hides_its_output(self):
        result = build(COMPILER)

        self.assertEqual(result.returncode, 0)
        self.assertIn("Built Maniac in", result.stdout)
        self.assertNotIn("a diagnostic", result.stdout + result.stderr)

    def test_a_failed_build_shows_all_of_its_output(self):
        result = build(f"{COMPILER}; exit 7")

        self.assertEqual(result.returncode, 7)
        self.assertEqual(result.stderr, "   Compiling one v1.0.0\na diagnostic\n")
        self.assertNotIn("Built Maniac", result.stdout)
