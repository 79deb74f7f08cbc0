"""Which answers fail a new revision, and which show that it has done well."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from orch_manager.releases.http_errors import Comparison
from orch_manager.state.request_counts import AnswerHistory, Answers

#: The requests and errors of the new revision in five seconds, and those of the stable revision.
Period = tuple[int, int, int, int]
BEFORE = [(0, 0, 100, 0)] * 50


def comparisons(periods: Iterable[Period]) -> list[Comparison]:
    new, stable, before, found = AnswerHistory(), AnswerHistory(), Answers(), []
    for number, period in enumerate(periods):
        if any(period[:2]):
            new = new.with_report(*period[:2], 5 * number)
        if any(period[2:]):
            stable = stable.with_report(*period[2:], 5 * number)
        if not new.periods:
            before = stable.total
        found.append(Comparison(new, stable, Answers(), before, 5 * number))
    return found


CASES: dict[str, tuple[list[Period], str]] = {
    "every request fails": ([(33, 33, 60, 0)], "failed"),
    "a tenth fails": ([(100, 10, 100, 0)] * 3, "failed"),
    "rare requests fail": ([(1, 1, 9, 0), *BEFORE] * 10, "failed"),
    "it fails after a good hour": ([(10, 0, 90, 0)] * 720 + [(10, 10, 90, 0)], "failed"),
    "the stable revision is long gone": (BEFORE + [(0, 0, 0, 0)] * 200 + [(20, 20, 0, 0)], "failed"),
    "the stable revision's last requests were cut": ([*BEFORE, (0, 0, 0, 2), (50, 50, 0, 0)], "failed"),
    "requests time out later": ([*BEFORE, (20, 0, 0, 0), *BEFORE, (0, 20, 0, 0)], "failed"),
    "too few errors": ([*BEFORE, (9, 9, 0, 0)], "open"),
    "too few requests": ([(19, 0, 100, 0)], "open"),
    "nothing to compare with": ([(500, 500, 1, 0)], "open"),
    "both begin to fail": (BEFORE + [(90, 90, 10, 10)] * 3, "open"),
    "the fault came just before": ([*BEFORE, (0, 0, 50, 50), (500, 500, 0, 0)], "open"),
    "both failed long ago": (BEFORE * 9 + [(10, 10, 90, 90)] * 20 + [(10, 0, 90, 0)] * 60, "open"),
    "slightly more errors": ([(10_000, 400, 10_000, 0)], "well"),
    "it fixes the stable revision": ([(20, 0, 100, 100)], "well"),
}


@pytest.mark.parametrize("case", CASES)
def test_what_the_answers_show(case: str) -> None:
    """Only a clear difference fails a new revision, and only its own good answers promote it."""
    periods, expected = CASES[case]
    found = comparisons(periods)
    assert any(each.failure() for each in found) == (expected == "failed")
    assert found[-1].has_done_well() == (expected == "well")


@pytest.mark.parametrize("share", [0.02, 0.2, 0.6])
def test_chance_fails_no_new_revision(share: float) -> None:
    """Two revisions that are equally unreliable are compared again after every report."""
    rng = random.Random(1)

    def errors(requests: int) -> int:
        return sum(rng.random() < share for _ in range(requests))

    for _ in range(20):
        assert not any(each.failure() for each in comparisons((10, errors(10), 40, errors(40)) for _ in range(60)))
