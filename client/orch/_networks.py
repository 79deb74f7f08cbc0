"""The handle for networks."""

from __future__ import annotations

from orch._objects import Objects
from orch_proto.objects_pb2 import Network


class Networks(Objects[Network]):
    """The networks of the cluster."""

    _type = Network
