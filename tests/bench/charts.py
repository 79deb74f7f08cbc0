"""Draws the documentation's charts from the results of `record.sh`, and rewrites the table in performance.md.

Needs `pip install matplotlib`.
"""

import json
import re
from pathlib import Path

import matplotlib as mpl
from comparison import RESULTS, recorded
from matplotlib.figure import Figure

DOCS = Path(__file__).resolve().parents[2] / "docs"
BETTER, WORSE = "#2a7f62", "#c2571a"
#: The colour of each product that users compare orch with.
PRODUCTS = {"orch": BETTER, "Swarm": "#6b7a90", "Compose": "#aab4c2"}
#: What the users' chart shows. It must keep the comparisons that orch loses.
IN_CHART = (
    "Update 3 replicas with a health check",
    "Update 3 replicas without a health check",
    "Edit a file, build and deploy",
    "List the services",
    "Lose a node: requests avoid it",
    "Lose a node: the replicas are back",
    "Deploy 100 replicas",
    "Replace a frozen leader",
    "Memory with 100 tasks",
    "Memory of a fresh node",
)
#: For each panel of the chart of large clusters: its title, and how to read its figure from a run of `many_nodes.py`.
PANELS = {
    "Deploy: CPU seconds": lambda run: run["phases"]["deploy"]["cpu_s"],
    "Deploy: MB sent to nodes": lambda run: run["phases"]["deploy"]["sent_bytes"] / 1e6,
    "Deploy: peak memory, MiB": lambda run: run["phases"]["deploy"]["peak_mib"],
    "One failed task: replaced after, ms": lambda run: run["phases"]["fail"]["replaced_ms"],
    "One failed task: CPU seconds": lambda run: run["phases"]["fail"]["cpu_s"] / 5,
    "Idle: % of a core": lambda run: 100 * run["phases"]["idle"]["cpu_s"] / run["phases"]["idle"]["wall_s"],
}


def quantity(value: float, unit: str) -> str:
    """Formats a figure with three digits, or as a whole number."""
    if value >= 1000:
        return f"{value:,.0f} {unit}"
    return f"{value * 1000:.3g} ms" if unit == "s" and value < 0.1 else f"{value:.3g} {unit}"


def by_product() -> dict[str, dict[str, tuple[float, str]]]:
    """Returns each product's figure and its label, for all work that was compared with Swarm or Compose."""
    found: dict[str, dict[str, tuple[float, str]]] = {work: {} for work in IN_CHART}
    for row in recorded():
        if row.competitor in PRODUCTS:
            failures = row.failed_requests or (None, None)
            for name, value, failed in zip(("orch", row.competitor), (row.ours, row.theirs), failures, strict=True):
                label = quantity(value, row.unit) + ("" if failed is None else f", {failed} failed requests")
                found.setdefault(row.work, {})[name] = value, label
    return {work: figures for work, figures in found.items() if figures}


def versus_swarm() -> Figure:
    """Draws orch beside Swarm and Compose, for the README and performance.md."""
    panels = {work: figures for work, figures in by_product().items() if work in IN_CHART}
    rows = (len(panels) + 1) // 2
    figure = Figure(figsize=(10, 0.4 + 1.3 * rows), layout="constrained")
    figure.get_layout_engine().set(hspace=0.1)
    for number, (work, figures) in enumerate(panels.items(), start=1):
        axes = figure.add_subplot(rows, 2, number)
        values, labels = zip(*figures.values(), strict=True)
        axes.bar_label(axes.barh(list(figures), values, 0.7, color=[PRODUCTS[n] for n in figures]), labels, padding=4)
        axes.set_title(work, loc="left", fontsize=11, fontweight="bold")
        axes.set(xlim=(0, 1.8 * max(values)), ylim=(len(PRODUCTS) - 0.5, -0.5), xticks=[])
        axes.tick_params(length=0)
        axes.spines[:].set_visible(False)
    figure.supxlabel("Shorter is better. Each panel has its own scale.", fontsize=10)
    return figure


def table() -> str:
    """Returns every comparison with Swarm or Compose as a Markdown table, with the lowest figure of a row in bold."""
    rows = [["Measurement", *PRODUCTS], ["---"] * (1 + len(PRODUCTS))]
    for work, figures in by_product().items():
        cells = {name: f"**{each[1]}**" if each == min(figures.values()) else each[1] for name, each in figures.items()}
        rows.append([work, *(cells.get(name, "") for name in PRODUCTS)])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def competitors() -> Figure:
    """Draws a bar for every recorded comparison, whether orch wins or loses it."""
    rows = sorted(recorded(), key=lambda row: row.theirs / row.ours)
    figure = Figure(figsize=(10, 1 + 0.36 * len(rows)), layout="constrained")
    axes = figure.subplots()
    ratios, positions = [row.theirs / row.ours for row in rows], range(len(rows))
    axes.barh(positions, [ratio - 1 for ratio in ratios], 0.6, left=1, color=[(WORSE, BETTER)[r > 1] for r in ratios])
    axes.set_yticks(positions, [row.work for row in rows])
    axes.secondary_yaxis("right").set_yticks(
        positions,
        [f"{quantity(row.ours, row.unit)}; {row.competitor}: {quantity(row.theirs, row.unit)}" for row in rows],
    )
    for position, ratio in zip(positions, ratios, strict=True):
        label = f"{ratio:.0f}" if ratio >= 10 else f"{ratio:.2g}"
        axes.annotate(label, (max(ratio, 1), position), (4, 0), textcoords="offset points", va="center")
    axes.set_xscale("log")
    axes.set_xlim(min(*ratios, 1) / 1.5, max(ratios) * 2.5)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_formatter("")
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xlabel("The competitor's cost divided by orch's: above 1, orch is better")
    return figure


def scale() -> Figure:
    """Draws the leader's costs against the size of the cluster."""
    outputs = (path.read_text().splitlines() for path in RESULTS.glob("nodes-*.txt"))
    runs = [json.loads(next(line for line in reversed(lines) if line.startswith("{"))) for lines in outputs]
    runs.sort(key=lambda run: run["nodes"])
    figure = Figure(figsize=(10, 5.6), layout="constrained")
    for (title, read), axes in zip(PANELS.items(), figure.subplots(2, 3, sharex=True).flat, strict=True):
        values = [read(run) for run in runs]
        axes.loglog([run["nodes"] for run in runs], values, "o-", color=BETTER)
        axes.set_ylim(min(values) / 3, max(values) * 3)
        axes.set_title(title)
        axes.set_xticks([20, 100, 500, 2000])
        axes.grid(alpha=0.3)
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_major_formatter("{x:,g}")
            axis.set_minor_formatter("")
        axes.yaxis.set_major_locator(mpl.ticker.LogLocator(subs=(1, 3)))
    figure.supxlabel("Nodes, with ten tasks each")
    return figure


def main() -> None:
    """Writes the charts and the table."""
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "orch"}):
        for chart in (competitors, versus_swarm, scale):
            chart().savefig(DOCS / "images" / f"{chart.__name__}.svg", metadata={"Date": None})
    page = DOCS / "reference" / "performance.md"
    page.write_text(re.sub(r"(?m)(^\|.*\n)+", table(), page.read_text(), count=1))


if __name__ == "__main__":
    main()
