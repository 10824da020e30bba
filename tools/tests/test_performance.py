"""Tests that the published figures are those of the benchmarks' results."""

import pathlib
import sys
import unittest

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "bench"))
import report


class Figures(unittest.TestCase):
    def test_the_pages_are_generated_from_the_results(self):
        for path, text in report.pages().items():
            self.assertEqual(path.read_text(), text, "run bench/report.py")

    def test_a_missing_row_is_an_error(self):
        self.assertRaises(LookupError, report.values, "pipeline", "rate", "no such mirror")

    def test_a_query_without_a_result_is_not_measured(self):
        cells = report.times_in_duckdb("analytics", "native tables", ("join", "no such query"))
        self.assertRegex(cells, r"^[\d,.]+ ms \([\d,.]+x\) \| not measured$")


if __name__ == "__main__":
    unittest.main()
