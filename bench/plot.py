"""Draws docs/lag.svg, the pipeline's lag against its rate, from bench/results/pipeline.md.

Usage: plot.py
"""

import matplotlib
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter

from report import MIRRORS, ROOT, build, values

GOAL_MS = 50
SOURCES = {"cluster": "o-", "local store": "s--"}


def draw(axes, percentile):
    for number, mirror in enumerate(MIRRORS):
        for source, style in SOURCES.items():
            columns = (
                values("pipeline", column, f"{mirror}, {source}")
                for column in ("rate", f"lag {percentile}, ms")
            )
            axes.plot(
                *zip(*sorted(zip(*columns))),
                style,
                color=f"C{number}",
                label=f"{mirror}, from a {source}",
            )
    axes.axhline(GOAL_MS, color="gray", linestyle=":", label=f"{GOAL_MS} ms")
    axes.set(
        title=percentile,
        xlabel="transactions a second",
        ylabel="lag, ms",
        xscale="log",
        yscale="log",
    )
    for axis in axes.xaxis, axes.yaxis:
        axis.set(
            major_locator=LogLocator(subs=(1, 2, 5)),
            major_formatter="{x:,.0f}",
            minor_formatter=NullFormatter(),
        )
    axes.label_outer()


def chart():
    figure = Figure(figsize=(10, 4.5), layout="constrained")
    for axes, percentile in zip(figure.subplots(1, 2, sharey=True), ("p50", "p99")):
        draw(axes, percentile)
    figure.suptitle(f"Lag against rate (commit {build('pipeline')})")
    figure.legend(
        *axes.get_legend_handles_labels(), loc="outside lower center", ncols=4, fontsize="small"
    )
    return figure


if __name__ == "__main__":
    # Text stays text, and the same figures give the same file.
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "maniac"})
    chart().savefig(ROOT / "docs/lag.svg", metadata={"Date": None, "Creator": None})
