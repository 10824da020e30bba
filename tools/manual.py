"""Builds the manual with mdBook, and fails if a page of it has a dead link.

Usage: manual.py OUTPUT

The chapters are those of docs/SUMMARY.md. The other pages and files that they link to are added.
"""

import html
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import urllib.parse

ROOT = pathlib.Path(__file__).resolve().parent.parent
SUMMARY = ROOT / "docs/SUMMARY.md"
DESIGN = ROOT / "docs/design"
LINK = re.compile(r"\]\((?![a-z]+:|#)([^)#\s]+)")


def links(page):
    prose = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    return [(page.parent / target).resolve() for target in LINK.findall(prose)]


def title(page):
    return next(line for line in page.read_text().splitlines() if line.startswith("#")).lstrip("# ")


def stage(source):
    """Copies the chapters and all that they link to, and writes the summary."""
    chapters = links(SUMMARY)
    files, others = [*chapters], []
    for file in files:
        (copy := source / file.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
        if file.suffix == ".md":
            files += [linked for linked in dict.fromkeys(links(file)) if linked not in files]
            others += [file] * (file not in chapters)
    entry = lambda page: f"  - [{title(page)}]({page.relative_to(ROOT)})\n"
    notes = [
        page for page in links(DESIGN / "README.md") if page.parent == DESIGN and page in others
    ]
    summary = LINK.sub(lambda link: "](" + os.path.normpath(f"docs/{link[1]}"), SUMMARY.read_text())
    summary += (
        "".join(map(entry, notes))
        + "- [Further pages]()\n"
        + "".join(map(entry, sorted(set(others) - set(notes))))
    )
    (source / "SUMMARY.md").write_text(summary)


def dead_links(site):
    for page in site.rglob("*.html"):
        content = page.read_text().partition("<main>")[2].partition("</main>")[0]
        for link in re.findall(r'(?:href|src)="(?![a-z]+:)([^"]+)"', content):
            path, _, anchor = urllib.parse.unquote(html.unescape(link)).partition("#")
            target = page.parent / path if path else page
            if not target.is_file() or anchor and f'id="{anchor}"' not in target.read_text():
                yield f"{page.relative_to(site)}: {link}"


def main(output):
    with tempfile.TemporaryDirectory() as directory:
        stage(pathlib.Path(directory, "src"))
        shutil.copy(ROOT / "docs/book.toml", directory)
        subprocess.run(["mdbook", "build", directory, "--dest-dir", output], check=True)
    if dead := sorted(dead_links(output)):
        sys.exit("manual: dead links:\n" + "\n".join(dead))
    print(f"The manual is in {output / 'index.html'}.")


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]).resolve())
