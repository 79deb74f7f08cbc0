"""Maintains a stack's history, even when a client deploys it one object at a time."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum

from orch_proto import defaults
from orch_proto.objects_pb2 import Stack, StackVersion
from orch_rpc.batching import by_size


def push_version(stack: Stack, version: StackVersion) -> None:
    """Makes a version the stack's current one, and drops the oldest versions that exceed the limits."""
    if stack.current.number:
        history = [stack.current, *stack.history][: defaults.STACK_HISTORY - 1]
        history = next(by_size(history, StackVersion.ByteSize, defaults.STACK_HISTORY_BYTES))
        retained = [StackVersion.FromString(item.SerializeToString()) for item in history]
        del stack.history[:]
        stack.history.extend(retained)
    stack.current.CopyFrom(version)


class DeployStep(IntEnum):
    """The steps of ``docker stack deploy``, in order."""

    REMOVE = 0
    NETWORKS = 1
    SECRETS = 2
    CONFIGS = 3
    SERVICES = 4


@dataclass(slots=True)
class RequestSeries:
    """Requests that appear to belong to one deploy."""

    step: DeployStep = DeployStep.REMOVE
    last_unix_ms: int = 0
    object_ids: set[str] = field(default_factory=set)
    #: The stack version that the series created, or 0 if it has not changed anything yet.
    version: int = 0


class SeriesTracker:
    """Groups requests into deploys, because Docker's client signals neither the start nor the end of one.

    A deploy follows `DeployStep` and writes each object once, changed or not. A request that breaks this pattern, or
    follows a pause, starts the next deploy. So does a change of leader, since nothing here is replicated.
    """

    def __init__(self) -> None:
        self._open: dict[tuple[str, str], RequestSeries] = {}

    def add(self, stack_id: str, author: str, step: DeployStep, object_id: str, now_ms: int) -> RequestSeries:
        """Adds a request to its series, and returns the series."""
        oldest_ms = now_ms - defaults.STACK_VERSION_GAP_MS
        self._open = {key: series for key, series in self._open.items() if series.last_unix_ms >= oldest_ms}
        series = self._open.get((stack_id, author))
        if series is None or step < series.step or object_id in series.object_ids:
            series = self._open[stack_id, author] = RequestSeries()
        series.step, series.last_unix_ms = step, now_ms
        series.object_ids.add(object_id)
        return series
