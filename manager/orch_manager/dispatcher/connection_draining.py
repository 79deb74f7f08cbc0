"""Tracks which nodes may still send new connections to stopping tasks.

A task is removed from every node's load balancer before it stops. Each affected node confirms the change, and after the
last confirmation the task's own node may proceed. A lost confirmation is harmless, because that node waits no longer
than the task's stop delay.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable


class DrainTracker:
    """The draining tasks and the confirmations that they are waiting for."""

    def __init__(self) -> None:
        #: For each draining task, its node and the number of outstanding confirmations.
        self._draining: dict[str, tuple[str, int]] = {}
        #: For each node, the drains not yet sent, and those sent in each assignment set.
        self._unsent: dict[str, list[str]] = {}
        self._sent: dict[str, deque[tuple[int, list[str]]]] = {}

    def start(self, task_id: str, node_id: str, balancers: Collection[str]) -> bool:
        """Starts draining a task.

        Args:
            task_id: the task.
            node_id: the node that runs it.
            balancers: the nodes that must stop sending it traffic.

        Returns:
            True if no confirmation is needed.
        """
        if balancers:
            self._draining[task_id] = (node_id, len(balancers))
        for balancer in balancers:
            self._unsent.setdefault(balancer, []).append(task_id)
        return not balancers

    def mark_sent(self, node_id: str, number: int) -> bool:
        """Records that assignment set `number` includes a node's pending drains. Returns whether there were any."""
        task_ids = self._unsent.pop(node_id, None)
        if task_ids:
            self._sent.setdefault(node_id, deque()).append((number, task_ids))
        return bool(task_ids)

    def confirmed(self, node_id: str, number: int) -> dict[str, list[str]]:
        """Records that a node has applied set `number`. Returns the tasks that may now stop, by node."""
        free: dict[str, list[str]] = {}
        waiting = self._sent.get(node_id, ())
        while waiting and waiting[0][0] <= number:
            for task_id in waiting.popleft()[1]:
                owner_id, left = self._draining.pop(task_id, ("", 0))
                if left > 1:
                    self._draining[task_id] = (owner_id, left - 1)
                elif owner_id:
                    free.setdefault(owner_id, []).append(task_id)
        return free

    def drop_node(self, node_id: str) -> None:
        """Handles a closed session. Tasks that needed its confirmation wait for their full stop delay."""
        self.forget(self._unsent.pop(node_id, ()))
        for _, task_ids in self._sent.pop(node_id, ()):
            self.forget(task_ids)

    def forget(self, task_ids: Iterable[str]) -> None:
        """Stops tracking these tasks."""
        for task_id in task_ids:
            self._draining.pop(task_id, None)

    def clear(self) -> None:
        """Discards all state when a new term starts."""
        self._draining.clear()
        self._unsent.clear()
        self._sent.clear()
