"""Stores time series at three resolutions, called tiers: fine for an hour, coarse for a day, and hourly for a week."""

import math
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from orch_model.usage import RESOLUTIONS
from orch_proto.node_pb2 import UsageCall, UsageResult, UsageSeries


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
    """Returns an empty tier for each resolution, finest first, each with this number of columns."""
    return [Tier(step_ms, kept_ms, [array("f") for _ in range(columns)]) for step_ms, kept_ms in RESOLUTIONS]


def serialise_tiers(subjects: Iterable[Sequence[UsageSeries]]) -> bytes:
    """Serialises a history for saving. Each subject, such as a task, has one series for each of its tiers."""
    saved = UsageResult()
    for fine, coarse, hourly in subjects:
        saved.series.extend([fine, coarse])
        saved.hourly_series.append(hourly)
    return saved.SerializeToString()


def parse_tiers(data: bytes) -> list[tuple[UsageSeries, ...]]:
    """Returns the series of each subject from the bytes of `serialise_tiers`. orch 0.2.0 saved no hourly series.

    Raises:
        DecodeError, ValueError: the data is damaged.
    """
    saved = UsageResult.FromString(data)
    by_tier: list[Sequence[UsageSeries]] = [saved.series[::2], saved.series[1::2]]
    if saved.hourly_series:
        by_tier.append(saved.hourly_series)
    return list(zip(*by_tier, strict=True))


def fill_hourly_tier(tiers: Sequence[Tier], summed_columns: int) -> None:
    """Fills an empty hourly tier from the coarse one, for a history that orch 0.2.0 has saved.

    The first `summed_columns` columns have sums, and the others have peaks.
    """
    _, coarse, hourly = tiers
    if hourly.columns[0]:
        return
    for step, values in enumerate(zip(*coarse.columns, strict=True), coarse.first):
        hourly.advance(step * coarse.step_ms)
        for index, (column, value) in enumerate(zip(hourly.columns, values, strict=True)):
            column[-1] = column[-1] + value if index < summed_columns else max(column[-1], value)


def select_steps(tiers: Sequence[Tier], call: UsageCall) -> tuple[Tier, range, list[slice]]:
    """Maps the time steps that a usage query asks for to the stored data.

    Returns:
        The tier to read, which is the coarsest one that the query is aligned to; the indexes of the query's steps for
        which that tier has data; and, for each of these steps, the slice of a column that it covers.
    """
    aligned = [tier for tier in tiers if call.step_ms % tier.step_ms == 0 and call.since_unix_ms % tier.step_ms == 0]
    tier = aligned[-1] if aligned else tiers[0]
    # A requested step covers `width` values of a column, and the first one begins at the index `offset`.
    width = max(call.step_ms // tier.step_ms, 1)
    offset = call.since_unix_ms // tier.step_ms - tier.first
    recorded_steps = math.ceil((len(tier.columns[0]) - offset) / width)
    steps = range(max(-offset // width, 0), min(recorded_steps, call.steps))
    return tier, steps, [slice(max(offset + step * width, 0), offset + (step + 1) * width) for step in steps]
