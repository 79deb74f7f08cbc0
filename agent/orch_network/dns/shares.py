"""Divides a limit of the node among its stacks, and each stack's part among its tasks.

Anyone may use what is free. At the limit, whoever holds the most gives way. Tasks without a stack count as one stack.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple


class Asker(NamedTuple):
    """The task that a query or a connection comes from."""

    stack_id: str
    task_id: str


class FairShares:
    """The permits under one limit. Each is known by the function that ends its use, which must call `release`."""

    def __init__(self, limit: int, limit_per_task: int) -> None:
        self.used = 0
        self._limit = limit
        self._limit_per_task = limit_per_task
        self._used_by_stack: Counter[str] = Counter()
        #: By stack and task, oldest first.
        self._permits: dict[str, dict[str, list[Callable[[], None]]]] = {}

    def make_room(self, asker: Asker) -> bool:
        """Returns whether a task may take a permit. That may end the oldest use of another task."""
        own_tasks = self._permits.get(asker.stack_id, {})
        own = len(own_tasks.get(asker.task_id, ()))
        if own >= self._limit_per_task:
            return False
        if self.used < self._limit:
            return True
        stack_id, most = self._used_by_stack.most_common(1)[0]
        if _gives_way(most, self._used_by_stack[asker.stack_id]):
            permits = max(self._permits[stack_id].values(), key=len)
        else:
            # The asker's stack has its share, so the permit must come from one of its own tasks.
            permits = max(own_tasks.values(), key=len)
            if not _gives_way(len(permits), own):
                return False
        end_oldest = permits[0]
        end_oldest()
        return True

    def take(self, asker: Asker, end: Callable[[], None]) -> None:
        """Takes a permit after `make_room`."""
        self.used += 1
        self._used_by_stack[asker.stack_id] += 1
        self._permits.setdefault(asker.stack_id, {}).setdefault(asker.task_id, []).append(end)

    def release(self, asker: Asker, end: Callable[[], None]) -> None:
        """Frees a permit."""
        self.used -= 1
        self._used_by_stack[asker.stack_id] -= 1
        tasks = self._permits[asker.stack_id]
        tasks[asker.task_id].remove(end)
        if not tasks[asker.task_id]:
            del tasks[asker.task_id]
        if not tasks:
            del self._permits[asker.stack_id], self._used_by_stack[asker.stack_id]


def _gives_way(holder_count: int, asker_count: int) -> bool:
    """With a difference of only one, two busy holders would keep ending each other's queries."""
    return asker_count == 0 or holder_count > asker_count + 1
