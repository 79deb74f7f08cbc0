"""Builds the images of a stack before it is applied."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from orch_cli.builds import local
from orch_cli.builds.progress import make_progress
from orch_cli.builds.relayed import build_through_manager
from orch_cli.connection import calling
from orch_cli.deploy.delivery import deliver_image, tagged_last
from orch_model.builds.git_checkout import without_credentials
from orch_model.builds.spec import IMAGE, Build
from orch_proto import defaults
from orch_proto.control_pb2 import CallNodesRequest
from orch_proto.node_pb2 import ImageInspectCall, ImageTagCall, NodeCall
from orch_rpc.errors import from_call_error

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

CALL_TIMEOUT_S = defaults.NODE_CALL_TIMEOUT_MS / 1000 + 5


async def build_images(
    stub: ControlAsyncStub, host: str, builds: Sequence[Build], *, always: bool, quiet: bool
) -> None:
    """Builds a stack's missing images and distributes them to the nodes.

    Args:
        stub: the control API.
        host: the ``--host`` value, used to find a local builder.
        builds: the builds that the stack declares.
        always: whether to rebuild existing images too.
        quiet: whether to hide progress.
    """
    needed = await needed_builds(stub, builds, always=always)
    done: set[str] = set()
    for build in sort_builds(needed):
        # If several services build the same image, the first definition wins.
        if build.image not in done:
            done.add(build.image)
            image_id = await build_image(stub, host, build, quiet=quiet)
            # An unreachable node fetches the image later, when a task needs it.
            await deliver_image(stub, build.image, image_id=image_id, quiet=quiet)


async def needed_builds(stub: ControlAsyncStub, builds: Sequence[Build], *, always: bool) -> list[Build]:
    """Returns the builds to run: all of them with ``always``, otherwise forced builds and those of missing images."""
    if always:
        return list(builds)
    exists = await asyncio.gather(*(image_exists(stub, build.image) for build in builds))
    return [build for build, present in zip(builds, exists, strict=True) if build.always or not present]


def sort_builds(builds: Sequence[Build]) -> list[Build]:
    """Sorts builds so that each comes after its dependencies in ``additional_contexts``."""
    left, ordered = list(builds), []
    while left:
        missing = {f"{IMAGE}{build.image}" for build in left}
        ready = [build for build in left if missing.isdisjoint(build.named.values())]
        # In a cycle, the first build fails and reports the missing image.
        ordered += ready or left
        left = [build for build in left if build not in ready] if ready else []
    return ordered


async def image_exists(stub: ControlAsyncStub, image: str) -> bool:
    """Returns whether the image exists on a ready node that is a trusted source for that image name."""
    call = NodeCall(image_inspect=ImageInspectCall(reference=image))
    with calling(f"look for the image {image}"):
        response = await stub.CallNodes(CallNodesRequest(call=call), timeout=CALL_TIMEOUT_S)
    images = (item.result.image_inspect.image for item in response.answers if item.result.HasField("image_inspect"))
    return any(not image.unconfirmed for image in images)


async def build_image(stub: ControlAsyncStub, host: str, build: Build, *, quiet: bool) -> str:
    """Builds one image on the manager's own node; returns its ID."""
    if not quiet:
        print(f"Building {build.image} from {without_credentials(build.context)}", file=sys.stderr, flush=True)
    progress = make_progress("quiet" if quiet else "auto")
    connection = local.connect(host)
    if connection is None:
        return await build_through_manager(stub, build, "", progress)
    return await asyncio.to_thread(local.build_locally, connection, build, progress)


async def tag_image(stub: ControlAsyncStub, source: str, target: str, node: str = "") -> None:
    """Tags an image on one node, or on all nodes that have it.

    Raises:
        OrchError: tagging failed on every node.
    """
    inspect = NodeCall(image_inspect=ImageInspectCall(reference=source))
    with calling(f"tag the image {source}"):
        found = await stub.CallNodes(CallNodesRequest(node=node, call=inspect), timeout=CALL_TIMEOUT_S)
        holders = [item for item in found.answers if item.result.HasField("image_inspect")]
        # Tag by ID. Otherwise a node with an outdated image under the source name would give it the newest tag.
        image = tagged_last(holders).result.image_inspect.image.id if holders else source
        call = NodeCall(image_tag=ImageTagCall(source=image, target=target))
        response = await stub.CallNodes(CallNodesRequest(node=node, call=call), timeout=CALL_TIMEOUT_S)
    if not any(item.result.HasField("image_tag") for item in response.answers):
        errors = [item.result.error for item in response.answers]
        code, message = (
            (errors[0].code, errors[0].message) if errors else ("UNAVAILABLE", "cannot tag the image\nno node is ready")
        )
        raise from_call_error(code, message)
