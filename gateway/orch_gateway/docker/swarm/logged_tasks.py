"""Remembers the tasks that log streams have named.

``docker service logs`` inspects a task when it prints its first line, and exits if the task has been removed by then.
"""

from __future__ import annotations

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
#: For each client. A week of a job that prints a line every minute fits into the buffers of a connection.
_MAX_TASKS: Final = 16_384
#: How long a pager may hold a line back.
_KEEP_S: Final = 600.0


class _Source(NamedTuple):
    service_id: str
    node_id: str
    slot: int
    until_s: float


class LoggedTasks:
    """The latest tasks whose lines were sent. A client finds only those that were sent to it."""

    def __init__(self) -> None:
        self._sources = OrderedDict[Principal, OrderedDict[str, _Source]]()

    def note(self, principal: Principal, service_id: str, lines: Iterable[LogLine]) -> None:
        """Records the tasks of lines that are about to be sent."""
        sources = self._sources[principal] = self._sources.pop(principal, OrderedDict())
        if len(self._sources) > _MAX_CLIENTS:
            self._sources.popitem(last=False)
        for task_id, line in {line.task_id: line for line in lines}.items():
            known = sources.pop(task_id, line)  # a line may lack the slot once its task is removed
            sources[task_id] = _Source(service_id, known.node_id, known.slot, time.monotonic() + _KEEP_S)
            if len(sources) > _MAX_TASKS:
                sources.popitem(last=False)

    def as_removed(self, principal: Principal, task_id: str) -> Task | None:
        """Returns a task in the state REMOVE with only its service, node and slot, or None if it is unknown."""
        source = self._sources[principal].get(task_id) if principal in self._sources else None
        if source is None or source.until_s < time.monotonic():
            return None
        task = Task(id=task_id, service_id=source.service_id, node_id=source.node_id, slot=source.slot)
        task.desired_state = task.status.state = TASK_STATE_REMOVE
        return task


LOGGED_TASKS: Final = web.AppKey("logged_tasks", LoggedTasks)
