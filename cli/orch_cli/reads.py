"""Identifies read-only calls, and builds the request that clients use to probe a manager."""

from __future__ import annotations

from typing import Final

from orch_model.nodes import READ_ONLY_CALLS
from orch_proto import defaults
from orch_proto.control_pb2 import CallNodesRequest, Filter, ListRequest
from orch_proto.types_pb2 import OBJECT_KIND_STACK

PROBE_TIMEOUT_S: Final = defaults.CLIENT_PROBE_TIMEOUT_MS / 1000
_READS: Final = frozenset({"Get", "List", "ClusterInfo", "NodeInfo", "PlanStack", "RootStatus", "AuditLog"})


def probe_request(*, stale: bool = False) -> ListRequest:
    """Returns a read request that matches nothing and is permitted for every role."""
    return ListRequest(kind=OBJECT_KIND_STACK, filters=[Filter(key="name", values=["-"])], stale=stale)


def is_read(path: str, request: object) -> bool:
    """Returns whether a call is safe to repeat. ``path`` ends with the name of the method."""
    if isinstance(request, CallNodesRequest):
        return request.call.WhichOneof("call") in READ_ONLY_CALLS
    return path.rpartition("/")[2] in _READS
