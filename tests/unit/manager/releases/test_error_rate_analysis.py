"""Which answers fail a new revision, and which show that it has done well."""

import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

import pytest

from orch_manager.releases.error_rate_analysis import Comparison, worst_span
from orch_manager.state.request_counts import AnswerHistory, Tally

#: What the new revision and the stable revision report for five seconds, such as "9 good 1 error". An "overdue" request
#: is waiting too.
Period = tuple[str, str]
BEFORE = [("", "100 good")] * 50
#: Enough time for a new revision to warm up.
PAUSE = [("", "")] * 2
POLLED = [("", "1 good 50 overdue"), ("", "500 good 50 overdue")]


def with_report(history: AnswerHistory, report: str, now_s: float) -> AnswerHistory:
    words = report.split()
    counts = Counter(dict(zip(words[1::2], map(int, words[::2]), strict=True)))
    overdue = counts.pop("overdue", 0)
    history = replace(history, waiting=counts.pop("waiting", 0) + overdue, overdue=overdue)
    ended = Tally(counts.total(), counts["good"], counts["errors"], counts["abandoned"])
    return history.with_report(ended, now_s) if words else history


def comparisons(periods: Iterable[Period]) -> list[Comparison]:
    new, stable, before, found = AnswerHistory(), AnswerHistory(), Tally(), []
    for number, (new_report, stable_report) in enumerate(periods):
        new = with_report(new, new_report, 5 * number)
        stable = with_report(stable, stable_report, 5 * number)
        if not new.periods:
            before = stable.total
        found.append(Comparison(new, Tally(), worst_span(stable, before), stable.long_polls, 5 * number))
    return found


def verdict(found: list[Comparison]) -> str:
    if any(each.failure() for each in found):
        return "failed"
    if found[-1].is_undecided():
        assert found[-1].doubt()
        return "undecided"
    if found[-1].has_done_well():
        return "well"
    return "doubt" if found[-1].doubt() else "passed"


CASES: dict[str, tuple[list[Period], str]] = {
    "every request fails": ([("33 errors", "60 good")], "failed"),
    "a tenth fails": ([("90 good 10 errors", "100 good")] * 3, "failed"),
    "rare requests fail": ([("1 good", "")] + [("1 errors", "9 good"), *BEFORE] * 10, "failed"),
    "it fails after a good hour": ([("10 good", "90 good")] * 720 + [("10 errors", "90 good")], "failed"),
    "the stable revision is long gone": (BEFORE + [("", "")] * 200 + [("20 errors", "")], "failed"),
    "the stable revision's last requests were cut": ([*BEFORE, ("", "2 errors"), ("50 errors", "")], "failed"),
    "too few errors": ([*BEFORE, ("20 good 9 errors", "")], "undecided"),
    "too few requests": ([("19 good", "100 good")], "passed"),
    "nothing to compare with": ([("500 errors", "")], "doubt"),
    "both begin to fail": (BEFORE + [("90 errors", "10 errors")] * 3, "doubt"),
    "the fault came just before": ([*BEFORE, ("", "50 errors"), ("500 errors", "")], "doubt"),
    "both failed long ago": (
        BEFORE * 9 + [("10 errors", "90 errors")] * 20 + [("10 good", "90 good")] * 60,
        "passed",
    ),
    "both have some errors": ([("90 good 10 errors", "90 good 10 errors")] * 9, "passed"),
    "slightly more errors": ([("9600 good 400 errors", "10000 good")], "well"),
    "it fixes the stable revision": ([("20 good", "100 errors")], "well"),
    "it answers 503 while it warms up": ([*BEFORE, ("6 errors", ""), ("9 good", ""), *[("40 good", "")] * 3], "well"),
    # Quiet sites
    "three requests all fail": ([("", "1 good"), ("3 errors", ""), *PAUSE], "failed"),
    "two requests both fail": ([("", "1 good"), ("2 errors", "")], "undecided"),
    "three fail, as many did before": ([("", "6 good 4 errors"), ("3 errors", ""), *PAUSE], "undecided"),
    "six fail, as many did before": ([("", "6 good 4 errors"), ("6 errors", ""), *PAUSE], "failed"),
    "a scanner's 404 is no good answer": ([("", "5 good"), ("3 errors 2 404", ""), *PAUSE], "failed"),
    "a scanner causes a few errors": ([("", "5 good"), ("3 errors 30 404", "")], "undecided"),
    "only scanners come": ([("100 404", "100 good")], "passed"),
    # Unanswered requests
    "clients give up": ([*BEFORE, ("3 abandoned", ""), *PAUSE], "failed"),
    "a client waits after giving up once": ([*BEFORE, ("1 abandoned 5 waiting", "")], "undecided"),
    "a client gives up twice": (
        [*BEFORE, ("1 waiting", ""), *[("1 abandoned 1 waiting", "")] * 2],
        "failed",
    ),
    "one page hangs": ([*BEFORE, ("50 good 50 abandoned", "")], "failed"),
    "pages begin to hang beside static files": ([*BEFORE, ("20 good 10 waiting", "")], "undecided"),
    "pages keep hanging beside static files": ([*BEFORE, ("40 good 5 overdue 15 waiting", "")], "failed"),
    "clients have begun to wait": ([*BEFORE, ("9 waiting", "")], "undecided"),
    "a load test gets stuck": ([("", "5000 good 10 overdue")] * 9 + [("2 good 10 overdue", "")], "failed"),
    "the first answers are slow": ([*BEFORE, ("30 waiting", ""), ("60 good", "")], "well"),
    "a few clients are impatient": ([*BEFORE, ("900 good 100 abandoned", "")], "well"),
    "it hangs after a good hour": ([("10 good", "90 good")] * 720 + [("50 waiting", "90 good")], "passed"),
    "both hang": ([*BEFORE, ("", "50 abandoned"), ("50 abandoned 50 overdue", "")], "doubt"),
    "long polls reconnect": ([*POLLED, ("50 overdue", "")], "passed"),
    "long polls beside pages": ([*POLLED, ("20 good 50 overdue", "")], "well"),
    "pages hang beside long polls": ([*POLLED, ("5 abandoned 50 overdue", ""), *PAUSE], "failed"),
    "long polls that clients end": ([("", "5 good 5 abandoned")] * 9 + [("5 good 5 abandoned", "")] * 9, "well"),
    "a long poll outlasts the baseline": (BEFORE + [("", "1 overdue")] * 99 + [("3 errors", ""), *PAUSE], "failed"),
}


@pytest.mark.parametrize("case", CASES)
def test_what_the_answers_show(case: str) -> None:
    """Only a clear difference fails a new revision, and only its own good answers promote it."""
    periods, expected = CASES[case]
    assert verdict(comparisons(periods)) == expected


@pytest.mark.parametrize("share", [0.02, 0.2, 0.6])
def test_chance_fails_no_new_revision(share: float) -> None:
    """Two revisions that are equally unreliable are compared again after every report."""
    rng = random.Random(1)

    def report(requests: int) -> str:
        errors = sum(rng.random() < share for _ in range(requests))
        return f"{requests - errors} good {errors} errors"

    for _ in range(20):
        assert not any(each.failure() for each in comparisons((report(10), report(40)) for _ in range(60)))
