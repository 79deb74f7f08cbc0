"""Distributes an image between nodes without a registry."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from orch_cli.connection import calling
from orch_cli.deploy.transfer import send_to_node
from orch_cli.errors import CliError, format_error
from orch_cli.output.transfers import TransferDisplay
from orch_proto import defaults
from orch_proto.control_pb2 import CallNodesRequest, NodeResponse
from orch_proto.node_pb2 import ImageFetchCall, ImageInspectCall, NodeCall, RelayCall
from orch_rpc.errors import OrchError

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

#: Limits the load on the node from which the others fetch the image.
_MAX_CONCURRENT: Final = 3


@dataclass(frozen=True)
class DeliveryResult:
    """The host names of the nodes, grouped by the outcome of a delivery."""

    up_to_date: tuple[str, ...]
    received: tuple[str, ...]
    #: Pairs of host name and reason.
    failed: tuple[tuple[str, str], ...]


async def deliver_image(
    stub: ControlAsyncStub, reference: str, *, image_id: str = "", node: str = "", quiet: bool = False
) -> DeliveryResult:
    """Sends an image to every ready node that lacks it or has a different image under its name.

    Args:
        stub: the control API.
        reference: the image name.
        image_id: the ID of the image, if known.
        node: the source node, if nodes have different images under the name.
        quiet: whether to hide progress.

    Raises:
        CliError: no node has the image, or the name is ambiguous.
        OrchError: the nodes cannot be queried.
    """
    action = f"deliver {reference}"
    with calling(action):
        call = NodeCall(image_inspect=ImageInspectCall(reference=reference))
        reply = await stub.CallNodes(CallNodesRequest(call=call), timeout=defaults.NODE_CALL_TIMEOUT_MS / 1000 + 5)
    image_id = image_id or _id_to_deliver(list(reply.answers), node, action)
    up_to_date = [response for response in reply.answers if response.result.image_inspect.image.id == image_id]
    missing = [response for response in reply.answers if response.result.image_inspect.image.id != image_id]
    slots = asyncio.Semaphore(_MAX_CONCURRENT)
    failed: list[tuple[str, str]] = []
    received: list[str] = []
    display = TransferDisplay(sys.stderr, quiet=quiet)
    tagged_at = max((response.result.image_inspect.image.tagged_at_unix_ms for response in up_to_date), default=0)

    async def deliver(response: NodeResponse) -> None:
        fetch = RelayCall(
            image_fetch=ImageFetchCall(reference=reference, image_id=image_id, tagged_at_unix_ms=tagged_at)
        )
        try:
            async with slots:
                await send_to_node(
                    stub,
                    fetch,
                    iter(()),
                    action=action,
                    node=response.node_id,
                    display=display,
                    label=response.node_hostname,
                )
        except OrchError as error:
            failed.append((response.node_hostname, error.why or error.what))
            display.message(format_error(f"node {response.node_hostname}: {error.what}", error.why, error.advice))
            return
        received.append(response.node_hostname)
        display.message(f"{reference} delivered to {response.node_hostname}")

    await asyncio.gather(*(deliver(response) for response in missing))
    return DeliveryResult(
        tuple(response.node_hostname for response in up_to_date), tuple(sorted(received)), tuple(sorted(failed))
    )


def tagged_last(holders: Iterable[NodeResponse]) -> NodeResponse:
    """Returns the inspection response whose image was tagged most recently."""
    return max(holders, key=lambda response: response.result.image_inspect.image.tagged_at_unix_ms)


def _id_to_deliver(responses: list[NodeResponse], node: str, action: str) -> str:
    holders = [response for response in responses if response.result.HasField("image_inspect")]
    if node:
        holders = [response for response in holders if node in (response.node_hostname, response.node_id)]
    ids = {response.result.image_inspect.image.id for response in holders}
    if len(ids) > 1:
        names = ", ".join(response.node_hostname for response in holders)
        why = f"the name refers to different images on {names}"
        raise CliError(f"cannot {action}", why, "select the source with --node NODE")
    if not ids:
        why = f"node {node} does not have it" if node else "no ready node has it"
        raise CliError(f"cannot {action}", why, "`orch image ls` shows the images of the nodes")
    return ids.pop()
