"""Finds the images that earlier builds of a stack have produced, so that a deploy can use them as its build cache.

A step that runs again produces a different layer. Without these images, an unchanged project would restart whenever the
node's cache lacks its steps: after a prune, on another manager, or for another team.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from orch._connection.connection import Connection
from orch._images.delivery import current_image
from orch._images.stack_builds import read_dockerfile
from orch._services import Services
from orch_model.access.image_scope import repository_of, tagged_name
from orch_model.builds.order import OrderedBuild
from orch_model.builds.spec import Build
from orch_model.images.origins import is_in_no_registry
from orch_proto.specs_pb2 import ContainerSpec


async def with_previous_images(
    connection: Connection, stack: str, builds: Sequence[OrderedBuild]
) -> list[OrderedBuild]:
    """Returns the builds of a stack with `Build.previous_images` filled in.

    The image that has the build's name comes first, so that ``orch build --no-cache`` takes effect in the next deploy.
    The image that the services run follows, and differs from it after a rollback.
    """
    if not builds:
        return []
    services, tagged = await asyncio.gather(
        Services(connection).list(stack=stack),
        asyncio.gather(*(current_image(connection, each.build.image) for each in builds)),
    )
    owners = {service.team for service in services if service.team}
    is_other_teams = bool(owners) and await connection.team() not in owners
    containers = [service.spec.task.container for service in services]
    result = []
    for each, current in zip(builds, tagged, strict=True):
        image_ids = [current.id] if current and is_in_no_registry(current) else []
        image_ids += _deployed_ids(each.build, containers)
        # A team can load an image that claims any layer for a step. An administrator's later steps must not run that
        # layer's programs with secrets, cache mounts or privileges.
        if not services or (is_other_teams and await _has_sensitive_steps(each.build)):
            image_ids = []
        result.append(replace(each, build=replace(each.build, previous_images=[*dict.fromkeys(image_ids)])))
    return result


def _deployed_ids(build: Build, containers: Sequence[ContainerSpec]) -> list[str]:
    """Returns the IDs of the built images that the containers run under the build's name, or else under another tag.

    A pipeline gives each build a new tag.
    """
    built = [container for container in containers if container.image_digest.startswith("sha256:")]
    same_name = [each.image_digest for each in built if tagged_name(each.image) == tagged_name(build.image)]
    return same_name or [each.image_digest for each in built if repository_of(each.image) == repository_of(build.image)]


async def _has_sensitive_steps(build: Build) -> bool:
    """Returns whether a ``RUN`` step of a build may reach more than its own files and the build's network."""
    steps = [item for item in (await read_dockerfile(build)).instructions if item.keyword == "RUN"]
    return build.network == "host" or any(step.flags or step.repeated for step in steps)
