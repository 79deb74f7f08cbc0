"""Which nodes may still give new connections to tasks that are to be stopped. Pure.

A task leaves the balancers of all nodes before it is stopped. Each node that knows its service is told, confirms, and
with the last confirmation the task's own node hears that it may go on. What is not heard in time does no harm: that
node waits for the task's stop delay at most.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable


class Partings:
    """The tasks that leave, and whom each waits for."""

    def __init__(self) -> None:
        #: Of each leaving task its node, and how many nodes have not confirmed.
        self._leaving: dict[str, tuple[str, int]] = {}
        #: By node: what it has not been told yet, and what it was told in which of its assignment sets.
        self._untold: dict[str, list[str]] = {}
        self._told: dict[str, deque[tuple[int, list[str]]]] = {}

    def begin(self, task_id: str, node_id: str, balancers: Collection[str]) -> bool:
        """A task leaves.

        Args:
            task_id: which.
            node_id: where it runs.
            balancers: the nodes that will be told that it gets no more traffic.

        Returns:
            whether nobody has to be waited for.
        """
        if balancers:
            self._leaving[task_id] = (node_id, len(balancers))
        for balancer in balancers:
            self._untold.setdefault(balancer, []).append(task_id)
        return not balancers

    def told(self, node_id: str, number: int) -> bool:
        """All that was known until now is in a node's assignment set of this number; True when it has to confirm."""
        task_ids = self._untold.pop(node_id, None)
        if task_ids:
            self._told.setdefault(node_id, deque()).append((number, task_ids))
        return bool(task_ids)

    def confirmed(self, node_id: str, number: int) -> dict[str, list[str]]:
        """A node's network is as its set of this number says. Returns the tasks that may be stopped now, by node."""
        free: dict[str, list[str]] = {}
        waiting = self._told.get(node_id, ())
        while waiting and waiting[0][0] <= number:
            for task_id in waiting.popleft()[1]:
                owner_id, left = self._leaving.pop(task_id, ("", 0))
                if left > 1:
                    self._leaving[task_id] = (owner_id, left - 1)
                elif owner_id:
                    free.setdefault(owner_id, []).append(task_id)
        return free

    def lost(self, node_id: str) -> None:
        """A node's session ended: nobody can say when it lets go. The tasks that wait for it wait out their delay."""
        self.forget(self._untold.pop(node_id, ()))
        for _, task_ids in self._told.pop(node_id, ()):
            self.forget(task_ids)

    def forget(self, task_ids: Iterable[str]) -> None:
        """Nobody waits for word of these tasks any more."""
        for task_id in task_ids:
            self._leaving.pop(task_id, None)

    def clear(self) -> None:
        """Another leadership begins."""
        self._leaving.clear()
        self._untold.clear()
        self._told.clear()
