"""The history of the CPU and memory usage of a node, its services and its tasks.

It covers the last hour at a fine resolution, the last day at a coarse one, and the last week by the hour.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from orch_agent.observability.usage_tiers import (
    Tier,
    fill_hourly_tier,
    new_tiers,
    parse_tiers,
    select_steps,
    serialise_tiers,
)
from orch_model.usage import COLUMNS, pack, unpack
from orch_proto import defaults
from orch_proto.node_pb2 import UsageCall, UsageResult, UsageSeries
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import FAILURE_REASON_OOM, TaskStatus

_STEP_MS: Final = defaults.USAGE_FINE_STEP_MS
#: The service ID and task ID of the series of the whole node.
_NODE: Final = ("", "")


class Reading(NamedTuple):
    """One sample of resource usage: the average CPU cores during a sampling step, and the memory and disk in use."""

    cores: float
    memory_bytes: float
    disk_bytes: float = 0


@dataclass
class _Track:
    """The usage history of one subject: the whole node, all tasks of a service on the node, or a single task."""

    about: UsageSeries
    #: The time series of each resolution, each with the `COLUMNS`. The first column has the sum of each step's CPU
    #: readings, and the other columns have peak values.
    tiers: list[Tier] = field(default_factory=list)

    def __post_init__(self) -> None:
        count = len(COLUMNS) - 1 if self.about.service_id else len(COLUMNS)  # only the node has a disk
        self.tiers = new_tiers(count)

    def add(self, at_unix_ms: int, reading: Reading) -> None:
        self.about.since_unix_ms = min(self.about.since_unix_ms or at_unix_ms, at_unix_ms)
        self.about.until_unix_ms = at_unix_ms + _STEP_MS
        for tier in self.tiers:
            tier.advance(at_unix_ms)
            sums, *peaks = tier.columns
            sums[-1] += reading.cores
            for column, value in zip(peaks, reading, strict=False):
                column[-1] = max(column[-1], value)

    def series(self, call: UsageCall, lifetime: UsageSeries) -> UsageSeries:
        """Returns this track's history, resampled to the period and step length that the call asks for.

        CPU usage is averaged over the part of each step that lies within `lifetime`. The other columns are peaks.
        """
        tier, steps, parts = select_steps(self.tiers, call)
        starts = (call.since_unix_ms + step * call.step_ms for step in steps)
        spans = (min(at + call.step_ms, lifetime.until_unix_ms) - max(at, lifetime.since_unix_ms) for at in starts)
        series = UsageSeries(first_step=steps.start if steps else 0)
        series.MergeFrom(self.about)
        series.cpu = pack(
            sum(tier.columns[0][part]) * _STEP_MS / max(span_ms, _STEP_MS)
            for part, span_ms in zip(parts, spans, strict=True)
        )
        if call.only_cpu:
            return series
        for name, column in zip(COLUMNS[1:], tier.columns[1:], strict=False):
            setattr(series, name, pack(max(column[part], default=0) for part in parts))
        return series

    def saved_series(self, tier: Tier) -> UsageSeries:
        """Returns all that one of this track's tiers has stored."""
        series = UsageSeries(first_step=tier.first)
        series.MergeFrom(self.about)
        for name, column in zip(COLUMNS, tier.columns, strict=False):
            setattr(series, name, pack(column))
        return series


class UsageHistory:
    """Keeps the time series of resource usage for a node, its services and its tasks, and answers queries.

    It is not thread-safe.
    """

    def __init__(self) -> None:
        self._tracks = {_NODE: _Track(UsageSeries())}
        self._latest: dict[tuple[str, str], Reading] = {}

    def record(self, at_unix_ms: int, node: Reading, tasks: Iterable[tuple[Task, Reading]]) -> None:
        """Adds the readings of the node and its tasks for the sampling step that starts at `at_unix_ms`.

        It also adds each service's total over its tasks, and expires old data.
        """
        self._latest = {_NODE: node}
        self._tracks[_NODE].add(at_unix_ms, node)
        services: dict[str, list[tuple[Task, Reading]]] = {}
        for task, reading in tasks:
            self._track(task, task.id).add(at_unix_ms, reading)
            self._latest[task.service_id, task.id] = reading
            services.setdefault(task.service_id, []).append((task, reading))
        for service_id, members in services.items():
            cores = sum(item.cores for _, item in members)
            memory = [item.memory_bytes for _, item in members]
            self._track(members[0][0], "").add(at_unix_ms, Reading(cores, sum(memory)))
            self._latest[service_id, ""] = Reading(cores, max(memory))
        self._expire(at_unix_ms)

    def record_end(self, task: Task, status: TaskStatus) -> None:
        """Records in a task's history when it ended, and its failure reason if any.

        For a task that the OOM killer ended, the memory limit is recorded as its peak, because it must have reached the
        limit at least briefly.
        """
        track = self._track(task, task.id)
        at_unix_ms = status.timestamp_unix_ms // _STEP_MS * _STEP_MS
        limit = task.spec.resources.limits.memory_bytes if status.reason == FAILURE_REASON_OOM else 0
        track.add(max(at_unix_ms, track.about.until_unix_ms - _STEP_MS), Reading(0, limit))
        track.about.failure = status.reason
        self._latest.pop((task.service_id, task.id), None)

    def _track(self, task: Task, task_id: str) -> _Track:
        key = (task.service_id, task_id)
        if key not in self._tracks:
            about = UsageSeries(service_id=task.service_id, stack_id=task.stack_id)
            if task_id:
                about.task_id = task_id
                about.service_name = task.service_name
                about.slot = task.slot
            self._tracks[key] = _Track(about)
        return self._tracks[key]

    def _expire(self, now_unix_ms: int) -> None:
        """Drops old data of the tasks and services that are no longer running, and limits how many are kept.

        Beyond `USAGE_FINISHED_SERIES`, the services with the most finished tasks lose their oldest.
        """
        ranks: Counter[str] = Counter()
        ranked = []
        for key in sorted(self._tracks.keys() - self._latest.keys(), key=lambda key: -self._until(key)):
            for tier in self._tracks[key].tiers:
                tier.expire(now_unix_ms)
            has_readings = bool(self._tracks[key].tiers[-1].columns[0])
            if has_readings:
                service_id, _ = key
                ranks[service_id] += 1
                ranked.append((ranks[service_id], -self._until(key), key))
            else:
                del self._tracks[key]
        for *_, key in sorted(ranked)[defaults.USAGE_FINISHED_SERIES :]:
            del self._tracks[key]

    def _until(self, key: tuple[str, str]) -> int:
        return self._tracks[key].about.until_unix_ms

    def answer(self, call: UsageCall, now_unix_ms: int) -> UsageResult:
        """Returns the usage history of the whole node, and of the services or tasks that the call selects."""
        result = UsageResult()
        node = self._tracks[_NODE].about
        is_recent = now_unix_ms - node.until_unix_ms < 3 * _STEP_MS
        latest = self._latest if is_recent else {}
        for key, track in self._tracks.items():
            if key != _NODE and not _is_selected(track.about, call):
                continue
            # A service's share is averaged over the whole step, so that the shares of several nodes add up.
            series = track.series(call, track.about if track.about.task_id else node)
            if reading := latest.get(key):
                series.latest.cpu, series.latest.memory_bytes, series.latest.disk_bytes = reading
            if key == _NODE:
                result.node.CopyFrom(series)
            elif series.cpu or reading:
                result.series.append(series)
        return result

    def dump(self) -> bytes:
        """Serialises the history for saving, as a `UsageResult` with a series for each resolution of each track."""
        return serialise_tiers([track.saved_series(tier) for tier in track.tiers] for track in self._tracks.values())

    def load(self, data: bytes) -> None:
        """Restores the usage history from the bytes that `dump` returned.

        Raises:
            DecodeError, ValueError: the data is damaged. Nothing is restored.
        """
        tracks = {}
        for saved in parse_tiers(data):
            track = tracks[saved[0].service_id, saved[0].task_id] = _Track(_about(saved[0]))
            for tier, series in zip(track.tiers, saved, strict=False):
                tier.first = series.first_step
                tier.columns = [unpack(getattr(series, name)) for name in COLUMNS[: len(tier.columns)]]
            fill_hourly_tier(track.tiers, summed_columns=1)
        self._tracks |= tracks


def _about(series: UsageSeries) -> UsageSeries:
    """Returns a copy of a series with only its metadata, such as the IDs, and none of its data points."""
    left_out = (*COLUMNS, "first_step")
    return UsageSeries(**{entry.name: value for entry, value in series.ListFields() if entry.name not in left_out})


def _is_selected(about: UsageSeries, call: UsageCall) -> bool:
    return (
        call.detail == (UsageCall.DETAIL_TASKS if about.task_id else UsageCall.DETAIL_SERVICES)
        and call.service_id in ("", about.service_id)
        and call.stack_id in ("", about.stack_id)
        and (not call.slots or about.slot in call.slots)
    )
