"""Requests to other managers, made on behalf of the current caller."""

from __future__ import annotations

from collections.abc import Callable

import grpc.aio

from orch_proto import defaults
from orch_proto.control_pb2 import (
    AuditLogRequest,
    AuditLogResponse,
    ClusterInfoRequest,
    ClusterInfoResponse,
    ListRequest,
)
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER
from orch_rpc.addresses import Address, parse_address
from orch_rpc.authorization import current_call
from orch_rpc.errors import rpc_errors


class Peers:
    """The other managers, reached through the channel that `channel_to` returns for an address."""

    def __init__(self, channel_to: Callable[[Address], grpc.aio.Channel]) -> None:
        self._channel_to = channel_to

    async def cluster_info(self, address: str) -> ClusterInfoResponse:
        """Returns the leader's view of the cluster.

        Raises:
            OrchError: the leader did not answer.
        """
        with rpc_errors("ask the leader"):
            return await ControlStub(self._channel_to(parse_address(address))).ClusterInfo(
                ClusterInfoRequest(),
                timeout=defaults.NODE_CALL_TIMEOUT_MS / 1000,
                metadata=current_call().caller.to_metadata(),
            )

    async def audit_log(self, address: str, request: AuditLogRequest) -> AuditLogResponse:
        """Returns a page of a manager's audit records.

        Raises:
            OrchError: the manager did not answer.
        """
        with rpc_errors("read the audit log"):
            return await ControlStub(self._channel_to(parse_address(address))).AuditLog(
                request, timeout=defaults.NODE_CALL_TIMEOUT_MS / 1000, metadata=current_call().caller.to_metadata()
            )

    async def is_reachable(self, address: str) -> bool:
        """Returns whether a manager responds to a stale read. A permission error counts as a response."""
        try:
            await ControlStub(self._channel_to(parse_address(address))).List(
                ListRequest(kind=OBJECT_KIND_CLUSTER, stale=True),
                timeout=defaults.MANAGER_PROBE_TIMEOUT_MS / 1000,
                metadata=current_call().caller.to_metadata(),
            )
        except grpc.aio.AioRpcError as error:
            return error.code() is grpc.StatusCode.PERMISSION_DENIED
        return True
