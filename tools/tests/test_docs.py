"""The pages that people read: links lead somewhere, sources are where they are said to be, lines and notes are short."""

import os
import pathlib
import re
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
LONGEST_LINE = 100
LONGEST_DESIGN_NOTE = 200
SOURCE_SUFFIXES = {
    "",
    ".c",
    ".cpp",
    ".h",
    ".js",
    ".proto",
    ".py",
    ".rs",
    ".sh",
    ".slt",
    ".sql",
    ".toml",
    ".ts",
    ".yml",
}
# Written by bench/run.sh.
GENERATED = ROOT / "bench" / "results"
# The pages that people read first. Their tables and links must fit in a line too.
STRICT = [
    ROOT / name
    for name in (
        "README.md",
        "docs/guides/sqlite.md",
        "docs/guides/duckdb.md",
        "docs/guides/lakes.md",
    )
]

# A path that begins with one of the repository's folders. A pattern or a template is not one.
FOLDERS = "bench|clients|docs|duckdb-ext|findings|shared|sql-tests|sqlite-ext|tools"
CITATION = re.compile(rf"(?<![\w/.$-])(?:{FOLDERS})/[\w./-]*\w(?:#[\w-]+)?(?![\w./-]*[\w*{{$])")
PLACEHOLDER = re.compile(r"\b(FEATURE|NAME|VERSION)\b")


def pages():
    """Those of the project: not what builds and tools leave in hidden folders and in target/."""
    folders = [ROOT, *(folder for folder in ROOT.glob("[!.]*") if folder.is_dir())]
    deep = [ROOT / "docs", ROOT / "bench" / "results"]
    flat = {page for folder in folders for page in folder.glob("*.md")}
    return sorted(flat | {page for folder in deep for page in folder.rglob("*.md")})


def lines(page):
    """The lines of a page, each with its number and the label of the code block that it is in."""
    block = None
    for number, line in enumerate(page.read_text().splitlines(), 1):
        if line.lstrip().startswith("```"):
            block = line.lstrip("` ") if block is None else None
        else:
            yield number, line, block


def prose(page):
    return ((number, line) for number, line, block in lines(page) if block is None)


def anchors(page):
    """The names that a page's headings have in links, as GitHub makes them."""
    headings = [line.lstrip("#").strip().lower() for _, line in prose(page) if line.startswith("#")]
    return {re.sub(r"[^\w\- ]", "", heading).replace(" ", "-") for heading in headings}


def dead_links(page):
    for number, line in prose(page):
        for target in re.findall(r"\]\(([^)\s]+)\)", line):
            if re.match(r"[a-z]+:", target):
                continue
            path, _, anchor = target.partition("#")
            there = page.parent / path if path else page
            if not there.exists():
                yield f"{page.relative_to(ROOT)}:{number}: {target} is not there"
            elif anchor and anchor not in anchors(there):
                yield f"{page.relative_to(ROOT)}:{number}: {path or page.name} has no heading #{anchor}"


def sources():
    """The files of code and configuration, without the output of builds and tools."""
    for folder, children, names in os.walk(ROOT):
        built = {"target", "dist", "node_modules"}
        children[:] = [
            name
            for name in children
            if name in (".ci", ".github") or name[0] != "." and name not in built
        ]
        yield from (
            pathlib.Path(folder, name)
            for name in names
            if pathlib.Path(name).suffix in SOURCE_SUFFIXES
        )


def dead_citations(text):
    """Yields the paths from the repository's root, with their anchors, that do not exist."""
    for cited in CITATION.findall(text):
        path, _, anchor = cited.partition("#")
        if PLACEHOLDER.search(path):
            continue
        if not (ROOT / path).exists():
            yield cited
        elif anchor and anchor not in anchors(ROOT / path):
            yield cited


def named_tests(page):
    """The files that a page names from the top, such as `sql-tests/torture/tests/past.rs`."""
    return [path for _, line in prose(page) for path in re.findall(r"`([\w.-]+/[\w./-]+)`", line)]


def long_lines(page):
    """What a program prints can't be broken. Outside the strict pages, table rows and links may be long too."""
    for number, line, block in lines(page):
        printed = (block or "").startswith("text")
        row_or_link = line.startswith("|") or "](" in line or "://" in line
        exempt = printed or (row_or_link and page not in STRICT)
        if len(line) > LONGEST_LINE and not exempt:
            yield f"{page.relative_to(ROOT)}:{number}: {len(line)} characters"


class Docs(unittest.TestCase):
    def test_links_lead_somewhere(self):
        self.assertIn(ROOT / "README.md", pages())
        self.assertEqual([dead for page in pages() for dead in dead_links(page)], [])

    def test_pages_cite_paths_that_exist(self):
        # The results of a benchmark describe the commit at which they were measured.
        written = [page for page in pages() if page.parent != GENERATED]
        dead = {page: list(dead_citations(page.read_text())) for page in written}
        self.assertEqual({page: cited for page, cited in dead.items() if cited}, {})

    def test_sources_cite_paths_that_exist(self):
        dead = {
            path: list(dead_citations(path.read_text(errors="replace")))
            for path in sources()
            if path.is_file()
        }
        self.assertIn(ROOT / "duckdb-ext/src/lib.rs", dead)
        self.assertEqual({path: cited for path, cited in dead.items() if cited}, {})

    def test_dead_citations_are_found(self):
        for page, is_dead in (
            ("format.md", False),
            ("design/testing.md#tiers", False),
            ("format.md#x", True),
            ("x.md", True),
        ):
            self.assertEqual(any(dead_citations(f"See docs/{page}.")), is_dead, page)

    def test_the_tests_of_features_exist(self):
        named = named_tests(ROOT / "docs/reference/features.md")
        self.assertGreater(len(named), 0)
        self.assertEqual([path for path in named if not (ROOT / path).exists()], [])

    def test_lines_are_short(self):
        written = [page for page in pages() if page.parent != GENERATED]
        self.assertEqual([line for page in written for line in long_lines(page)], [])

    def test_design_notes_can_be_read_at_once(self):
        notes = [page for page in pages() if page.match("docs/design/[a-z]*.md")]
        self.assertGreater(len(notes), 0)
        lengths = {page.name: len(page.read_text().splitlines()) for page in notes}
        self.assertEqual(
            {name: lines for name, lines in lengths.items() if lines > LONGEST_DESIGN_NOTE}, {}
        )

    def test_every_design_note_is_in_the_index(self):
        folder = ROOT / "docs" / "design"
        index = (folder / "README.md").read_text()
        self.assertEqual(
            [note.name for note in folder.glob("[a-z]*.md") if f"({note.name})" not in index], []
        )

    def test_every_page_is_in_the_manual(self):
        summary = (ROOT / "docs" / "SUMMARY.md").read_text()
        manual = ROOT / "docs"
        folders = [manual, manual / "guides", manual / "reference"]
        chapters = [
            page.relative_to(manual) for folder in folders for page in folder.glob("[a-z]*.md")
        ]
        self.assertEqual([page for page in chapters if f"({page})" not in summary], [])


if __name__ == "__main__":
    unittest.main()
