"""The faults that orch still has.

Each has a script of the same name in `scripts.py`, which must fail. So whoever fixes a fault has to delete its entry.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from simulation.releases import operations as ops
from simulation.releases.oracle import Story
from simulation.releases.player import ViolationError


class Fault(NamedTuple):
    """Excuses some symptoms, in the sequences that can have this cause."""

    name: str
    #: Each is the name of an invariant, and what it finds.
    symptoms: list[str]
    applies: Callable[[Story], object]

    def explains(self, violation: ViolationError) -> bool:
        return violation.symptom in self.symptoms and bool(self.applies(violation.story))


REQUESTS_FAIL = "all_is_well_is_true: requests fail"
NO_DATA = "data_stays: a task started without the data"

FAULTS = [
    # Volumes, and requests that fail outside a release.
    Fault("all-requests-fail-all-is-well", [REQUESTS_FAIL], lambda s: not s.now.good_sites),
    Fault("scaling-splits-volume", [NO_DATA], lambda s: not s.shape.autoscale and max(s.counts) > 1),
    Fault("autoscaling-splits-volume", [NO_DATA], lambda s: s.shape.autoscale and s.did(ops.Visit, ops.Scale)),
    Fault(
        "drain-strands-idle-service",
        ["keeps_serving: a drain has cut the site off from its data"],
        lambda s: s.just_did(ops.FallAsleep),
    ),
]


def known_fault(violation: ViolationError) -> str:
    """Returns the name of the first fault that explains a violation, or an empty string."""
    return next((fault.name for fault in FAULTS if fault.explains(violation)), "")
