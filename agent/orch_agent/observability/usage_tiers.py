"""Columns of figures over time, in two resolutions: an hour in detail, and a day in outline."""

from __future__ import annotations

import math
from array import array
from collections.abc import Sequence
from dataclasses import dataclass

from orch_proto import defaults
from orch_proto.node_pb2 import UsageCall


@dataclass
class Tier:
    """Columns of equal length, with a value for each step."""

    step_ms: int
    kept_ms: int
    columns: list[array[float]]
    #: The number of the first step, counted from the epoch.
    first: int = 0

    def advance(self, at_unix_ms: int) -> None:
        """Makes the step that contains a time the last one. New steps start at 0."""
        step = at_unix_ms // self.step_ms
        self.expire(at_unix_ms)
        if step < self.first or not self.columns[0]:
            self.first = step
        length = step - self.first + 1
        for column in self.columns:
            del column[length:]  # the clock was set back
            column.extend([0.0] * (length - len(column)))

    def expire(self, now_unix_ms: int) -> None:
        """Drops the steps that are too old."""
        oldest_step = (now_unix_ms - self.kept_ms) // self.step_ms - 1
        count = oldest_step - self.first
        if count > 0:
            self.first += count
            for column in self.columns:
                del column[:count]


def new_tiers(columns: int) -> list[Tier]:
    """Returns an empty fine tier and an empty coarse one."""
    resolutions = (
        (defaults.USAGE_FINE_STEP_MS, defaults.USAGE_FINE_KEPT_MS),
        (defaults.USAGE_COARSE_STEP_MS, defaults.USAGE_COARSE_KEPT_MS),
    )
    return [Tier(step_ms, kept_ms, [array("f") for _ in range(columns)]) for step_ms, kept_ms in resolutions]


def select_steps(tiers: Sequence[Tier], call: UsageCall) -> tuple[Tier, range, list[slice]]:
    """Returns the tier that answers a call, the call's steps that it has, and the part of a column for each."""
    fine, coarse = tiers
    fits_coarse = call.step_ms % coarse.step_ms == 0 and call.since_unix_ms % coarse.step_ms == 0
    tier = coarse if fits_coarse else fine
    # A requested step covers `width` values of a column, and the first one begins at the index `offset`.
    width = max(call.step_ms // tier.step_ms, 1)
    offset = call.since_unix_ms // tier.step_ms - tier.first
    recorded_steps = math.ceil((len(tier.columns[0]) - offset) / width)
    steps = range(max(-offset // width, 0), min(recorded_steps, call.steps))
    return tier, steps, [slice(max(offset + step * width, 0), offset + (step + 1) * width) for step in steps]
