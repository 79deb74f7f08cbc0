"""Decides when to abort the proxy's open requests to a task that can no longer answer them. Performs no I/O.

When a node stops answering pings (it is "silent"), its link may only be slow, so the requests to its tasks continue.
Normally the network process resets them once the leader marks the node down. Without a leader, the agent aborts them
once the node has been silent for so long that it counts as lost, because the kernel would retransmit for 15 minutes.
"""

from collections.abc import Collection, Sequence

from orch_agent.network.route_endpoints import RouteEndpoint
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import ServiceEndpoints


class DeadTasks:
    """Tracks the dead tasks of one HAProxy backend, and when to abort the open requests to each.

    A task counts as dead if it is on a lost node, or if the leader no longer lists it.
    """

    def __init__(self) -> None:
        self._dead: set[str] = set()
        #: When to abort the open requests to each dead task, on the monotonic clock.
        self._due_s: dict[str, float] = {}

    def update(
        self,
        task_ids: Collection[str],
        endpoints: Sequence[RouteEndpoint],
        service: ServiceEndpoints,
        lost_nodes: Collection[str],
        now_s: float,
    ) -> None:
        """Determines which tasks are dead now, and schedules the abort of their open requests.

        The abort is due at once if the task's node is lost, and otherwise after a grace period.

        Args:
            task_ids: the tasks that have a server in the backend.
            endpoints: the tasks that may get new requests.
            service: the service with all tasks that the leader lists for it.
            lost_nodes: the data-path addresses of the lost nodes.
            now_s: the current time on the monotonic clock.
        """
        gone = set(task_ids).difference(each.task_id for each in endpoints)
        lost = set()
        if gone or lost_nodes:
            rows = [row for on in service.networks for row in (*on.endpoints, *on.silent)]
            gone.difference_update(row.task_id for row in rows)
            lost = {row.task_id for row in rows if row.data_path_address in lost_nodes}
        dead = gone | lost
        self._due_s = {task_id: due_s for task_id, due_s in self._due_s.items() if task_id in dead}
        for task_id in dead - self._dead:
            if task_id in lost:
                self._due_s[task_id] = now_s
            else:  # The task may have exited normally, and a slow client may still be reading its last response.
                self._due_s[task_id] = now_s + defaults.ROUTE_LAST_RESPONSE_MS / 1000
        self._dead = dead

    def take_due(self, now_s: float) -> set[str]:
        """Returns the IDs of the dead tasks whose open requests must be aborted now.

        Each task is returned only once, because a node that seems lost may only be blocking pings.
        """
        due = {task_id for task_id, due_s in self._due_s.items() if due_s <= now_s}
        for task_id in due:
            del self._due_s[task_id]
        return due
