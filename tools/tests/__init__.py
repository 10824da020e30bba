"""Tests of the tools, the manual and the packages. Run them in tools/, as tools/test.sh does."""
