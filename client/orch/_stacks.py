"""The handle for stacks."""

from __future__ import annotations

from orch._objects import Objects
from orch_proto.objects_pb2 import Stack


class Stacks(Objects[Stack]):
    """Stacks: services that are deployed together from a Compose file."""

    _type = Stack
