"""Decides whether the node is under disk pressure (space or inodes) or memory pressure (decision 101).

Pressure means high usage, as in Kubernetes. It is not the kernel's pressure stall information (PSI).
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from orch_model.resource_pressure import is_full_disk, used_percent
from orch_model.status.alarm import Alarm
from orch_proto import defaults
from orch_proto.objects_pb2 import Consumer, NodeDescription, ResourcePressure
from orch_proto.types_pb2 import Capacity
from orch_support import loggers
from orch_support.cancellation import TaskGroup
from orch_support.clock import now_unix_ms
from orch_support.state_files import write_file
from orch_support.waiting import until_tick_s

_log = loggers.get("node")
#: The time between readings. It is a multiple of the other checks' interval, so that it causes no extra wake-ups on an
#: idle node.
_INTERVAL_S: Final = 2 * defaults.NODE_CHECK_INTERVAL_MS / 1000
#: A resource under pressure is reported again when its usage has changed by this many percentage points.
_MARKED_CHANGE: Final = 2
#: How often the biggest consumers of a resource under pressure are measured again while its usage is steady.
_REFRESH_MINUTES: Final = 15
#: Identifies a resource: its kind ("space", "inodes" or "memory") and, for a disk, its path.
type _Key = tuple[str, str]


class ResourcePressureMonitor:
    """Monitors the node's disk space, inodes and memory, and tracks which of them are under pressure.

    Args:
        file: where the state is saved for the next orchd. It must not be on a disk that may be full.
        read: returns the current usage of each resource.
        find_consumers: returns what is using a resource. It may be slow.
    """

    def __init__(
        self,
        file: Path,
        read: Callable[[], Awaitable[Sequence[Capacity]]],
        find_consumers: Callable[[Capacity], Awaitable[Sequence[Consumer]]],
    ) -> None:
        self._file = file
        self._read = read
        self._find_consumers = find_consumers
        self._pressures: dict[_Key, ResourcePressure] = {}
        with suppress(OSError, DecodeError):
            saved = NodeDescription.FromString(file.read_bytes())
            self._pressures = {_key(each.capacity): each for each in saved.resource_pressures}
        #: The latest high reading of each resource. Low readings are left out, so that a short dip is not reported as
        #: the extent of the pressure.
        self._readings = {key: each.capacity for key, each in self._pressures.items()}
        self._alarms = dict.fromkeys(self._pressures, Alarm(is_raised=True))

    @property
    def pressures(self) -> list[ResourcePressure]:
        """The resources that are under pressure."""
        return list(self._pressures.values())

    async def run(self, on_change: Callable[[], None]) -> None:
        """Measures the node's resources periodically until cancelled, calling `on_change` when `pressures` changes."""
        describing: dict[_Key, asyncio.Task[None]] = {}
        async with TaskGroup() as group:
            while True:
                try:
                    readings = {_key(each): each for each in await self._read()}
                except OSError as error:
                    _log.warning("node.capacity_unknown", why=str(error))
                else:
                    self._evaluate(readings, on_change)
                    for key in describing.keys() - self._pressures.keys():
                        describing.pop(key).cancel()
                    for key in self._pressures.keys() - describing.keys():
                        describing[key] = group.create_task(self._describe(key, on_change))
                await asyncio.sleep(until_tick_s(_INTERVAL_S))

    def _evaluate(self, readings: dict[_Key, Capacity], on_change: Callable[[], None]) -> None:
        now_s = asyncio.get_running_loop().time()
        self._alarms = {
            key: _after(self._alarms.get(key, Alarm()), reading, now_s) for key, reading in readings.items()
        }
        self._readings |= {key: each for key, each in readings.items() if _is_high(each, defaults.PRESSURE_END_PERCENT)}
        raised = {key for key, alarm in self._alarms.items() if alarm.is_raised}
        for key in raised.symmetric_difference(self._pressures):
            resource, path = key
            if key in raised:
                taken = {each.number for each in self.pressures if each.capacity.resource == resource}
                number = next(each for each in count() if each not in taken)
                self._pressures[key] = ResourcePressure(
                    capacity=self._readings[key], since_unix_ms=now_unix_ms(), number=number
                )
                _log.warning("node.resource_pressure", resource=resource, path=path)
            else:
                del self._pressures[key]
                _log.info("node.resource_pressure_ended", resource=resource, path=path)
            self._publish(on_change)

    async def _describe(self, key: _Key, on_change: Callable[[], None]) -> None:
        """Keeps refreshing the reported usage and biggest consumers of one resource under pressure, until cancelled.

        Only significant changes are published, because each costs the managers a write.
        """
        while True:
            old = self._pressures[key]
            new = ResourcePressure(capacity=self._readings[key], since_unix_ms=old.since_unix_ms, number=old.number)
            try:
                found = await self._find_consumers(new.capacity)
            except Exception as error:  # The pressure must be reported even if its consumers are unknown.
                _log.exception("node.consumers_unknown", error)
                found = old.consumers
            # Leave out consumers that account for less than 1% of the usage.
            notable = (each for each in found if each.is_partial or each.amount * 100 >= new.capacity.used)
            new.consumers.extend(sorted(notable, key=lambda each: -each.amount)[: defaults.PRESSURE_CONSUMERS])
            if self._has_moved(key) or _names(new) != _names(old):
                self._pressures[key] = new
                self._publish(on_change)
            for _ in range(_REFRESH_MINUTES):
                await asyncio.sleep(60)
                if self._has_moved(key):
                    break

    def _has_moved(self, key: _Key) -> bool:
        now, reported = self._readings[key], self._pressures[key].capacity
        is_marked = abs(used_percent(now) - used_percent(reported)) >= _MARKED_CHANGE
        return is_marked or now.cannot_grow != reported.cannot_grow or is_full_disk(now) != is_full_disk(reported)

    def _publish(self, on_change: Callable[[], None]) -> None:
        with suppress(OSError):  # If the file cannot be written, the next orchd evaluates the readings again.
            write_file(
                self._file, NodeDescription(resource_pressures=self.pressures).SerializeToString(), durable=False
            )
        on_change()


def _after(alarm: Alarm, reading: Capacity, now_s: float) -> Alarm:
    percent, duration_ms = defaults.PRESSURE_PERCENT, defaults.PRESSURE_MS
    if alarm.is_raised:
        percent, duration_ms = defaults.PRESSURE_END_PERCENT, defaults.PRESSURE_END_MS
    return alarm.after(now_s, is_bad=_is_high(reading, percent), duration_s=duration_ms / 1000)


def _is_high(reading: Capacity, percent: int) -> bool:
    return reading.cannot_grow or used_percent(reading) >= percent


def _key(capacity: Capacity) -> _Key:
    return capacity.resource, capacity.path


def _names(pressure: ResourcePressure) -> list[tuple[str, str]]:
    return [(each.kind, each.name) for each in pressure.consumers]
