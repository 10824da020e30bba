"""One page of all figures: reads results/*.md in a directory, and writes RESULTS.md, results.json and charts/*.svg there.

Usage: report.py DIRECTORY
"""

import json
import pathlib
import re
import sys

import matplotlib

matplotlib.use("svg")
# Text stays text, and the same figures give the same file.
matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "maniac", "legend.fontsize": "small"})
from matplotlib import pyplot  # noqa: E402

INTRODUCTION = """# Results

Written by `bench/run.sh`: `make bench-full` measures everything again. The same figures are in
[results.json](results.json). Each section ends with its command, its commit and its machine.
Sections are measured at different times on a noisy machine, so compare only within one.
"""


def numbers(cell):
    return [float(number.replace(",", "")) for number in re.findall(r"\d[\d,]*(?:\.\d+)?", cell)]


def tables(text):
    """The tables of a page, each with its columns and its rows."""
    for block in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        columns, _, *rows = [[cell.strip() for cell in line[1:-1].split("|")] for line in block.splitlines()]
        yield {"columns": columns, "rows": [[{"text": cell, "numbers": numbers(cell)} for cell in row] for row in rows]}


def rows(area, column):
    """The rows of an area's tables that have a column, as the first cell's text and the cells by their columns."""
    having = [table for table in area["tables"] if column in table["columns"]]
    return [(row[0]["text"].replace("`", ""), dict(zip(table["columns"], row))) for table in having for row in table["rows"]]


def series(cells, pattern):
    """The number in the name of each column that matches, and the first one in its cell."""
    filled = [(name, cell) for name, cell in cells.items() if re.fullmatch(pattern, name) and cell["numbers"]]
    return [numbers(name)[0] for name, _ in filled], [cell["numbers"][0] for _, cell in filled]


def frontier(area, axes):
    for (name, writing), (_, asking) in zip(rows(area, "transactions/s"), rows(area, "queries/s")):
        clients = [column for column in writing | asking if " : " in column]
        points = [tuple(cells[at]["numbers"][0] if at in cells else 0 for cells in (writing, asking)) for at in clients]
        best = [one for one in points if not any(other != one and other[0] >= one[0] and other[1] >= one[1] for other in points)]
        axes.plot(*zip(*sorted(best)), marker="o", label=name)
    axes.set(title="HATtrick: the frontier", xlabel="transactions a second", ylabel="queries a second")


def freshness(area, axes):
    for name, cells in rows(area, "p95"):
        percents, ages = series(cells, r"p\d+")
        axes.plot(ages, percents, marker="o", label=name)
    axes.set(title="HATtrick: how old answers are", xlabel="ms", ylabel="percent of the queries", xscale="symlog")
    axes.set_xlim(left=0)


def branch_creation(area, axes):
    for name, cells in rows(area, "creating a branch, us"):
        middle, least, _ = cells["creating a branch, us"]["numbers"]
        axes.bar(name, middle, yerr=[[middle - least], [0]], label=f"a database of {name}")
    axes.set(title="Creating a branch: the median, and the least", ylabel="us")


CHARTS = {
    "hattrick": [frontier, freshness],
    "store": [branch_creation],
}


def draw(chart, area, directory):
    """Returns the Markdown that shows it."""
    figure, axes = pyplot.subplots(figsize=(10, 4.5), layout="constrained")
    # There are ten colours, and some charts have more lines.
    axes.set_prop_cycle(pyplot.cycler(linestyle=["-", "--"]) * pyplot.rcParams["axes.prop_cycle"])
    chart(area, axes)
    if not axes.has_data():
        sys.exit(f"report.py: the results have nothing for the chart {chart.__name__}")
    figure.legend(loc="outside right upper")
    path = f"charts/{chart.__name__}.svg"
    figure.savefig(directory / path, metadata={"Date": None, "Creator": None})
    return f"![{axes.get_title()}]({path})\n"


def main(directory):
    (directory / "charts").mkdir(exist_ok=True)
    areas, sections = {}, []
    for page in sorted((directory / "results").glob("*.md")):
        # Its links are relative to its folder.
        text = re.sub(r"\]\((?!\w+:|#)", "](results/", page.read_text())
        commands = [" ".join(lines.split()) for lines in re.findall(r"^Command: ((?:.+\n)+)", text, re.MULTILINE)]
        areas[page.stem] = area = {"measured": commands, "tables": list(tables(text))}
        sections += [text, *(draw(chart, area, directory) for chart in CHARTS.get(page.stem, []))]
    losses = (pathlib.Path(__file__).parent / "losses.md").read_text()
    (directory / "RESULTS.md").write_text("\n".join([INTRODUCTION, "#" + losses, *sections]))
    lines = [f"{json.dumps(name)}: {json.dumps(area)}" for name, area in areas.items()]
    (directory / "results.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]))
