"""The faults that orch still has.

Each has a script of the same name in `scripts.py`, which must fail. So whoever fixes a fault has to delete its entry.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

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

FAULTS = [
    # Requests that fail outside a release.
    Fault("all-requests-fail-all-is-well", [REQUESTS_FAIL], lambda s: not s.now.good_sites),
]


def known_fault(violation: ViolationError) -> str:
    """Returns the name of the first fault that explains a violation, or an empty string."""
    return next((fault.name for fault in FAULTS if fault.explains(violation)), "")
