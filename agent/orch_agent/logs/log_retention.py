"""Decides which log files a node deletes. Performs no I/O."""

import heapq
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter, itemgetter
from typing import NamedTuple

from orch_agent.logs.log_origin import LogOrigin
from orch_proto import defaults


@dataclass(frozen=True, slots=True)
class Retention:
    """The retention policy for a node's logs: their maximum age and total size."""

    age_ms: int = defaults.LOG_KEEP_MS
    #: The maximum total size. 0 selects the default, which depends on the size of the disk.
    size_bytes: int = 0

    def size_on(self, disk: os.statvfs_result) -> int:
        """Returns how many bytes the node's logs may use on this disk, as long as the disk is not filling up."""
        share = disk.f_blocks * disk.f_frsize * defaults.LOG_BUDGET_PERCENT // 100
        return self.size_bytes or min(share, defaults.LOG_BUDGET_BYTES) or defaults.LOG_BUDGET_BYTES

    def files_per_log(self, disk: os.statvfs_result) -> int:
        """Returns the default number of rotated files (``max-file``) for a task that sets no log limits.

        The runtime enforces this limit, so it also applies while the agent is not running.
        """
        fitting = self.size_on(disk) // 2 // defaults.LOG_MAX_SIZE_BYTES
        return max(defaults.LOG_MAX_FILES, min(fitting, defaults.LOG_AUTOMATIC_FILES))


class KeptFile(NamedTuple):
    """One file of a log, as the retention policy sees it.

    The size and inodes of a log's newest file include the log's directory and metadata.
    """

    key: str
    origin: LogOrigin
    written_unix_ms: int
    size_bytes: int
    inodes: int
    #: Whether a container may still append to the file, in which case it can be truncated but not deleted.
    is_open: bool = False


def files_to_delete(
    files: Iterable[KeptFile], retention: Retention, disk: os.statvfs_result, now_ms: int
) -> list[KeptFile]:
    """Returns the log files to delete: those that are too old, and enough others to meet the byte and inode budgets.

    Both budgets shrink when the disk is nearly full.
    """
    ordered = sorted(files, key=attrgetter("is_open", "written_unix_ms"))
    room_bytes = disk.f_bavail * disk.f_frsize + sum(file.size_bytes for file in ordered)
    budget_bytes = _shrunk(retention.size_on(disk), room_bytes, disk.f_blocks * disk.f_frsize)
    room_inodes = disk.f_favail + sum(file.inodes for file in ordered)
    budget_inodes = _shrunk(defaults.LOG_BUDGET_INODES, room_inodes, disk.f_files)

    kept = [file for file in ordered if file.is_open or file.written_unix_ms > now_ms - retention.age_ms]
    kept = _fitting(kept, budget_bytes, attrgetter("size_bytes"), attrgetter("origin"))
    # An open file can only be truncated, which frees no inode.
    still_open = [file for file in kept if file.is_open]
    budget_inodes -= sum(file.inodes for file in still_open)
    closed = [file for file in kept if not file.is_open]
    closed = _fitting(closed, budget_inodes, attrgetter("inodes"), attrgetter("origin"))
    # Compare by identity, because two files of a log can have the same time and size.
    staying = set(map(id, still_open + closed))
    return [file for file in ordered if id(file) not in staying]


def marks_to_keep(marks: Mapping[LogOrigin, int]) -> dict[LogOrigin, int]:
    """Returns the expiry marks to keep, at most `LOG_EXPIRY_MARKS`.

    A mark records the time up to which the logs of one slot have been deleted. The team and service with the most marks
    lose their oldest first.
    """
    ordered = sorted(marks.items(), key=itemgetter(1))
    return dict(_fitting(ordered, defaults.LOG_EXPIRY_MARKS, lambda _mark: 1, itemgetter(0)))


def _shrunk(budget: int, room: int, capacity: int) -> int:
    """Returns a budget of bytes or inodes for logs, lowered if necessary so that a part of the disk stays free.

    `room` is what would be free without any logs, and `capacity` is the size of the disk.
    """
    if not capacity:  # an unlimited file system
        return budget
    most = capacity * defaults.LOG_FLOOR_PERCENT // 100
    # On a nearly full disk, logs may keep half of the remaining room. If another process keeps taking the other half,
    # the budget must still not shrink to nothing.
    floor = min(most, max(room // 2, most // 10))
    return min(budget, max(floor, room - capacity * defaults.LOG_FREE_PERCENT // 100))


def _fitting[T](items: list[T], budget: int, cost: Callable[[T], int], origin: Callable[[T], LogOrigin]) -> list[T]:
    """Returns the items that remain after dropping enough of them to bring their total cost within the budget.

    Each step takes the team with the highest cost, and drops the earliest item of that team's most costly service.
    """
    excess = sum(map(cost, items)) - budget
    if excess <= 0:
        return items
    teams = defaultdict[str, dict[str, list[T]]](dict)
    for item in items:
        teams[origin(item).owner].setdefault(origin(item).service_name, []).append(item)
    dropped = set()
    for item in _largest_first([_largest_first(services.values(), cost) for services in teams.values()], cost):
        if excess <= 0:
            break
        dropped.add(id(item))
        excess -= cost(item)
    return [item for item in items if id(item) not in dropped]


def _largest_first[T](queues: Iterable[Sequence[T]], cost: Callable[[T], int]) -> list[T]:
    """Merges queues into one list, always taking the next item from the queue whose remaining items cost the most."""

    def with_remainder(queue: Sequence[T]) -> Iterator[tuple[int, T]]:
        remainder = sum(map(cost, queue))
        for item in queue:
            yield remainder, item
            remainder -= cost(item)

    return [item for _, item in heapq.merge(*map(with_remainder, queues), key=itemgetter(0), reverse=True)]
