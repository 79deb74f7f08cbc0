"""Decides when the open requests to a task can no longer finish. Performs no I/O.

A silent node is only a suspect: its link may be slow, so its requests continue. TCP keepalive ends a dead connection
that has nothing to send. But the kernel repeats unacknowledged data for 15 minutes, so the agent must end those
requests.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from orch_agent.network.route_endpoints import RouteEndpoint
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import ServiceEndpoints


class DeadTasks:
    """The tasks of one backend that are on a lost node, or that the leader no longer lists."""

    def __init__(self) -> None:
        self._suspects: set[str] = set()
        self._dead: set[str] = set()
        #: When each task's requests end, on the monotonic clock.
        self._due_s: dict[str, float] = {}

    def update(
        self,
        task_ids: Collection[str],
        endpoints: Sequence[RouteEndpoint],
        service: ServiceEndpoints,
        lost_nodes: Collection[str],
        now_s: float,
    ) -> None:
        """Takes the tasks that have servers, those that may get new requests, and the addresses of the lost nodes."""
        gone = set(task_ids).difference(each.task_id for each in endpoints)
        lost = set()
        if gone or lost_nodes:
            rows = [row for on in service.networks for row in (*on.endpoints, *on.silent)]
            gone.difference_update(row.task_id for row in rows)
            lost = {row.task_id for row in rows if row.data_path_address in lost_nodes}
        dead = gone | lost
        self._due_s = {task_id: due_s for task_id, due_s in self._due_s.items() if task_id in dead}
        for task_id in dead - self._dead:
            if task_id in lost or task_id in self._suspects:
                self._due_s[task_id] = now_s
            else:  # it may have exited normally, and a slow client may still be reading its last response
                self._due_s[task_id] = now_s + defaults.ROUTE_LAST_RESPONSE_MS / 1000
        self._dead = dead
        self._suspects = {each.task_id for each in endpoints if each.is_silent}

    def take_due(self, now_s: float) -> set[str]:
        """Returns the tasks whose requests must end now. Each comes once, since a lost node may only block pings."""
        due = {task_id for task_id, due_s in self._due_s.items() if due_s <= now_s}
        for task_id in due:
            del self._due_s[task_id]
        return due
