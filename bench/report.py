"""Generates docs/performance.md and the figures of other pages from the results in bench/results/.

Usage: report.py

In a template, each `{{ call }}` is replaced with the result of a function of this file.
performance.md.in becomes the page. Each template of `PARTS` goes between two comments of its page.
"""

import math
import pathlib
import re
import statistics

ROOT = pathlib.Path(__file__).resolve().parent.parent
RESULTS = ROOT / "bench/results"
MIRRORS = "native tables", "tiers", "a lake"
MISSING = "not measured"
#: The design's example for each query: its milliseconds in SQLite and in DuckDB, and its ratio.
GOALS = {
    "point lookup": (0.1, 5, 0.02),
    "range scan": (10, 2, 5),
    "aggregation": (500, 15, 33),
    "join": (30_000, 200, 150),
    "window function": (5_000, 50, 100),
}
PART = re.compile(r"<!-- figures -->.*<!-- end of figures -->", re.DOTALL)
#: The pages of which one part is generated, and the template of that part.
PARTS = {
    "README.md": "figures.md.in",
    "docs/comparison.md": "reports.md.in",
    "docs/guides/lake-operations.md": "lake_scale.md.in",
    "docs/guides/scale.md": "deployment.md.in",
}


def result(name):
    return (RESULTS / f"{name}.md").read_text()


def tables(name):
    return re.findall(r"(?:^\|.*\n)+", result(name), re.MULTILINE)


def cells(line):
    return [cell.strip() for cell in line[1:-1].split("|")]


def values(name, column, row=""):
    """Returns the numbers of a column in the rows that match the regular expression `row`.

    A row is matched as the first heading of its table, a colon, and its cells with commas between
    them. Raises LookupError if no row matches, so that a changed benchmark cannot go unnoticed.
    """
    found = []
    for text in tables(name):
        columns, _, *rows = map(cells, text.splitlines())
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


def table(name, column):
    """Returns the table of a result that has this column, without its final line break."""
    [found] = [text for text in tables(name) if column in cells(text.splitlines()[0])]
    return found.rstrip()


def by_mirror(name, column, row, unit):
    return " | ".join(span(name, column, f"{mirror}, {row}", unit) for mirror in MIRRORS)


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


def precise(number, unit):
    """Rounds like `rounded`, but keeps two digits of a number below 1."""
    if not 0 < number < 1:
        return rounded(number, unit)
    digits = 1 - math.floor(math.log10(number))
    return f"{number:.{digits}f}".rstrip("0").removesuffix(".") + unit


def query_figure(name, column, tables, query):
    """Returns one figure of a query, or None if the stored result has no row for it."""
    try:
        [figure] = values(name, column, f": {tables}, {query},")
    except LookupError:
        return None
    return figure


def time_and_speed(ms, speed):
    return f"{precise(ms, ' ms')} ({precise(speed, 'x')})"


def goals_in_sqlite():
    """Returns a cell for each query, as do the next four functions."""
    return " | ".join(precise(ms, " ms") for ms, _, _ in GOALS.values())


def goals_in_duckdb():
    return " | ".join(time_and_speed(ms, speed) for _, ms, speed in GOALS.values())


def times_in_sqlite():
    times = (query_figure("analytics", "SQLite, ms", "native tables", query) for query in GOALS)
    return " | ".join(MISSING if ms is None else precise(ms, " ms") for ms in times)


def times_in_duckdb(name, tables, queries=GOALS):
    row = []
    for query in queries:
        ms = query_figure(name, "DuckDB, ms", tables, query)
        speed = query_figure(name, "speed", tables, query)
        row.append(MISSING if ms is None else time_and_speed(ms, speed))
    return " | ".join(row)


def times_over_control(mirror, control, name="analytics"):
    row = []
    for query in GOALS:
        ms = query_figure(name, "DuckDB, ms", mirror, query)
        control_ms = query_figure(name, "DuckDB, ms", control, query)
        row.append(MISSING if None in (ms, control_ms) else rounded(ms / control_ms))
    return " | ".join(row)


def aged_times(mirror):
    """Returns a cell for each query that the benchmark of the aged lake runs."""
    return times_in_duckdb("aged_lake", mirror, ("aggregation", "join", "window function"))


def report_costs(way):
    """Returns the processor seconds of one report, and those of an hour without reports."""
    [report] = values("reports", "its processor time, s", f"way: {way}")
    [hourly] = values("reports", "an hour without reports, s", f"way: {way}")
    return report, hourly


def report_cells(way):
    """Returns three cells: the time of a report, its cost, and the cost of an idle hour."""
    [seconds] = values("reports", "a report, s", f"way: {way}")
    report, hourly = report_costs(way)
    return f"{seconds:.2f} s | {report:.2f} | {hourly:.0f}"


def reports_a_minute(way, other):
    """Returns the rate of reports above which `way` costs less processor time than `other`."""
    report, hourly = report_costs(way)
    other_report, other_hourly = report_costs(other)
    assert report < other_report, f"{way} is never cheaper than {other}: rewrite the advice"
    return round((hourly - other_hourly) / (other_report - report) / 60)


def reports_to_repay_first_query():
    """Returns the number of further reports after which `maniac query` has cost less in all."""
    [first] = values("reports", "processor, s", "first answer: `maniac query`")
    scan, _ = report_costs("`sqlite_scanner`")
    later, _ = report_costs("`maniac query`")
    return math.ceil((first - scan) / (scan - later))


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
    return re.sub(r"\{\{ (.*?) \}\}", lambda call: str(eval(call[1])), text)


def pages():
    """Returns the text that each page with figures should have, by its path."""
    texts = {ROOT / "docs/performance.md": render("performance.md.in")}
    for name, template in PARTS.items():
        page = ROOT / name
        before, after = PART.split(page.read_text())
        figures = f"<!-- figures -->\n\n{render(template)}\n<!-- end of figures -->"
        texts[page] = before + figures + after
    return texts


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text)
