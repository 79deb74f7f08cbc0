"""The gRPC service that agents call to open relays and to obtain images and credentials."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, override

from orch_manager.errors import translate_errors
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.build_bases import BuildBases
from orch_manager.relay.build_credentials import build_credentials
from orch_manager.relay.image_delivery import ImageDelivery
from orch_manager.relay.images_in_use import images_in_use
from orch_manager.relay.permits import NodePermits
from orch_manager.state.queries import name_of
from orch_manager.store.store import Store
from orch_proto.dispatcher_pb2 import (
    BuildBaseRequest,
    BuildBaseResponse,
    BuildLoginRequest,
    FetchImagePart,
    FetchImageRequest,
    HandOverVolumesRequest,
    HandOverVolumesResponse,
    NodeRefusal,
    NodeRefusalResponse,
    WantedImagesRequest,
    WantedImagesResponse,
)
from orch_proto.dispatcher_pb2_grpc import RelayServicer
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Node
from orch_rpc.audit import LOCAL_BUILD, record_refusal
from orch_rpc.audit_wording import AuditAction
from orch_rpc.authorization import current_call
from orch_rpc.errors import Denial


class RelayService(RelayServicer):
    """The gRPC servicer that agents call to open relayed streams, and to obtain images and credentials.

    dispatcher.proto defines it as `Relay`.

    Args:
        store: the cluster state.
        broker: serves `Open`.
        delivery: serves `FetchImage`.
        permits: the builds that nodes are running.
        send_last_snapshots: serves `HandOverVolumes` for a node's ID.
        bases: serves `BuildBase`.
    """

    def __init__(
        self,
        store: Store,
        broker: RelayBroker,
        delivery: ImageDelivery,
        permits: NodePermits,
        send_last_snapshots: Callable[[str], Awaitable[list[str]]],
        *,
        bases: BuildBases,
    ) -> None:
        self._store = store
        self._broker = broker
        self._delivery = delivery
        self._permits = permits
        self._send_last_snapshots = send_last_snapshots
        self._bases = bases

    @override
    async def Open(self, request_iterator: Any, context: Any) -> None:  # type: ignore[override]  # grpc.aio serves coroutines too
        """Connects an agent's stream to the waiting caller."""
        await self._broker.serve(request_iterator, context)

    @override
    async def FetchImage(self, request: FetchImageRequest, context: Any) -> AsyncIterator[FetchImagePart]:
        """Streams an image's archive to the calling node from another node that has the image."""
        del context
        async for part in self._delivery.fetch(request):
            yield part

    @override
    async def WantedImages(self, request: WantedImagesRequest, context: Any) -> WantedImagesResponse:
        """Returns which of a node's images the cluster still uses, so that garbage collection keeps them."""
        del context
        with translate_errors("cannot list the images in use"):
            # The node deletes all other images, so a deposed leader must not answer from stale state.
            await self._store.read_barrier()
        return await self._store.read_in_thread(str(current_call().caller), lambda: images_in_use(self._store, request))

    @override
    async def BuildLogin(self, request: BuildLoginRequest, context: Any) -> RegistryLogin:
        """Returns the cluster's registry credentials for a base image to the node that runs a build."""
        del context
        return build_credentials(self._store, self._permits, request)

    @override
    async def BuildBase(self, request: BuildBaseRequest, context: Any) -> BuildBaseResponse:
        """Copies a build's base image, which is in no registry, from another node to the node that builds."""
        del context
        return await self._bases.supply(request)

    @override
    async def HandOverVolumes(self, request: HandOverVolumesRequest, context: Any) -> HandOverVolumesResponse:
        """Sends the final snapshots of the volumes of a node that is shutting down to their standbys.

        The response lists the failures.
        """
        del context
        current_call().require_node(request.node_id)
        return HandOverVolumesResponse(failures=await self._send_last_snapshots(request.node_id))

    @override
    async def ReportNodeRefusal(self, request: NodeRefusal, context: Any) -> NodeRefusalResponse:
        """Writes an audit record for a request that a node has refused locally.

        The record names the reporting node as the caller, because the manager cannot verify the report.
        """
        del context
        call = current_call()
        call.require_node(request.node_id)
        # The rate limit is per method, so the node must not be able to choose arbitrary method names.
        method = LOCAL_BUILD if request.method == LOCAL_BUILD else "Node/Request"
        node = self._store.get(Node, request.node_id)
        text = f"{request.action}, by {request.caller} on {name_of(node) if node else request.node_id}"
        record_refusal(method, call.caller, AuditAction(text, request.object), Denial.reported(request.reason))
        return NodeRefusalResponse()
