"""The handle for tasks."""

from __future__ import annotations

from orch._objects import Objects
from orch_proto.objects_pb2 import Task


class Tasks(Objects[Task]):
    """Tasks: the containers of services."""

    _type = Task
