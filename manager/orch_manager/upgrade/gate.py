"""Pauses changes through the API until the state is converted, so that no handler asks which form is stored."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, closing, suppress
from typing import Any, Final

import grpc

from orch_manager.store.store import Store
from orch_manager.store.tables import cluster_of
from orch_manager.upgrade.converter import Converter
from orch_model.compatibility import PAUSED, is_converted, pause_reason
from orch_model.nodes import READ_ONLY_CALLS
from orch_proto import defaults
from orch_proto.control_pb2 import CallNodesRequest, RemoveRequest, UpdateRequest
from orch_proto.objects_pb2 import Cluster
from orch_proto.specs_pb2 import ClusterSpec
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER, OBJECT_KIND_NODE
from orch_rpc.authorization import wait_for_first_request
from orch_rpc.errors import FailedPrecondition
from orch_rpc.method_access import ServedBy, method_at
from orch_rpc.servers import Interceptor, with_behaviour

_CONVERSION_WAIT_S: Final = defaults.LEADER_WAIT_MS / 1000


def is_paused(path: str, request: object, cluster: Cluster) -> bool:
    """Returns whether a call must wait for the conversion. A new write does, unless its row has `during_upgrade`."""
    method = method_at(path)
    is_leader_write = method.writes and method.served_by is not ServedBy.HERE
    if not is_leader_write or method.during_upgrade:
        return False
    if isinstance(request, CallNodesRequest):
        return request.call.WhichOneof("call") not in READ_ONLY_CALLS
    if isinstance(request, UpdateRequest) and request.kind == OBJECT_KIND_CLUSTER:
        # A slow node may need a longer heartbeat period for its upgrade.
        return _without_heartbeat(request.spec.cluster) != _without_heartbeat(cluster.spec)
    if isinstance(request, UpdateRequest | RemoveRequest):
        return request.kind != OBJECT_KIND_NODE
    return True


def _without_heartbeat(spec: ClusterSpec) -> ClusterSpec:
    rest = ClusterSpec()
    rest.CopyFrom(spec)
    rest.dispatcher.heartbeat_period_ms = 0
    return rest


class UpgradeGate(Interceptor):
    """The interceptor that refuses paused calls. It runs after forwarding and authorisation."""

    def __init__(self, store: Store, converter: Converter) -> None:
        self._store = store
        self._converter = converter

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the handler that serves the call."""
        handler = await continuation(handler_call_details)
        if handler is None or is_converted(cluster_of(self._store)):
            return handler

        async def admit(request: Any) -> None:
            if is_paused(str(handler_call_details.method), request, cluster_of(self._store)):
                refusal = await self._refusal()
                if refusal is not None:
                    if handler.request_streaming:
                        await wait_for_first_request(request)
                    raise refusal

        def wrap(behaviour: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
            async def single(request: Any, context: Any) -> Any:
                await admit(request)
                return await behaviour(request, context)

            async def stream(request: Any, context: Any) -> AsyncIterator[Any]:
                await admit(request)
                async with aclosing(behaviour(request, context)) as responses:
                    async for response in responses:
                        yield response

            return stream if inspect.isasyncgenfunction(behaviour) else single

        return with_behaviour(handler, wrap)

    async def _refusal(self) -> FailedPrecondition | None:
        """Returns why changes are paused, if they still are after a short wait for a conversion that is due."""
        with closing(self._store.signal(Cluster)) as signal, suppress(TimeoutError):
            async with asyncio.timeout(_CONVERSION_WAIT_S):
                while not is_converted(cluster_of(self._store)) and not self._converter.awaited_managers(self._store):
                    await signal.wait()
        if is_converted(cluster_of(self._store)):
            return None
        return FailedPrecondition(PAUSED, *pause_reason(self._converter.awaited_managers(self._store)))
