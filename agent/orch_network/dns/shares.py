"""Shares a node-wide DNS limit, such as the number of queries in flight, fairly among stacks and their tasks.

While capacity is free, any task may use it. Once the limit is reached, the stack or task that uses the most is
preempted to make room. Tasks without a stack count as one stack.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple


class Requester(NamedTuple):
    """Identifies the task, and its stack, that a DNS query or connection comes from."""

    stack_id: str
    task_id: str


class FairShares:
    """A pool of permits that shares a concurrency limit fairly among stacks, and within each stack among its tasks.

    A permit represents one forwarded DNS query or one TCP connection. It is identified by the callback that aborts that
    query or connection, and this callback must call `release`.
    """

    def __init__(self, limit: int, limit_per_task: int) -> None:
        self.used = 0
        self._limit = limit
        self._limit_per_task = limit_per_task
        self._used_by_stack: Counter[str] = Counter()
        #: The callbacks of the permits in use, by stack ID and then task ID, oldest first.
        self._permits: dict[str, dict[str, list[Callable[[], None]]]] = {}

    def make_room(self, requester: Requester) -> bool:
        """Returns whether a task may take another permit, preempting another task if the node's limit has been reached.

        Preemption aborts the oldest query or connection of the busiest task in the busiest stack. If the asking stack
        already has its fair share, the busiest task of that same stack is preempted instead. Returns False if the
        asking task has reached the limit per task, or already has its fair share.
        """
        own_tasks = self._permits.get(requester.stack_id, {})
        own = len(own_tasks.get(requester.task_id, ()))
        if own >= self._limit_per_task:
            return False
        if self.used < self._limit:
            return True
        stack_id, most = self._used_by_stack.most_common(1)[0]
        if _must_yield(most, self._used_by_stack[requester.stack_id]):
            permits = max(self._permits[stack_id].values(), key=len)
        else:
            # The asking stack already has its fair share, so the permit must come from one of its own tasks.
            permits = max(own_tasks.values(), key=len)
            if not _must_yield(len(permits), own):
                return False
        end_oldest = permits[0]
        end_oldest()
        return True

    def take(self, requester: Requester, end: Callable[[], None]) -> None:
        """Records that a task uses a permit, after `make_room` has allowed it.

        ``end`` is the callback that aborts the query or connection if the permit is preempted.
        """
        self.used += 1
        self._used_by_stack[requester.stack_id] += 1
        self._permits.setdefault(requester.stack_id, {}).setdefault(requester.task_id, []).append(end)

    def release(self, requester: Requester, end: Callable[[], None]) -> None:
        """Returns a task's permit to the pool. ``end`` is the callback that was passed to `take`."""
        self.used -= 1
        self._used_by_stack[requester.stack_id] -= 1
        tasks = self._permits[requester.stack_id]
        tasks[requester.task_id].remove(end)
        if not tasks[requester.task_id]:
            del tasks[requester.task_id]
        if not tasks:
            del self._permits[requester.stack_id], self._used_by_stack[requester.stack_id]


def _must_yield(permits_in_use: int, requester_permits: int) -> bool:
    """Returns whether a stack or task that has ``permits_in_use`` permits must give one up to a requester.

    It must if the requester has no permits, or at least two fewer. If a difference of one were enough, two busy tasks
    would keep aborting each other's queries.
    """
    return requester_permits == 0 or permits_in_use > requester_permits + 1
