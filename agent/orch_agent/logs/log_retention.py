"""Decides which log files a node deletes. Performs no I/O."""

from __future__ import annotations

import heapq
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter, itemgetter
from typing import NamedTuple, TypeVar

from orch_agent.logs.log_origin import LogOrigin
from orch_proto import defaults

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Retention:
    """How much of its logs a node keeps."""

    age_ms: int = defaults.LOG_KEEP_MS
    #: 0 selects the default, which depends on the disk.
    size_bytes: int = 0

    def size_on(self, disk: os.statvfs_result) -> int:
        """Returns the budget in bytes while a disk has room."""
        share = disk.f_blocks * disk.f_frsize * defaults.LOG_BUDGET_PERCENT // 100
        return self.size_bytes or min(share, defaults.LOG_BUDGET_BYTES) or defaults.LOG_BUDGET_BYTES

    def files_per_log(self, disk: os.statvfs_result) -> int:
        """Returns the ``max-file`` of a task that sets no limits. It also holds while the agent is not running."""
        fitting = self.size_on(disk) // 2 // defaults.LOG_MAX_SIZE_BYTES
        return max(defaults.LOG_MAX_FILES, min(fitting, defaults.LOG_AUTOMATIC_FILES))


class KeptFile(NamedTuple):
    """A file of a log. The newest one also counts the log's directory and record."""

    key: str
    origin: LogOrigin
    written_unix_ms: int
    size_bytes: int
    inodes: int
    #: A container may still append to it, so it can only be emptied.
    is_open: bool = False


def files_to_delete(
    files: Iterable[KeptFile], retention: Retention, disk: os.statvfs_result, now_ms: int
) -> list[KeptFile]:
    """Returns the files that are too old, and those that do not fit the budgets of bytes and inodes."""
    ordered = sorted(files, key=attrgetter("is_open", "written_unix_ms"))
    room_bytes = disk.f_bavail * disk.f_frsize + sum(file.size_bytes for file in ordered)
    budget_bytes = _shrunk(retention.size_on(disk), room_bytes, disk.f_blocks * disk.f_frsize)
    room_inodes = disk.f_favail + sum(file.inodes for file in ordered)
    budget_inodes = _shrunk(defaults.LOG_BUDGET_INODES, room_inodes, disk.f_files)

    kept = [file for file in ordered if file.is_open or file.written_unix_ms > now_ms - retention.age_ms]
    kept = _fitting(kept, budget_bytes, attrgetter("size_bytes"), attrgetter("origin"))
    # Emptying a file frees no inode.
    still_open = [file for file in kept if file.is_open]
    budget_inodes -= sum(file.inodes for file in still_open)
    closed = [file for file in kept if not file.is_open]
    closed = _fitting(closed, budget_inodes, attrgetter("inodes"), attrgetter("origin"))
    # Two files of a log can have the same time and size.
    staying = set(map(id, still_open + closed))
    return [file for file in ordered if id(file) not in staying]


def marks_to_keep(marks: Mapping[LogOrigin, int]) -> dict[LogOrigin, int]:
    """Limits the number of the times up to which the logs of slots have expired."""
    ordered = sorted(marks.items(), key=itemgetter(1))
    return dict(_fitting(ordered, defaults.LOG_EXPIRY_MARKS, lambda _mark: 1, itemgetter(0)))


def _shrunk(budget: int, room: int, capacity: int) -> int:
    """Lowers a budget so that a part of the disk stays free. `room` is what would be free without any logs."""
    if not capacity:  # an unlimited file system
        return budget
    most = capacity * defaults.LOG_FLOOR_PERCENT // 100
    # Logs leave half of the last room. If another process takes that again and again, they must stop shrinking.
    floor = min(most, max(room // 2, most // 10))
    return min(budget, max(floor, room - capacity * defaults.LOG_FREE_PERCENT // 100))


def _fitting(items: list[_T], budget: int, cost: Callable[[_T], int], origin: Callable[[_T], LogOrigin]) -> list[_T]:
    """Drops items until the rest fits. In the team that has the most, the service with the most loses its first."""
    excess = sum(map(cost, items)) - budget
    if excess <= 0:
        return items
    teams = defaultdict[str, dict[str, list[_T]]](dict)
    for item in items:
        teams[origin(item).owner].setdefault(origin(item).service_name, []).append(item)
    dropped = set()
    for item in _largest_first([_largest_first(services.values(), cost) for services in teams.values()], cost):
        if excess <= 0:
            break
        dropped.add(id(item))
        excess -= cost(item)
    return [item for item in items if id(item) not in dropped]


def _largest_first(queues: Iterable[Sequence[_T]], cost: Callable[[_T], int]) -> list[_T]:
    """Merges queues. Each item comes from the queue whose remaining items cost the most."""

    def with_remainder(queue: Sequence[_T]) -> Iterator[tuple[int, _T]]:
        remainder = sum(map(cost, queue))
        for item in queue:
            yield remainder, item
            remainder -= cost(item)

    return [item for _, item in heapq.merge(*map(with_remainder, queues), key=itemgetter(0), reverse=True)]
