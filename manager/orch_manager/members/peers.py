"""A manager's requests to other managers, most of them made on behalf of the current API caller."""

import asyncio
from collections.abc import AsyncGenerator, Callable

import grpc.aio

from orch_proto import defaults
from orch_proto.control_pb2 import (
    AuditLogRequest,
    AuditLogResponse,
    ClusterEvent,
    ClusterInfoRequest,
    ClusterInfoResponse,
    EventsRequest,
    ListRequest,
    WaitSealedRequest,
)
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER
from orch_rpc.addresses import Address, parse_address
from orch_rpc.authorization import current_call
from orch_rpc.errors import Unavailable, rpc_errors


class Peers:
    """A client for the other managers' `Control` API. `channel_to` returns the gRPC channel for an address."""

    def __init__(self, channel_to: Callable[[Address], grpc.aio.Channel]) -> None:
        self._channel_to = channel_to

    async def cluster_info(self, address: str) -> ClusterInfoResponse:
        """Asks the leader at `address` for its view of the cluster, on behalf of the current caller.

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
        """Returns a page of audit records from the manager at `address`, on behalf of the current caller.

        Raises:
            OrchError: the manager did not answer.
        """
        with rpc_errors("read the audit log"):
            return await ControlStub(self._channel_to(parse_address(address))).AuditLog(
                request, timeout=defaults.NODE_CALL_TIMEOUT_MS / 1000, metadata=current_call().caller.to_metadata()
            )

    async def events(self, address: str, request: EventsRequest) -> AsyncGenerator[ClusterEvent]:
        """Yields events from the manager at `address`, authenticated as this manager rather than as an API caller.

        Raises:
            OrchError: the other manager has stopped answering.
        """
        call = ControlStub(self._channel_to(parse_address(address))).Events(request)
        timeout_s = defaults.NODE_CALL_TIMEOUT_MS / 1000
        try:
            with rpc_errors("copy events"):
                while True:
                    async with asyncio.timeout(timeout_s):
                        event = await call.read()
                    if not isinstance(event, ClusterEvent):
                        return
                    yield event
        except TimeoutError as error:
            raise Unavailable("cannot copy events", f"{address} does not answer") from error
        finally:
            call.cancel()

    async def wait_encrypted(self, address: str) -> None:
        """Waits until a manager has encrypted its key file with the current unlock key.

        Raises:
            OrchError: the manager did not answer.
        """
        with rpc_errors("change a manager's unlock key"):
            await ControlStub(self._channel_to(parse_address(address))).WaitSealed(
                WaitSealedRequest(), metadata=current_call().caller.to_metadata()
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
