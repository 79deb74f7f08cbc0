"""Transfers images between nodes. The manager finds a node that has the image and relays its archive."""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Final
from weakref import WeakValueDictionary

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.permits import NodePermits
from orch_manager.state import task_states
from orch_manager.state.image_sources import is_trusted, sources_first
from orch_manager.store.store import Store
from orch_model.images.image_mounts import all_images
from orch_model.images.platforms import can_run, normal_architecture
from orch_proto.control_pb2 import NodeResponse
from orch_proto.dispatcher_pb2 import FetchImagePart, FetchImageRequest, ImageSource
from orch_proto.node_pb2 import ImageInspectCall, ImageSaveCall, ImageSummary, NodeCall, RelayCall
from orch_proto.objects_pb2 import Node, Task
from orch_rpc.authorization import current_call
from orch_rpc.errors import InvalidArgument, NotFound, OrchError, PermissionDenied, Unavailable, from_call_error
from orch_support import loggers

_log = loggers.get("images")
#: A pinned image: an ID, or a registry reference with a digest.
_PINNED: Final = re.compile(r"(?:[^@\s]{1,300}@)?sha256:[0-9a-f]{64}")
#: How many nodes may receive one image at a time. Each transfer takes a process on the source node, and buffers on this
#: manager.
_TRANSFERS_PER_IMAGE: Final = 16


class ImageDelivery:
    """The handler for `Relay.FetchImage`, which streams an image to a node from another node that has it.

    Args:
        store: the cluster state.
        broker: opens a relay to the source node.
        calls: finds the nodes that have an image.
        permits: the fetches that nodes may make.
    """

    def __init__(self, store: Store, broker: RelayBroker, calls: NodeCallClient, permits: NodePermits) -> None:
        self._store = store
        self._broker = broker
        self._calls = calls
        self._permits = permits
        #: A semaphore for each image, and for each image and receiving node, so that one node cannot use up an image's
        #: concurrency limit.
        self._concurrency_limits: WeakValueDictionary[tuple[str, ...], asyncio.Semaphore] = WeakValueDictionary()

    async def fetch(self, request: FetchImageRequest) -> AsyncIterator[FetchImagePart]:
        """Streams an image archive from the first node that can supply it.

        Raises:
            PermissionDenied: the requesting node does not need the image.
            NotFound: no other node can supply it.
            Unavailable: the transfer was interrupted.
        """
        what = f"cannot fetch the image {request.reference[:255]}"
        current_call().require_node(request.node_id)
        self._check(what, request)
        async with (
            self._concurrency_limits.setdefault((request.image_id, request.node_id), asyncio.Semaphore(1)),
            self._concurrency_limits.setdefault((request.image_id,), asyncio.Semaphore(_TRANSFERS_PER_IMAGE)),
            aclosing(self._transfer(what, request)) as parts,
        ):
            async for part in parts:
                yield part

    async def _transfer(self, what: str, request: FetchImageRequest) -> AsyncGenerator[FetchImagePart]:
        reasons: list[OrchError] = []
        tagged_at_unix_ms = await self._tag_time(request)
        chains_here = set(request.chains_here)
        async for found_on in self._nodes_with_image(request):
            node_id = found_on.node_id
            hostname = found_on.node_hostname
            image = found_on.result.image_inspect
            layers = zip(image.chain_ids, image.layer_bytes, strict=False)  # a faulty node must not fail the call
            size_bytes = sum(size for chain_id, size in layers if chain_id not in chains_here)
            source = ImageSource(hostname=hostname, estimated_bytes=size_bytes, tagged_at_unix_ms=tagged_at_unix_ms)
            yield FetchImagePart(source=source)
            sent_bytes = 0
            call = ImageSaveCall(references=[request.image_id], chains_here=request.chains_here, with_origins=True)
            try:
                async with self._broker.open(node_id, RelayCall(image_save=call)) as relay:
                    async for output in relay.outputs():
                        kind = output.WhichOneof("output")
                        if kind == "data":
                            sent_bytes += len(output.data)
                            yield FetchImagePart(data=output.data)
                        elif kind == "error":
                            raise from_call_error(output.error.code, output.error.message)
                        elif kind == "result":
                            _log.info("image.relayed", image=request.reference, bytes=sent_bytes, node=request.node_id)
                            return
                raise Unavailable(what, f"node {hostname} aborted the transfer")
            except OrchError as error:
                # Once data has been sent, the next node cannot be tried: its archive would not continue that data.
                if sent_bytes:
                    raise Unavailable(
                        what, f"node {hostname} aborted the transfer: {error}", "it will be retried"
                    ) from error
                reasons.append(error)
        problem = "; ".join(dict.fromkeys(str(reason).replace("\n", ": ") for reason in reasons))
        raise NotFound(what, problem or "no other node has it", "build or load it, or push it to a registry")

    def _check(self, what: str, request: FetchImageRequest) -> None:
        if not _PINNED.fullmatch(request.image_id):
            raise InvalidArgument(what, f"{request.image_id[:80]!r} is not an image ID or a name with a digest")
        if self._permits.may_fetch(request.node_id, request.image_id):
            return
        for task in self._store.find(Task, node_id=request.node_id):
            digests = [source.image_digest for source in all_images(task.spec.container)]
            if request.image_id in digests and task_states.should_run(task):
                return
        raise PermissionDenied(what, f"no task on node {request.node_id} runs it")

    async def _tag_time(self, request: FetchImageRequest) -> int:
        """Returns when the requested tag was last given to the requested image on a trusted node.

        The result is in Unix milliseconds, or 0 if no trusted node has that tag on that image.
        """
        query = NodeCall(image_inspect=ImageInspectCall(reference=request.reference))
        trusted = [node for node in self._calls.ready_nodes() if is_trusted(self._calls.teams, node, request.reference)]
        responses = await self._calls.call_all(trusted, query)
        images = [response.result.image_inspect.image for response in responses]
        tagged = [image for image in images if image.id == request.image_id]
        return max((image.tagged_at_unix_ms or 1 for image in tagged), default=0)  # 0 would mean no tag

    async def _nodes_with_image(self, request: FetchImageRequest) -> AsyncIterator[NodeResponse]:
        """Yields the inspect responses of other nodes that have the requested image, as possible sources for it.

        Nodes are asked in batches, and only for as long as the caller needs more sources. For a digest, nodes with an
        architecture that the requester can run but does not prefer come last.
        """
        nodes = sources_first(node for node in self._calls.ready_nodes() if node.id != request.node_id)
        query = NodeCall(image_inspect=ImageInspectCall(reference=request.image_id))
        requester = self._store.get(Node, request.node_id)
        desired = normal_architecture(requester.description.platform.architecture) if requester is not None else ""

        # The architectures that the requester's tasks ask for, or else its own.
        preferred = {
            normal_architecture(platform.architecture)
            for task in self._store.find(Task, node_id=request.node_id)
            if task.spec.container.image_digest == request.image_id and task_states.should_run(task)
            for platform in task.spec.placement.platforms
        } or {desired}

        def is_usable(image: ImageSummary) -> bool:
            # A digest resolves to a different image on each platform, so the receiver verifies it.
            if "@" in request.image_id:
                return not desired or can_run(desired, image.platform.architecture)
            return image.id == request.image_id

        others = []
        async for responses in self._calls.call_in_waves(nodes, query):
            for response in responses:
                image = response.result.image_inspect.image
                if not response.result.HasField("image_inspect") or not is_usable(image):
                    continue
                if image.platform.architecture in preferred or "@" not in request.image_id:
                    yield response
                else:
                    others.append(response)
        for response in others:
            yield response
