"""The handle for services."""

from __future__ import annotations

from orch._objects import Objects
from orch_proto.objects_pb2 import Service


class Services(Objects[Service]):
    """Services, whether or not they belong to a stack."""

    _type = Service
