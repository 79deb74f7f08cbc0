"""Splits a build that pushes to a registry into runs, one for each platform, and chooses a node for each run.

The *default node* is the node that builds when none is chosen. See decision 106.
"""

import shlex
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from orch._builds.attempts import JoinedProgress, run_to_end
from orch._builds.session import OnEvent
from orch._builds.source import BuildSource
from orch._builds.transports import run_through_manager
from orch._cluster import ClusterHandle
from orch._connection.connection import Connection
from orch._node_calls import ask_nodes
from orch._objects import Objects, require_lists
from orch_model.access.image_scope import tagged_name
from orch_model.builds.events import BuildEventKind
from orch_model.builds.spec import IMAGE, Build, BuildResult, PlatformRun
from orch_model.images.platforms import ImagePlatform, can_run, has_variant
from orch_proto.node_pb2 import ImageRemoveCall, NodeCall
from orch_proto.objects_pb2 import NODE_STATE_READY, Node
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, NODE_AVAILABILITY_PAUSE
from orch_rpc.errors import InvalidArgument, NotFound, OrchError, OutcomeUnknown, Unavailable


async def build_and_push(
    connection: Connection, build: Build, source: BuildSource, node: str, on_event: OnEvent
) -> BuildResult:
    """Builds an image and pushes it or its build cache to a registry, with one run for each platform.

    If `node` is set, that node builds all platforms. Otherwise, each platform is built on a node of its architecture if
    possible.
    """
    what = f"cannot push {build.image or 'the image'}"
    if build.push and not build.names:
        raise InvalidArgument(what, "it has no name", "name it with --tag REGISTRY/NAME:TAG")
    # If only the cache is pushed, there is a single run, on the node where the user expects to find the image.
    platforms: Sequence[ImagePlatform | None] = [None]
    if build.push and build.platforms:
        platforms = _distinct_platforms(build)
    is_placed = any(platforms) and not node
    # A team's pushed image gets no local names, because a team may not assign a registry's names on a node.
    is_teams_push = build.push and bool(await connection.team())
    is_only_in_registry = is_placed or len(platforms) > 1 or is_teams_push
    # A base image that is given by its ID exists on the default node, and no other node can pull it.
    has_local_base = any(value.startswith(f"{IMAGE}sha256:") for value in build.named.values())
    nodes = await _usable_nodes(connection) if is_placed and not has_local_base else []
    progress = JoinedProgress(on_event)
    result = BuildResult("")
    for platform in platforms:
        run = replace(build, platforms=[str(platform)]) if platform else build
        if is_only_in_registry:
            run = PlatformRun(**vars(run), earlier=result.manifests, is_last=platform == platforms[-1])
        if len(platforms) > 1:
            progress.start_run(str(platform))
        chosen = choose_node(nodes, platform) if platform else None
        if chosen:
            await progress.say(BuildEventKind.NOTE, f"building {platform} on {chosen.description.hostname}")
        result = await run_to_end(run, source, partial(run_through_manager, connection, chosen or node), progress)
    if is_only_in_registry and not is_teams_push:
        for name in build.names:
            await _remove_stale_name(connection, name, progress)
    return result


async def _remove_stale_name(connection: Connection, name: str, progress: JoinedProgress) -> None:
    """Untags `name` on all nodes after it has been pushed, and reports a warning for each node where that fails.

    Otherwise, a deploy would prefer a node's older image with that name to the new image in the registry.
    """
    call = NodeCall(image_remove=ImageRemoveCall(reference=tagged_name(name), keep_image=True))
    try:
        responses = await ask_nodes(connection, call, f"remove the name {name}")
    except OrchError as error:
        failures = {"a node": error.why or error.what}
    else:
        failures = {
            each.node_hostname: each.result.error.message.partition("\n")[0]
            for each in responses
            if each.result.HasField("error") and each.result.error.code != NotFound.code.name
        }
    for node, why in failures.items():
        advice = f"before you deploy it, run: orch image rm --force {shlex.quote(name)}"
        await progress.say(BuildEventKind.WARNING, f"{node} may still have an older {name} ({why}); {advice}")


async def without_unwritable_caches(connection: Connection, build: Build, on_event: OnEvent) -> Build:
    """Returns the build unchanged if the cluster's leader is reachable, and otherwise without its `Build.cache_to`.

    Exporting a cache requires a leader to relay the build. Without the export, the local builder can still run the
    build. Each dropped cache is reported as a warning.
    """
    try:
        await ClusterHandle(connection).get()
    except (OutcomeUnknown, Unavailable) as error:
        for name in build.cache_to:
            text = f"cannot write the cache {name}: {error.why or error.what}"
            await JoinedProgress(on_event).say(BuildEventKind.WARNING, text)
        return replace(build, cache_to=())
    return build


def choose_node(nodes: Sequence[Node], platform: ImagePlatform) -> Node | None:
    """Returns the node that should build a platform, or None if no node can run that platform.

    This is the first node with the same architecture, or else the first 64-bit node that can run the platform's 32-bit
    executables.
    """
    fallback = None
    for node in nodes:
        described = node.description.platform
        own = ImagePlatform.of(described.os, described.architecture, described.variant)
        if can_run(own.architecture, platform.architecture) and has_variant(own, platform):
            if own.architecture == platform.architecture:
                return node
            fallback = fallback or node
    return fallback


async def _usable_nodes(connection: Connection) -> list[Node]:
    """Returns the nodes that can run a build: ready, neither paused nor drained, and without problems.

    The default node comes first. The rest are sorted by hostname, so that repeated builds choose the same node and
    reuse its cache.
    """
    nodes = [
        node
        for node in await Objects(connection, Node).list()
        if node.status.state == NODE_STATE_READY
        and node.spec.availability not in (NODE_AVAILABILITY_PAUSE, NODE_AVAILABILITY_DRAIN)
        and not node.description.problems
    ]
    # A worker's socket lists only its own node and cannot serve the cluster's info, so skip that call for one node.
    usual_id = (await ClusterHandle(connection).info()).node_id if len(nodes) > 1 else ""
    return sorted(nodes, key=lambda node: (node.id != usual_id, node.description.hostname, node.id))


def _distinct_platforms(build: Build) -> list[ImagePlatform]:
    require_lists(platforms=build.platforms)
    try:
        return list(dict.fromkeys(map(ImagePlatform.parse, build.platforms)))
    except ValueError as error:
        raise InvalidArgument(f"cannot build {build.image or 'the image'}", str(error)) from error
