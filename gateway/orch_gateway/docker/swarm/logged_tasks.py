"""Remembers the tasks that appeared in service logs, so that they can be inspected after removal.

``docker service logs`` inspects a task when it prints the task's first line, and exits if the task no longer exists by
then.
"""

import time
from collections import OrderedDict
from collections.abc import Iterable
from typing import Final, NamedTuple

from aiohttp import web

from orch import Principal
from orch_proto.node_pb2 import LogLine
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_REMOVE

_MAX_CLIENTS: Final = 16
#: How many tasks are remembered for each client. It is large because a connection's buffers can hold a week of lines
#: from a job that runs every minute.
_MAX_TASKS: Final = 16_384
#: How long a task is remembered. A pager may keep the client from reading a line for this long.
_KEEP_S: Final = 600.0


class _Source(NamedTuple):
    service_id: str
    node_id: str
    slot: int
    until_s: float


class LoggedTasks:
    """For each client, the tasks whose log lines were recently sent to that client.

    A client cannot look up the tasks that were sent to another client.
    """

    def __init__(self) -> None:
        self._sources = OrderedDict[Principal, OrderedDict[str, _Source]]()

    def note(self, principal: Principal, service_id: str, lines: Iterable[LogLine]) -> None:
        """Remembers the service, node and slot of each task whose lines are about to be sent to a client."""
        sources = self._sources[principal] = self._sources.pop(principal, OrderedDict())
        if len(self._sources) > _MAX_CLIENTS:
            self._sources.popitem(last=False)
        for task_id, line in {line.task_id: line for line in lines}.items():
            # Prefer what is already recorded, because a line may lack the slot once its task is removed.
            known = sources.pop(task_id, line)
            sources[task_id] = _Source(service_id, known.node_id, known.slot, time.monotonic() + _KEEP_S)
            if len(sources) > _MAX_TASKS:
                sources.popitem(last=False)

    def as_removed(self, principal: Principal, task_id: str) -> Task | None:
        """Returns a stub for a removed task whose log lines this client was sent, or None if it is unknown.

        The stub is in the state REMOVE, and has only the task's ID, service, node and slot.
        """
        source = self._sources[principal].get(task_id) if principal in self._sources else None
        if source is None or source.until_s < time.monotonic():
            return None
        task = Task(id=task_id, service_id=source.service_id, node_id=source.node_id, slot=source.slot)
        task.desired_state = task.status.state = TASK_STATE_REMOVE
        return task


LOGGED_TASKS: Final = web.AppKey("logged_tasks", LoggedTasks)
