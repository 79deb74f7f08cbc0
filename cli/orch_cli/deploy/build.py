"""Building the images of a stack before it is applied."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from orch_cli.build import local
from orch_cli.build.progress import make_progress
from orch_cli.build.relayed import build_through_manager
from orch_cli.build.request import IMAGE
from orch_cli.connection import calling
from orch_cli.deploy.delivery import deliver_image, tagged_last
from orch_model.build.git_checkout import without_credentials
from orch_proto import defaults
from orch_proto.control_pb2 import CallNodesRequest
from orch_proto.node_pb2 import ImageInspectCall, ImageTagCall, NodeCall
from orch_rpc.errors import from_call_error

if TYPE_CHECKING:
    from orch_cli.build.request import Build
    from orch_proto.control_pb2_grpc import ControlAsyncStub

CALL_TIMEOUT_S = defaults.NODE_CALL_TIMEOUT_MS / 1000 + 5


async def build_images(
    stub: ControlAsyncStub, host: str, builds: Sequence[Build], *, always: bool, quiet: bool
) -> None:
    """Builds the images that no node has, or all of them.

    Args:
        stub: the control API.
        host: as the user named it, for the short way to a node of this host.
        builds: what the stack's services build.
        always: build even what is there.
        quiet: do not show progress.
    """
    wanted = await needed_builds(stub, builds, always=always)
    done: set[str] = set()
    for build in in_order(wanted):
        # Two services may name one image; it is built once, from the first.
        if build.image not in done:
            done.add(build.image)
            image_id = await build_image(stub, host, build, quiet=quiet)
            # A node that cannot be reached now fetches it when a task needs it there.
            await deliver_image(stub, build.image, image_id=image_id, quiet=quiet)


async def needed_builds(stub: ControlAsyncStub, builds: Sequence[Build], *, always: bool) -> list[Build]:
    """Returns the builds that a deploy runs: all with ``always``, else those that are forced or that no node has."""
    if always:
        return list(builds)
    there = await asyncio.gather(*(is_on_a_node(stub, build.image) for build in builds))
    return [build for build, present in zip(builds, there, strict=True) if build.always or not present]


def in_order(builds: Sequence[Build]) -> list[Build]:
    """The builds, each after those whose images it uses by ``additional_contexts``."""
    left, ordered = list(builds), []
    while left:
        missing = {f"{IMAGE}{build.image}" for build in left}
        ready = [build for build in left if missing.isdisjoint(build.named.values())]
        # A circle is told by the builds themselves: an image is not there.
        ordered += ready or left
        left = [build for build in left if build not in ready] if ready else []
    return ordered


async def is_on_a_node(stub: ControlAsyncStub, image: str) -> bool:
    """Whether a ready node has the image, and is trusted for its name."""
    call = NodeCall(image_inspect=ImageInspectCall(reference=image))
    with calling(f"look for the image {image}"):
        answer = await stub.CallNodes(CallNodesRequest(call=call), timeout=CALL_TIMEOUT_S)
    images = (item.result.image_inspect.image for item in answer.answers if item.result.HasField("image_inspect"))
    return any(not image.unconfirmed for image in images)


async def build_image(stub: ControlAsyncStub, host: str, build: Build, *, quiet: bool) -> str:
    """Builds one image on the manager's own node; returns its id."""
    if not quiet:
        print(f"Building {build.image} from {without_credentials(build.context)}", file=sys.stderr, flush=True)
    progress = make_progress("quiet" if quiet else "auto")
    connection = local.connect(host)
    if connection is None:
        return await build_through_manager(stub, build, "", progress)
    return await asyncio.to_thread(local.build_here, connection, build, progress)


async def tag_image(stub: ControlAsyncStub, source: str, target: str, node: str = "") -> None:
    """Gives an image another name, on one node or on all that have it.

    Raises:
        OrchError: no node could do it.
    """
    inspect = NodeCall(image_inspect=ImageInspectCall(reference=source))
    with calling(f"tag the image {source}"):
        found = await stub.CallNodes(CallNodesRequest(node=node, call=inspect), timeout=CALL_TIMEOUT_S)
        holders = [item for item in found.answers if item.result.HasField("image_inspect")]
        # By id, or a node with an outdated image under the source name would give that one the newest tag.
        image = tagged_last(holders).result.image_inspect.image.id if holders else source
        call = NodeCall(image_tag=ImageTagCall(source=image, target=target))
        answer = await stub.CallNodes(CallNodesRequest(node=node, call=call), timeout=CALL_TIMEOUT_S)
    if not any(item.result.HasField("image_tag") for item in answer.answers):
        errors = [item.result.error for item in answer.answers]
        code, message = (
            (errors[0].code, errors[0].message) if errors else ("UNAVAILABLE", "cannot tag the image\nno node is ready")
        )
        raise from_call_error(code, message)
