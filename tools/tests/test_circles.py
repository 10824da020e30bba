"""Checks that neither the files of a crate nor its folders import each other in a cycle.

A file needs the names that it imports and the paths in its code, followed through `use` to the file
that defines them. Calls of methods do not count. A folder needs a sibling folder if one of its
files, at any depth, needs a file in that sibling.
"""

import os
import pathlib
import re
import tempfile
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
USE = re.compile(r"^ *(pub(?:\([^)]*\))? )?use ([^;]+);", re.M)
BRACES = re.compile(r"([\w:]*)\{([^{}]*)\}")
PATH = re.compile(r"(?<![\w:])\w+(?:::\w+)+")
UNIT_TESTS = re.compile(r"#\[cfg\(test\)\]\s*mod \w+ \{")


def leaves(tree):
    return [leaf.strip() for leaf in tree.split(",") if leaf.strip()]


def imports(text):
    """The names that a file imports: whether it hands each on, and its path. `use a::{b as c}` has c, which is (a, b)."""
    found = {}
    for public, tree in USE.findall(text):
        while "{" in tree:
            # `a::{b, c}` becomes `a::b,a::c`, the innermost braces first.
            tree = BRACES.sub(
                lambda braces: ",".join(braces[1] + leaf for leaf in leaves(braces[2])), tree
            )
        for leaf in leaves(tree):
            path, _, name = leaf.partition(" as ")
            path = tuple(path.removesuffix("::self").split("::"))
            found[name or path[-1]] = (bool(public), path)
    return found


class Crate:
    """Its files by their modules: `crate::a::b` is (a, b)."""

    def __init__(self, source):
        self.texts = {}
        for file in source.rglob("*.rs"):
            module = file.relative_to(source).with_suffix("").parts
            if not module[-1].endswith("tests"):
                text = UNIT_TESTS.split(re.sub(r"//.*", "", file.read_text()))[0]
                self.texts[module[:-1] if module[-1] in ("lib", "main", "mod") else module] = text
        self.imports = {module: imports(text) for module, text in self.texts.items()}

    def definition(self, module, path):
        """The file that defines what a path in a module means: `None` for a module, and for what another crate has."""
        if not path:
            return None
        first, rest = path[0], path[1:]
        if first in ("crate", "self", "super"):
            return self.definition({"crate": (), "self": module, "super": module[:-1]}[first], rest)
        is_module = (*module, first) in self.texts
        if first in self.imports[module] and not (is_module and rest):
            _, target = self.imports[module][first]
            is_here = target[0] in ("crate", "self", "super") or (*module, target[0]) in self.texts
            return self.definition(module, target + rest) if is_here else None
        return self.definition((*module, first), rest) if is_module else module

    def needs(self, module):
        code = USE.sub("", self.texts[module])
        paths = {tuple(path.split("::")) for path in PATH.findall(code)}
        for name, (is_public, _) in self.imports[module].items():
            # What is handed on may be used too. Functions and methods can have the same name.
            if not is_public or re.search(rf"(?<!fn )(?<!\.)\b{re.escape(name)}\b", code):
                paths.add((name,))
        return {self.definition(module, path) for path in paths} - {module, None}

    def circles(self):
        """Returns each group of files that need each other."""
        return find_cycles({module: self.needs(module) for module in self.texts})

    def folder_circles(self):
        """Returns each group of sibling folders that need each other."""
        folders = {module[:-1] for module in self.texts if len(module) > 1}
        needs = {folder: set() for folder in folders}
        for module in self.texts:
            for needed in self.needs(module):
                # The two paths part at this depth, so their prefixes up to it are siblings.
                depth = len(os.path.commonprefix([module, needed])) + 1
                source = module[:depth]
                target = needed[:depth]
                if len(source) == len(target) and {source, target} <= folders:
                    needs[source].add(target)
        return find_cycles(needs)


def find_cycles(needs):
    """Returns the names in each cycle of a graph, which maps a module to those that it needs."""
    reachable = {module: set(needed) for module, needed in needs.items()}
    for between in reachable:
        for reached in reachable.values():
            if between in reached:
                reached |= reachable[between]

    cycles = set()
    for module, reached in reachable.items():
        cycles.add(frozenset(other for other in reached if module in reachable[other]))
    return sorted(
        sorted("/".join(module) or "lib" for module in cycle) for cycle in cycles if cycle
    )


class Circles(unittest.TestCase):
    def test_no_crate_has_any(self):
        roots = [
            f"{folder}/src/{name}.rs"
            for folder in ("*", "[!.]*/*", "shared/*/*")
            for name in ("lib", "main")
        ]
        crates = [root.parent for pattern in roots for root in ROOT.glob(pattern)]
        self.assertIn(ROOT / "clients/cli/src", crates)
        for source in crates:
            with self.subTest(crate=source.relative_to(ROOT)):
                crate = Crate(source)
                self.assertEqual(crate.circles(), [])
                self.assertEqual(crate.folder_circles(), [])

    def test_one_is_found_by_way_of_others(self):
        with tempfile.TemporaryDirectory() as folder:
            source = pathlib.Path(folder)
            (source / "lib.rs").write_text("mod a;\nmod b;\nmod c;\npub use a::{A, B as C};\n")
            (source / "a.rs").write_text("use crate::b;\npub struct A(b::B);\n")
            (source / "b.rs").write_text("pub struct B(super::c::D);\n")
            (source / "c.rs").write_text("use crate::{C};\npub struct D(C);\n")
            self.assertEqual(Crate(source).circles(), [["a", "b", "c"]])

    def test_folders_can_have_one_although_their_files_have_none(self):
        files = {
            "lib.rs": "mod a;\nmod b;\n",
            "a/mod.rs": "pub mod high;\npub mod low;\n",
            "a/high.rs": "use crate::b::middle::Middle;\n",
            "a/low.rs": "pub struct Low;\n",
            "b/mod.rs": "pub mod middle;\n",
            "b/middle.rs": "use crate::a::low::Low;\npub struct Middle(Low);\n",
        }
        with tempfile.TemporaryDirectory() as folder:
            source = pathlib.Path(folder)
            for name, text in files.items():
                (source / name).parent.mkdir(exist_ok=True)
                (source / name).write_text(text)
            crate = Crate(source)
        self.assertEqual(crate.circles(), [])
        self.assertEqual(crate.folder_circles(), [["a", "b"]])


if __name__ == "__main__":
    unittest.main()
