"""Tests that the workflows run every shard of `make test-hosts`."""

import pathlib
import re
import subprocess
import unittest

ROOT = pathlib.Path(__file__).resolve().parent.parent.parent


class Shards(unittest.TestCase):
    def test_the_workflow_lists_every_shard(self):
        shards = subprocess.check_output([ROOT / "tools/test.sh", "shards"], text=True).split()
        workflow = (ROOT / ".github/workflows/pull-request.yml").read_text()
        self.assertEqual(re.search(r"shard: \[(.*)\]", workflow)[1].split(", "), shards)
