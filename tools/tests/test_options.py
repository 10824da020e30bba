"""Tests that the reference of options says what the Rust types say."""

import re
import unittest

import options


def entries(fields):
    return list(options.entries(f"pub struct Settings {{\n{fields}\n}}\n", "Settings"))


def section(heading):
    return options.page().split(f"\n## {heading}\n")[1].split("\n## ")[0]


class Options(unittest.TestCase):
    def test_the_page_is_up_to_date(self):
        is_current = options.PAGE.read_text() == options.page()
        self.assertTrue(is_current, "docs/reference/options.md is stale: run tools/options.py")

    def test_a_field_has_its_serde_name_its_type_and_its_comment(self):
        fields = """
            /// How long
            /// it waits.
            #[serde(
                rename = "timeout",
                skip_serializing_if = "Option::is_none"
            )]
            pub(crate) wait: Option<Interval>,
            #[serde(skip)]
            state: State,
        """
        self.assertEqual(entries(fields), ["- **`timeout`** (duration): How long it waits."])

    def test_an_undocumented_field_is_an_error(self):
        with self.assertRaisesRegex(options.SourceError, "port: u16,` needs a /// comment"):
            entries("/// The host.\nhost: String,\n// Not for users.\nport: u16,")

    def test_an_unknown_type_is_an_error(self):
        with self.assertRaisesRegex(options.SourceError, "add Colour to TYPE_NAMES"):
            entries("/// The colour.\ncolour: Option<Colour>,")

    def test_the_handwritten_list_has_every_uri_parameter(self):
        source = (options.ROOT / "sqlite-ext/src/vfs/uri.rs").read_text()
        parameters = re.search(r"const PARAMETERS.* = \[([^\]]+)\]", source)[1]
        for name in re.findall(r"\w+", parameters):
            self.assertIn(f"`{name}`", section("Store URIs"))

    def test_the_handwritten_list_has_every_setting_of_a_publisher(self):
        # The comments of this struct are the command's help, so they cannot be the entries.
        source = (options.ROOT / "clients/cli/src/args.rs").read_text()
        _, fields = options.definition(source, "Publish")
        for field in fields:
            if "skip" not in field.serde:
                name = options.FIELD.fullmatch(field.declaration)[1]
                self.assertIn(f"`{name}`", section("Publishers"))


if __name__ == "__main__":
    unittest.main()
