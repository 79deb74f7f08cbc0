"""Decides which of a stack's images need to be built, and builds them in dependency order.

When one of the stack's images is the base of another, the build is pinned to exactly that base image.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from orch._builds.local_source import local_source, require_secrets
from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._images.delivery import current_image, deliver
from orch._images.transfer import TransferProgress
from orch_model.access.image_scope import tagged_name
from orch_model.builds.dockerfile.parser import parse
from orch_model.builds.errors import DockerfileError
from orch_model.builds.events import BuildEvent
from orch_model.builds.order import OrderedBuild, base_label, order_builds, used_images
from orch_model.builds.spec import Build, BuildResult, is_remote
from orch_model.images.origins import is_in_no_registry
from orch_proto.node_pb2 import ImageSummary
from orch_rpc.errors import FailedPrecondition, InvalidArgument


@dataclass(frozen=True)
class BuildStatus:
    """Reports that one of several builds has started or ended."""

    #: The build.
    build: Build
    #: False if the build is starting, before its first event. True after its last event, whether or not it succeeded.
    has_ended: bool


async def plan_builds(connection: Connection, builds: Sequence[Build], *, always: bool) -> list[OrderedBuild]:
    """Returns the builds that must run, in dependency order. This implements `Images.needed_builds`.

    A build must run if its image is missing, if a base image has changed or is rebuilt, or if `always` is set.
    """
    by_name: dict[str, Build] = {}
    for build in builds:
        first = by_name.setdefault(tagged_name(build.image), build)
        if build.always:
            by_name[tagged_name(build.image)] = replace(first, always=True)
    distinct = list(by_name.values())
    wanted = {build.image for build in distinct if always or build.always}
    others = [build.image for build in distinct if build.image not in wanted]
    found = await asyncio.gather(*(current_image(connection, image) for image in others))
    wanted.update(image for image, current in zip(others, found, strict=True) if current is None)
    existing = {image: current for image, current in zip(others, found, strict=True) if current}
    for image in existing:
        if base := _changed_base(image, existing):
            connection.on_notice(Notice(f"{image} is out of date", f"it was built on an earlier {base}"))
            wanted.add(image)
    uses = await _read_uses(connection, distinct, wanted) if wanted and len(distinct) > 1 else {}
    ordered, broken = order_builds(distinct, uses, wanted)
    for image, base in broken:
        what = f"{image} is built on the previous {base}"
        advice = "to prevent that, move what they share to a third image"
        connection.on_notice(Notice(what, "their builds use each other's images", advice, is_warning=True))
    for each in ordered:
        require_secrets(each.build)
    return ordered


async def run_builds(
    connection: Connection,
    builds: Sequence[OrderedBuild],
    run: Callable[..., Awaitable[BuildResult]],
    on_progress: Callable[[BuildStatus | BuildEvent | TransferProgress], object] | None,
) -> None:
    """Runs the builds that `plan_builds` has returned, in order, and delivers each image to all ready nodes.

    `run` performs a single build, and is `Images.build`. Each image is labelled with the IDs of its base images, so
    that a later deploy can detect a changed base.
    """
    report = on_progress or (lambda _progress: None)
    image_ids: dict[str, str] = {}
    pins: dict[str, str] = {}
    existing = {base for each in builds for base in each.bases.values()} - {each.build.image for each in builds}
    for base in sorted(existing):
        current = await current_image(connection, base)
        if current is None:
            continue
        image_ids[base] = current.id
        # A base image without a digest is in no registry, so pin and deliver it: the node that builds may lack it or
        # have an older image.
        if not any("@" in name for name in current.references):
            pins[base] = current.id
            await deliver(connection, base, current.id, "", report)
    for each in builds:
        build = each.build
        bases = await _outside_bases(connection, each)
        bases |= {base: image_ids[base] for base in each.bases.values() if base in image_ids}
        labels = {base_label(build.image, base): image_id for base, image_id in bases.items()}
        report(BuildStatus(build, has_ended=False))
        try:
            result = await run(replace(each.pinned(pins), labels={**build.labels, **labels}), on_event=on_progress)
        finally:
            report(BuildStatus(build, has_ended=True))
        image_ids[build.image] = pins[build.image] = result.image_id
        await deliver(connection, build.image, result.image_id, "", report)


async def _outside_bases(connection: Connection, ordered: OrderedBuild) -> dict[str, str]:
    """Returns the IDs of a build's base images that come from neither the stack nor a registry, by name.

    The IDs are recorded in the image's labels, because backups need them.
    """
    try:
        used = await _used_images(ordered.build)
    except (InvalidArgument, FailedPrecondition):
        return {}  # The build itself reports this error.
    names = {tagged_name(name) for name in used.values() if "sha256:" not in name}
    found = {name: await current_image(connection, name) for name in sorted(names - ordered.stack_images)}
    return {name: image.id for name, image in found.items() if image and is_in_no_registry(image)}


def _changed_base(image: str, existing: Mapping[str, ImageSummary]) -> str:
    """Returns the name of a base image that has changed since a deploy built `image`, or an empty string.

    It compares the base IDs in the image's labels with the current images in `existing`.
    """
    labels = existing[image].labels
    for base, current in existing.items():
        if labels.get(base_label(image, base), current.id) != current.id:
            return base
    return ""


async def _read_uses(connection: Connection, builds: Sequence[Build], wanted: set[str]) -> dict[str, dict[str, str]]:
    """Reads the Dockerfile of each build, and returns its `used_images`, by the name of the build's image.

    An unusable Dockerfile is an error if the image is in `wanted`, and otherwise only causes a warning.
    """
    uses = {}
    for build in builds:
        try:
            uses[build.image] = await _used_images(build)
        except (InvalidArgument, FailedPrecondition) as error:
            if build.image in wanted:
                raise
            # A user may deploy an existing image without having its sources.
            what = f"{build.image} is not built again, even if its base changes"
            connection.on_notice(Notice(what, f"{error.what}: {error.why}", is_warning=True))
    return uses


async def _used_images(build: Build) -> dict[str, str]:
    """Reads a build's Dockerfile, and returns the images that the build uses, as `used_images` does.

    It fetches none of the build's inputs, except for a Git repository that contains the Dockerfile.
    """
    context = "" if build.inline else build.context
    agents = build.agents if is_remote(context) else {}
    async with local_source(Build(context, dockerfile=build.dockerfile, inline=build.inline, agents=agents)) as source:
        file, text = await source.dockerfile()
    try:
        return await asyncio.to_thread(lambda: used_images(build, parse(text, file=file or "Dockerfile")))
    except DockerfileError as error:
        raise FailedPrecondition(f"cannot build {build.image}", str(error)) from error
