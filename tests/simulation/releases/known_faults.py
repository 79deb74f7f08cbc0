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


def _changed(story: Story, field: str) -> bool:
    """Returns whether a part of the file has changed since the last settled state."""
    return len({getattr(step.file, field) for step in story.steps[-len(story.recent) - 1 :]}) > 1


def _awaits_migration(story: Story) -> bool:
    return story.shape.waits and story.last.file.migration != "completes"


def _just_deployed(story: Story, program: str) -> bool:
    """Returns whether a version with a program is new since the last settled state."""
    new = story.now.history.keys() - story.before.history.keys()
    return any(story.world.versions[number].program == program for number in new)


DOWN = "keeps_serving: the site is down"
NO_RUN = "keeps_serving: the scheduled job ran 0 times"
NOT_RESTORED = "rollback_restores: the restored version does not run"
REQUESTS_FAIL = "all_is_well_is_true: requests fail"
FALSE_SUCCESS = "success_means_done: a program that cannot run has succeeded"
FALSE_HISTORY = "verdicts_agree: a version that cannot work is recorded as succeeded"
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
