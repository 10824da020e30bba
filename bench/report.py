"""Generates docs/performance.md and the README's figures from the results in bench/results/.

Usage: report.py

In a template, each `{{ call }}` is replaced with the result of a function of this file.
performance.md.in becomes the page, and figures.md.in goes between the README's two comments.
"""

import pathlib
import re
import statistics

ROOT = pathlib.Path(__file__).resolve().parent.parent
RESULTS = ROOT / "bench/results"
MIRRORS = "native tables", "tiers", "a lake"
MISSING = "not measured"
README_PART = re.compile(r"<!-- figures -->.*<!-- end of figures -->", re.DOTALL)


def result(name):
    return (RESULTS / f"{name}.md").read_text()


def cells(line):
    return [cell.strip() for cell in line[1:-1].split("|")]


def values(name, column, row=""):
    """Returns the numbers of a column in the rows that match the regular expression `row`.

    A row is matched as the first heading of its table, a colon, and its cells with commas between
    them. Raises LookupError if no row matches, so that a changed benchmark cannot go unnoticed.
    """
    found = []
    for table in re.findall(r"(?:^\|.*\n)+", result(name), re.MULTILINE):
        columns, _, *rows = map(cells, table.splitlines())
        if column in columns:
            found += [
                each[columns.index(column)]
                for each in rows
                if re.search(row, f"{columns[0]}: {', '.join(each)}")
            ]
    if not found:
        raise LookupError(f"{name}.md has no column {column!r} in a row that matches {row!r}")
    return [
        float(number.replace(",", ""))
        for cell in found
        for number in re.findall(r"\d[\d,]*(?:\.\d+)?", cell)
    ]


def rounded(number, unit="x"):
    digits = 0 if number >= 10 else 2 if unit == "x" and number < 3 else 1
    return f"{number:,.{digits}f}".removesuffix(".0") + unit


def span(name, column, row="", unit="x"):
    """Returns one value, or the range of several."""
    found = sorted(values(name, column, row))
    return (
        " to ".join(dict.fromkeys(rounded(number, unit) for number in found[:1] + found[-1:]))
        or MISSING
    )


def spread(name, column, row=""):
    """Returns three cells: the maximum, the median and the minimum."""
    found = values(name, column, row)
    return " | ".join(
        rounded(pick(found)) if found else MISSING for pick in (max, statistics.median, min)
    )


def quote(name, pattern):
    """Returns the first group of a regular expression in a result."""
    return re.search(pattern, result(name))[1]


def by_mirror(name, column, row, unit):
    return " | ".join(span(name, column, f"{mirror}, {row}", unit) for mirror in MIRRORS)


def judged(text, is_met):
    return text if is_met else f"{text} (missed)"


def delay_ms(mirror, percentile):
    """Returns the time from a commit to an answer that has it: the lag plus the query's time."""
    row = f"{mirror},"
    [rate] = values("aged_lake", "rate", row)
    assert rate >= 195, f"the pipeline reached only {rate} commits a second: use an idle machine"
    [lag] = values("aged_lake", f"lag {percentile}, ms", row)
    [query] = values("aged_lake", "query, ms", row)
    return lag + query


def delays(percentile):
    """Returns a cell for each mirror."""
    return " | ".join(rounded(delay_ms(mirror, percentile), " ms") for mirror in MIRRORS)


def delay_goal(percentile, goal_ms):
    """Returns the cells of the goal and of each mirror."""
    row = [rounded(goal_ms, " ms")]
    for mirror in MIRRORS:
        delay = delay_ms(mirror, percentile)
        row.append(judged(rounded(delay, " ms"), delay <= goal_ms))
    return " | ".join(row)


def speed_goal(query, goal):
    """Returns the cells of the goal and of each mirror."""
    speeds = (values("aged_lake", "speed", f"{mirror}, {query}") for mirror in MIRRORS)
    return " | ".join(
        [
            rounded(goal),
            *(
                judged(rounded(speed[0]), speed[0] >= goal) if speed else MISSING
                for speed in speeds
            ),
        ]
    )


def build(name):
    return f"{quote(name, '- Commit: (.*)')}, profile {quote(name, '- Profile: (.*)')}"


def builds():
    """Returns a row for each build that was measured, with links to its results."""
    links = {}
    for path in sorted(RESULTS.glob("*.md")):
        links.setdefault(build(path.stem), []).append(
            f"[{path.stem}](../bench/results/{path.name})"
        )
    return "\n".join(f"| {measured} | {', '.join(names)} |" for measured, names in links.items())


def render(template):
    """Returns the text of a template in bench/, with its figures."""
    text = (ROOT / "bench" / template).read_text()
    return re.sub(r"\{\{ (.*?) \}\}", lambda call: eval(call[1]), text)


def pages():
    """Returns the text that each page with figures should have, by its path."""
    readme = ROOT / "README.md"
    before, after = README_PART.split(readme.read_text())
    figures = f"<!-- figures -->\n\n{render('figures.md.in')}\n<!-- end of figures -->"
    return {
        ROOT / "docs/performance.md": render("performance.md.in"),
        readme: before + figures + after,
    }


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text)
