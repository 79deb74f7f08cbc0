"""Records how a routed service follows real requests, and draws its replicas against the load.

    python tests/bench/autoscale.py docs/images/autoscale.svg

It takes about five minutes, and needs `pip install matplotlib`.
"""

import sys
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.playground_setup import bench_playground
from support.cluster.autoscale_run import DELAY_S, TARGET, Run, record
from support.cluster.route_lab import route_lab


def draw(run: Run, output: str) -> None:
    """Uses one scale for both curves: the line of the replicas is also the load that they are meant for."""
    figure = Figure(figsize=(8, 3.6), layout="constrained")
    axes, points = figure.subplots(), run.points
    spans = list(zip(points, points[2:], strict=False))
    rates = [(last.requests - first.requests) / (last.at_s - first.at_s) for first, last in spans]
    axes.fill_between([last.at_s for _, last in spans], rates, color="C0", alpha=0.3, linewidth=0, label="Requests")
    capacity = [point.running * TARGET for point in points]
    axes.step([point.at_s for point in points], capacity, "C1", where="post", linewidth=2, label="Running replicas")
    axes.set(xlabel="Seconds", ylabel="Requests per second", xlim=(0, points[-1].at_s), ylim=(0, 6 * TARGET))
    axes.secondary_yaxis("right", (lambda rate: rate / TARGET, lambda count: count * TARGET)).set_ylabel("Replicas")
    summary = f"{len(run.failures)} of {points[-1].requests:,} requests failed"
    axes.set_title(f"requests: {TARGET}, scale_down_delay: {DELAY_S}s; {summary}", fontsize=11)
    axes.grid(alpha=0.3)
    axes.legend(loc="upper left", frameon=False)
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "orch"}):
        figure.savefig(output, metadata={"Date": None})


def main() -> None:
    (output,) = sys.argv[1:]
    with bench_playground(workers=2) as playground, route_lab(playground) as lab:
        run = record(lab, hold_s=45)
    print(*run.tallies, sep="\n")
    draw(run, output)


if __name__ == "__main__":
    main()
