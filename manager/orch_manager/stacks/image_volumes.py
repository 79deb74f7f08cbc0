"""Looks up the ``VOLUME`` instructions of images, on which the safe update defaults depend."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.stacks.images import Pin, in_batches, read_config_on_nodes, resolve_in_registry
from orch_manager.stacks.update_defaults import ImageVolumes, needed_services, outgoing_containers, takes_traffic
from orch_manager.state.volumes.anonymous import keeps_anonymous_volumes
from orch_manager.store.tables import StoreReader
from orch_model.services.exclusive_resources import written_mounts
from orch_model.services.pods import sidecar_target
from orch_proto import defaults
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import OrchError

type _Credentials = Callable[[str], RegistryLogin | None]


def images_to_read(reader: StoreReader, specs: Sequence[ServiceSpec], pins: Mapping[str, Pin]) -> dict[str, str]:
    """Returns the images whose volumes matter to a stack's update defaults or to its plan, for `read_image_volumes`."""
    needed = needed_services(specs)
    targets = {sidecar_target(spec.task) for spec in specs}
    images: dict[str, str] = {}
    for spec in specs:
        container, name = spec.task.container, spec.annotations.name
        is_in_pod = name in targets or sidecar_target(spec.task)
        # The specs of a rollback already contain their pins.
        digest = pins[container.image].digest if container.image in pins else container.image_digest
        stored = reader.find(Service, name=name)
        running = {service.spec.task.container.image_digest for service in stored}
        if not written_mounts(container) and (is_in_pod or takes_traffic(spec, needed)):
            for current in stored:
                for old in (current.spec.task.container, *outgoing_containers(reader, current)):
                    images.setdefault(old.image_digest, "")
        elif digest in running and container.mounts and any(service.has_anonymous_volumes for service in stored):
            images.setdefault(digest, "")  # for `misplaced_volume_warnings`
        elif digest in running or not keeps_anonymous_volumes(spec):
            continue  # The plan knows the anonymous volumes of a running image from their records.
        elif container.image not in pins:
            images.setdefault(digest, "")  # A rollback must not wait for a registry just to describe the volumes.
        images.setdefault(digest, "" if container.pull_policy == "never" else container.image)
    return images


async def read_image_volumes(
    calls: NodeCallClient, images: Mapping[str, str], credentials_for: _Credentials | None
) -> ImageVolumes:
    """Returns the volumes that images declare. An image that cannot be read is left out, and never fails a deploy.

    Args:
        calls: sends requests to nodes.
        images: maps pinned digests to image names. If no node has an image, its registry is asked, unless the name is
            "". The name is empty for an image that a service already runs, so that a registry outage does not delay
            every deploy.
        credentials_for: returns the credentials for an image's registry. Without it, no registry is asked.
    """
    digests = sorted(digest for digest in images if "sha256:" in digest)  # The others are placeholders in a plan.
    found = await in_batches(partial(_read, calls, images, credentials_for), digests)
    return {digest: paths for digest, paths in zip(digests, found, strict=True) if paths is not None}


async def _read(
    calls: NodeCallClient, images: Mapping[str, str], credentials_for: _Credentials | None, digest: str
) -> list[str] | None:
    if (paths := await read_config_on_nodes(calls, digest, "Volumes")) is not None:
        return paths
    if "@" in digest and images[digest] and credentials_for is not None:
        with suppress(OrchError, TimeoutError):
            async with asyncio.timeout(defaults.IMAGE_PLATFORMS_WAIT_MS / 1000):
                result = await resolve_in_registry(calls, digest, "", credentials_for(images[digest]), with_config=True)
            return [*result.volumes.paths] if result.HasField("volumes") else None
    return None
