"""Stores time series at two resolutions, called tiers: a fine one for an hour, and a coarse one for a day."""

from __future__ import annotations

import math
from array import array
from collections.abc import Sequence
from dataclasses import dataclass

from orch_proto import defaults
from orch_proto.node_pb2 import UsageCall


@dataclass
class Tier:
    """A time series at one resolution: equally long columns of values, with one value for each time step."""

    step_ms: int
    kept_ms: int
    columns: list[array[float]]
    #: The number of the first stored step, counted from the Unix epoch.
    first: int = 0

    def advance(self, at_unix_ms: int) -> None:
        """Extends the columns with zeros so that their last value is for the step that contains `at_unix_ms`.

        Expired steps are dropped, and so are any later steps if the clock was set back.
        """
        step = at_unix_ms // self.step_ms
        self.expire(at_unix_ms)
        if step < self.first or not self.columns[0]:
            self.first = step
        length = step - self.first + 1
        for column in self.columns:
            del column[length:]  # Later steps exist only if the clock was set back.
            column.extend([0.0] * (length - len(column)))

    def expire(self, now_unix_ms: int) -> None:
        """Drops the steps that are older than `kept_ms`."""
        oldest_step = (now_unix_ms - self.kept_ms) // self.step_ms - 1
        count = oldest_step - self.first
        if count > 0:
            self.first += count
            for column in self.columns:
                del column[:count]


def new_tiers(columns: int) -> list[Tier]:
    """Returns an empty fine tier and an empty coarse tier, each with this number of columns."""
    resolutions = (
        (defaults.USAGE_FINE_STEP_MS, defaults.USAGE_FINE_KEPT_MS),
        (defaults.USAGE_COARSE_STEP_MS, defaults.USAGE_COARSE_KEPT_MS),
    )
    return [Tier(step_ms, kept_ms, [array("f") for _ in range(columns)]) for step_ms, kept_ms in resolutions]


def select_steps(tiers: Sequence[Tier], call: UsageCall) -> tuple[Tier, range, list[slice]]:
    """Maps the time steps that a usage query asks for to the stored data.

    Returns:
        The tier to read, which is the coarse one if the query is aligned to it; the indexes of the query's steps for
        which that tier has data; and, for each of these steps, the slice of a column that it covers.
    """
    fine, coarse = tiers
    fits_coarse = call.step_ms % coarse.step_ms == 0 and call.since_unix_ms % coarse.step_ms == 0
    tier = coarse if fits_coarse else fine
    # A requested step covers `width` values of a column, and the first one begins at the index `offset`.
    width = max(call.step_ms // tier.step_ms, 1)
    offset = call.since_unix_ms // tier.step_ms - tier.first
    recorded_steps = math.ceil((len(tier.columns[0]) - offset) / width)
    steps = range(max(-offset // width, 0), min(recorded_steps, call.steps))
    return tier, steps, [slice(max(offset + step * width, 0), offset + (step + 1) * width) for step in steps]
