"""Copies a base image that is in no registry to the node that builds from it, so that a build works on any node.

The copy gets no name. The node therefore asks again in each build, and never builds on a copy that is out of date.
"""

import re
from collections.abc import Iterable
from typing import Final

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.relay.image_copies import ImageCopies
from orch_manager.relay.permits import NodePermits
from orch_manager.state.image_sources import is_trusted
from orch_manager.store.tables import StoreReader
from orch_model.images.origins import is_in_no_registry
from orch_proto.dispatcher_pb2 import BuildBaseRequest, BuildBaseResponse
from orch_proto.node_pb2 import ImageInspectCall, ImageSummary, NodeCall
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_rpc.authorization import current_call
from orch_rpc.errors import OrchError

_IMAGE_ID: Final = re.compile(r"sha256:[0-9a-f]{64}")


class BuildBases:
    """The handler for `Relay.BuildBase`, which copies a build's base image from another node to the building node."""

    def __init__(self, reader: StoreReader, calls: NodeCallClient, copies: ImageCopies, permits: NodePermits) -> None:
        self._reader = reader
        self._calls = calls
        self._copies = copies
        self._permits = permits

    async def supply(self, request: BuildBaseRequest) -> BuildBaseResponse:
        """Copies a build's base image, if it is in no registry, from another node to the requesting node.

        The image is the same that a deploy would choose for the name. A worker gets only the images that a client's
        current build on it names. The response has the image's ID, or why the copy failed, or is empty if there is no
        such image.

        Raises:
            PermissionDenied: the caller is a different node.
        """
        current_call().require_node(request.node_id)
        node = self._reader.get(Node, request.node_id)
        is_manager = node is not None and node.role == NODE_ROLE_MANAGER
        if not is_manager and not self._permits.may_build_on(request.node_id, request.reference):
            return BuildBaseResponse()
        image_id = await local_base(self._calls, await self._calls.nodes_to_call(None), request.reference)
        if not image_id:
            return BuildBaseResponse()
        try:
            await self._copies.bring(request.node_id, image_id, name="")
        except OrchError as error:
            return BuildBaseResponse(failure=error.why or error.what)
        return BuildBaseResponse(image_id=image_id)


async def local_base(calls: NodeCallClient, nodes: Iterable[Node], name: str) -> str:
    """Returns the ID of the image that was most recently tagged `name` on one of the trusted `nodes`.

    Returns an empty string if there is no such image, if the image is also in a registry, or if `name` has a digest.
    """
    if "@" in name:  # Not even a trusted node may say which image a digest refers to.
        return ""
    trusted = [node for node in nodes if is_trusted(calls.teams, node, name)]
    responses = await calls.call_all(trusted, NodeCall(image_inspect=ImageInspectCall(reference=name)))
    claimed = (response.result.image_inspect.image for response in responses)
    images = (image for image in claimed if _IMAGE_ID.fullmatch(image.id))
    newest = max(images, key=lambda image: image.tagged_at_unix_ms, default=ImageSummary())
    return newest.id if is_in_no_registry(newest) else ""
