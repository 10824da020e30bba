"""Tests how `make torture` shares its budget and reports failures."""

import contextlib
import io
import pathlib
import re
import tempfile
import unittest
import unittest.mock

import torture
from torture import Progress, Suite


class Budget(unittest.TestCase):
    SUITE = Suite("true", [], {"CASES": 3, "STRIDE": 9}, max_scale=4)

    def test_the_scale_doubles_within_the_share_and_up_to_its_max(self):
        self.assertEqual(Progress().next_scale(self.SUITE, share=100, time_left=100), 1)
        progress = Progress(runs=2, used=15, last_duration=10, last_scale=2)
        self.assertEqual(progress.next_scale(self.SUITE, share=35, time_left=100), 4)
        self.assertEqual(progress.next_scale(self.SUITE, share=34, time_left=100), 2)
        self.assertEqual(
            Progress(runs=3, last_scale=4).next_scale(self.SUITE, share=100, time_left=100), 4
        )

    def test_no_run_starts_that_would_pass_the_deadline(self):
        self.assertIsNone(Progress().next_scale(self.SUITE, share=100, time_left=0))
        self.assertIsNone(
            Progress(runs=1, last_duration=10).next_scale(self.SUITE, share=100, time_left=9)
        )

    def test_the_scale_multiplies_cases_and_divides_strides(self):
        expected = {"MANIAC_CASES": "48", "MANIAC_STRIDE": "1", "MANIAC_SEED": "7"}
        self.assertEqual(self.SUITE.environment(seed=7, scale=16), expected)

    def test_a_failure_ends_only_its_suite_and_prints_the_replay_command(self):
        command = "echo $MANIAC_SEED; [ $MANIAC_CASES -lt 4 ]"
        suites = {
            "early": Suite(command, [], {"CASES": 4}),
            "late": Suite(command, [], {"CASES": 1}),
        }
        with (
            tempfile.TemporaryDirectory() as logs,
            contextlib.redirect_stdout(io.StringIO()) as printed,
        ):
            with unittest.mock.patch("torture.LOGS", pathlib.Path(logs)):
                progress = torture.spend(suites, seconds=3600, jobs=1)
            results = {name: (state.runs, state.failed) for name, state in progress.items()}
            self.assertEqual(results, {"early": (1, True), "late": (3, True)})
            seed = re.search(r"make torture SUITES=late SEED=(\d+) SCALE=4", printed.getvalue())[1]
            self.assertEqual(pathlib.Path(logs, f"late-{seed}.log").read_text(), f"{seed}\n")


class Selection(unittest.TestCase):
    def test_every_ignored_test_is_in_a_suite(self):
        ignored = {name for name, is_ignored in torture.process_tests().items() if is_ignored}
        self.assertIn("store::ageing::idle_tiers", ignored)
        self.assertEqual(
            ignored - {name for suite in torture.SUITES.values() for name in suite.tests}, set()
        )

    def test_every_suite_of_process_tests_has_a_test(self):
        self.assertEqual(
            [name for name in torture.matching("sql-tests") if not torture.SUITES[name].tests], []
        )

    def test_only_selects_by_folder_crate_or_name(self):
        self.assertLess({"catalog_faults", "iceberg", "lakes"}, set(torture.matching("lake")))
        self.assertNotIn("crash", torture.matching("lake"))
        self.assertIn("kill_nine", torture.matching("sql-tests"))
        self.assertEqual(torture.matching("shared/replication/raft"), ["raft_simulation"])


if __name__ == "__main__":
    unittest.main()
