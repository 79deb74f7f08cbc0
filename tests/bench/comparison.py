"""The line with which a benchmark hands a result to `charts.py`."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

RESULTS = Path(__file__).with_name("results")
_PREFIX = "comparison: "


@dataclass(frozen=True)
class Comparison:
    """What the same work costs orch and a competitor, as medians of one run. Less is better."""

    work: str
    competitor: str
    #: "s" or "MiB".
    unit: str
    ours: float
    theirs: float
    #: How many requests failed meanwhile on orch and on the competitor, if a client counted them.
    failed_requests: Sequence[int] | None = None


def report(
    work: str,
    competitor: str,
    ours: Sequence[float],
    theirs: Sequence[float],
    unit: str = "s",
    *,
    failed_requests: tuple[int, int] | None = None,
) -> None:
    """Prints the medians of both series as a line that `recorded` reads."""
    our_median, their_median = (float(f"{median(series):.4g}") for series in (ours, theirs))
    row = Comparison(work, competitor, unit, our_median, their_median, failed_requests)
    print(_PREFIX + json.dumps(asdict(row)), flush=True)


def recorded() -> list[Comparison]:
    """Returns every comparison in the results of `record.sh`."""
    lines = (line for path in sorted(RESULTS.glob("*.txt")) for line in path.read_text().splitlines())
    return [Comparison(**json.loads(line.removeprefix(_PREFIX))) for line in lines if line.startswith(_PREFIX)]
