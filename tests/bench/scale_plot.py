"""Draws cost against cluster size: `python tests/bench/scale_plot.py OUTPUT.svg LABEL=RESULTS.jsonl...`.

Each file is one curve, and holds the last lines of runs of `many_nodes.py`. It needs `pip install matplotlib`.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

#: For each panel: its title, and how to read its figure from a run.
PANELS = {
    "Deploy: CPU seconds": lambda run: run["phases"]["deploy"]["cpu_s"],
    "Deploy: MB sent to nodes": lambda run: run["phases"]["deploy"]["sent_bytes"] / 1e6,
    "Deploy: peak memory, MiB": lambda run: run["phases"]["deploy"]["peak_mib"],
    "One failed task: replaced after, ms": lambda run: run["phases"]["fail"]["replaced_ms"],
    "One failed task: CPU seconds": lambda run: run["phases"]["fail"]["cpu_s"] / 5,
    "Idle: % of a core": lambda run: 100 * run["phases"]["idle"]["cpu_s"] / run["phases"]["idle"]["wall_s"],
}


def main() -> None:
    output, *curves = sys.argv[1:]
    figure = Figure(figsize=(10, 5.6), layout="constrained")
    panels = dict(zip(PANELS, figure.subplots(2, 3, sharex=True).flat, strict=True))
    for label, _, path in (curve.partition("=") for curve in curves):
        runs = sorted(map(json.loads, Path(path).read_text().splitlines()), key=lambda run: run["nodes"])
        for title, axes in panels.items():
            axes.loglog([run["nodes"] for run in runs], [PANELS[title](run) for run in runs], "o-", label=label)
    for title, axes in panels.items():
        axes.set_title(title)
        axes.set_xticks([20, 100, 500, 2000])
        axes.grid(alpha=0.3)
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_major_formatter("{x:,g}")
            axis.set_minor_formatter("")
        axes.yaxis.set_major_locator(mpl.ticker.LogLocator(subs=(1, 3)))
    figure.supxlabel("Nodes, with ten tasks each")
    figure.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=len(curves), frameon=False)
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "orch"}):
        figure.savefig(output, metadata={"Date": None})


if __name__ == "__main__":
    main()
