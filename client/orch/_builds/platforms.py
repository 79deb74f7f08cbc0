"""Splits a build that pushes into runs, one for each platform, and chooses their nodes. See decision 106."""

from __future__ import annotations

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
    """Runs a build that pushes its image or a cache. If `node` is set, it builds all platforms."""
    what = f"cannot push {build.image or 'the image'}"
    if build.push and not build.names:
        raise InvalidArgument(what, "it has no name", "name it with --tag REGISTRY/NAME:TAG")
    # An image that is not pushed has one run, on the node where its user looks for it.
    platforms: Sequence[ImagePlatform | None] = [None]
    if build.push and build.platforms:
        platforms = _distinct_platforms(build)
    is_placed = any(platforms) and not node
    # The names that a team may assign on a node are not those of a registry.
    is_teams_push = build.push and bool(await connection.team())
    is_only_in_registry = is_placed or len(platforms) > 1 or is_teams_push
    # A base that is given by its ID is on the usual node, and no other can pull it.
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
    """Takes a pushed name from the nodes' older images, which a deploy would prefer to the registry's."""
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
        advice = f"before you deploy it, run: orch image rm --force {name}"
        await progress.say(BuildEventKind.WARNING, f"{node} may still have an older {name} ({why}); {advice}")


async def without_unwritable_caches(connection: Connection, build: Build, on_event: OnEvent) -> Build:
    """Drops `Build.cache_to` with a warning if no leader can relay the build, so that the local builder runs it."""
    try:
        await ClusterHandle(connection).get()
    except (OutcomeUnknown, Unavailable) as error:
        for name in build.cache_to:
            text = f"cannot write the cache {name}: {error.why or error.what}"
            await JoinedProgress(on_event).say(BuildEventKind.WARNING, text)
        return replace(build, cache_to=())
    return build


def choose_node(nodes: Sequence[Node], platform: ImagePlatform) -> Node | None:
    """Returns the first node with a platform's architecture, or else the first that runs its 32-bit programs."""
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
    """Returns the nodes that accept work: the usual one, and then the others in an order that finds caches again."""
    nodes = [
        node
        for node in await Objects(connection, Node).list()
        if node.status.state == NODE_STATE_READY
        and node.spec.availability not in (NODE_AVAILABILITY_PAUSE, NODE_AVAILABILITY_DRAIN)
        and not node.description.problems
    ]
    # A worker's socket lists only that node, and knows nothing about the cluster.
    usual_id = (await ClusterHandle(connection).info()).node_id if len(nodes) > 1 else ""
    return sorted(nodes, key=lambda node: (node.id != usual_id, node.description.hostname, node.id))


def _distinct_platforms(build: Build) -> list[ImagePlatform]:
    require_lists(platforms=build.platforms)
    try:
        return list(dict.fromkeys(map(ImagePlatform.parse, build.platforms)))
    except ValueError as error:
        raise InvalidArgument(f"cannot build {build.image or 'the image'}", str(error)) from error
