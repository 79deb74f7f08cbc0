"""Builds a stack's images in dependency order, and delivers them to the nodes.

When one of the stack's images is the base of another, the build is pinned to exactly that base image.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

from orch._builds.local_source import local_source, require_secrets
from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._images.delivery import current_image, deliver
from orch._images.transfer import TransferProgress
from orch_model.access.image_scope import tagged_name
from orch_model.builds.dockerfile.parser import Dockerfile, parse
from orch_model.builds.errors import DockerfileError
from orch_model.builds.events import BuildEvent
from orch_model.builds.order import OrderedBuild, base_label, order_builds, used_images
from orch_model.builds.spec import Build, BuildResult, is_remote
from orch_model.builds.volumes import declared_volumes
from orch_model.images.origins import is_in_no_registry
from orch_rpc.errors import FailedPrecondition, InvalidArgument


@dataclass(frozen=True)
class BuildStatus:
    """Reports that one of several builds has started or ended."""

    #: The build.
    build: Build
    #: False if the build is starting, before its first event. True after its last event, whether or not it succeeded.
    has_ended: bool


async def plan_builds(connection: Connection, builds: Sequence[Build]) -> list[OrderedBuild]:
    """Checks the Dockerfiles and secrets of a stack's builds, and returns one build per image in dependency order."""
    by_name: dict[str, Build] = {}
    for build in builds:
        by_name.setdefault(tagged_name(build.image), build)
    uses, volumes = {}, {}
    for build in by_name.values():
        try:
            require_secrets(build)
            dockerfile = await read_dockerfile(build)
            uses[build.image] = await asyncio.to_thread(used_images, build, dockerfile)
            volumes[build.image] = await asyncio.to_thread(declared_volumes, build, dockerfile)
        except DockerfileError as error:
            raise FailedPrecondition(f"cannot build {build.image}", str(error)) from error
        except InvalidArgument as error:
            advice = "to deploy an image that is already built, use --no-build"
            raise InvalidArgument(error.what, error.why, "; ".join(filter(None, [error.advice, advice]))) from error
    ordered, broken = order_builds([*by_name.values()], uses)
    for image, base in broken:
        what = f"{image} is built on the previous {base}"
        advice = "to prevent that, move what they share to a third image"
        connection.on_notice(Notice(what, "their builds use each other's images", advice, is_warning=True))
    return [replace(each, volumes=volumes[each.build.image]) for each in ordered]


async def run_builds(
    connection: Connection,
    builds: Sequence[OrderedBuild],
    run: Callable[..., Awaitable[BuildResult]],
    on_progress: Callable[[BuildStatus | BuildEvent | TransferProgress], object] | None,
) -> None:
    """Runs the builds that `plan_builds` has returned, in order, and delivers each image to all ready nodes.

    `run` performs a single build, and is `Images.build`. Each image is labelled with the IDs of its base images,
    because backups need them.
    """
    report = on_progress or (lambda _progress: None)
    image_ids: dict[str, str] = {}
    for each in builds:
        build = each.build
        bases = await _outside_bases(connection, each) | {base: image_ids[base] for base in each.bases.values()}
        labels = {base_label(build.image, base): image_id for base, image_id in bases.items()}
        report(BuildStatus(build, has_ended=False))
        try:
            result = await run(replace(each.pinned(image_ids), labels={**build.labels, **labels}), on_event=on_progress)
        finally:
            report(BuildStatus(build, has_ended=True))
        image_ids[build.image] = result.image_id
        await deliver(connection, build.image, result.image_id, "", report)


async def _outside_bases(connection: Connection, ordered: OrderedBuild) -> dict[str, str]:
    """Returns the IDs of a build's base images that come from neither the stack nor a registry, by name."""
    found = {name: await current_image(connection, name) for name in ordered.outside_bases}
    return {name: image.id for name, image in found.items() if image and is_in_no_registry(image)}


async def read_dockerfile(build: Build) -> Dockerfile:
    """Reads and parses a build's Dockerfile. Of the build's inputs, it fetches only a Git repository that has it."""
    if build.context and not is_remote(build.context) and not await asyncio.to_thread(os.path.isdir, build.context):
        why = f"its build context {build.context} is not a directory"
        raise InvalidArgument(f"cannot build {build.image}", why, "correct the path")
    context = "" if build.inline else build.context
    agents = build.agents if is_remote(context) else {}
    async with local_source(Build(context, dockerfile=build.dockerfile, inline=build.inline, agents=agents)) as source:
        file, text = await source.dockerfile()
    return await asyncio.to_thread(parse, text, file=file or "Dockerfile")
