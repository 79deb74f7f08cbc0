"""Distributes an image between nodes without a registry."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from orch._connection.connection import Connection
from orch._images.transfer import TransferProgress, transfer
from orch._node_calls import ask_nodes
from orch_model.images.references import unambiguous
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import ImageFetchCall, ImageInspectCall, ImageSummary, NodeCall, RelayCall
from orch_rpc.errors import FailedPrecondition, NotFound, OrchError
from orch_support.cancellation import TaskGroup

#: The most nodes that fetch the image at the same time, which limits the load on the source node.
_MAX_CONCURRENT: Final = 3


@dataclass(frozen=True)
class DeliveryResult:
    """The result of delivering an image to the cluster: the nodes' host names, grouped by outcome."""

    #: The nodes that already had the image.
    up_to_date: tuple[str, ...]
    #: The nodes that received the image.
    received: tuple[str, ...]
    #: The nodes that did not get the image, as pairs of host name and reason.
    failed: tuple[tuple[str, str], ...]


def inspect_call(reference: str) -> NodeCall:
    """Returns the `NodeCall` that asks a node to inspect an image."""
    return NodeCall(image_inspect=ImageInspectCall(reference=reference))


async def current_image(connection: Connection, name: str) -> ImageSummary | None:
    """Returns the image that was most recently tagged with `name` on any ready node, or None if there is none.

    Nodes that are not trusted as a source for that name are ignored.
    """
    responses = await ask_nodes(connection, inspect_call(unambiguous(name)), f"look for the image {name}")
    images = (each.result.image_inspect.image for each in responses if each.result.HasField("image_inspect"))
    trusted = (image for image in images if not image.unconfirmed)
    return max(trusted, key=lambda image: image.tagged_at_unix_ms, default=None)


async def deliver(
    connection: Connection, reference: str, image_id: str, node: str, report: Callable[[TransferProgress], object]
) -> DeliveryResult:
    """Copies an image to every ready node that lacks it, and returns the outcome for each node.

    This implements `Images.deliver`. The image is `image_id`, or if that is empty, the image that is tagged `reference`
    on `node`. The receiving nodes tag it as `reference`.
    """
    action = f"deliver {reference}"
    responses = await ask_nodes(connection, inspect_call(reference), action)
    image_id = image_id or source_of(responses, node, action).result.image_inspect.image.id
    up_to_date = [response for response in responses if response.result.image_inspect.image.id == image_id]
    missing = [response for response in responses if response.result.image_inspect.image.id != image_id]
    tagged_at = max((response.result.image_inspect.image.tagged_at_unix_ms for response in up_to_date), default=0)
    call = RelayCall(image_fetch=ImageFetchCall(reference=reference, image_id=image_id, tagged_at_unix_ms=tagged_at))
    permits = asyncio.Semaphore(_MAX_CONCURRENT)
    failed: list[tuple[str, str]] = []
    received: list[str] = []

    async def fetch(node_id: str, name: str) -> None:
        try:
            async with permits:
                await transfer(connection, call, action, node_id, on_progress=lambda at: report(replace(at, node=name)))
        except OrchError as error:
            failed.append((name, error.why or error.what))
            report(TransferProgress(error=error, node=name, is_last=True))
        else:
            received.append(name)
            report(TransferProgress(f"{reference} delivered to {name}", node=name, is_last=True))

    async with TaskGroup() as group:
        for response in missing:
            group.create_task(fetch(response.node_id, response.node_hostname))
    return DeliveryResult(
        tuple(response.node_hostname for response in up_to_date), tuple(sorted(received)), tuple(sorted(failed))
    )


def source_of(responses: Sequence[NodeResponse], node: str, action: str) -> NodeResponse:
    """Chooses the node from which to copy an image, and returns that node's response to `inspect_call`.

    If `node` is not empty, only the node with that host name or ID is considered.

    Raises:
        NotFound: no such node has the image.
        FailedPrecondition: the name refers to different images on different nodes.
    """
    with_image = [response for response in responses if response.result.HasField("image_inspect")]
    if node:
        with_image = [response for response in with_image if node in (response.node_hostname, response.node_id)]
    if len({response.result.image_inspect.image.id for response in with_image}) > 1:
        names = ", ".join(response.node_hostname for response in with_image)
        why = f"the name refers to different images on {names}"
        raise FailedPrecondition(f"cannot {action}", why, "select the source with --node NODE")
    if not with_image:
        why = f"node {node} does not have it" if node else "no ready node has it"
        raise NotFound(f"cannot {action}", why, "`orch image ls` shows the images of the nodes")
    return with_image[0]
