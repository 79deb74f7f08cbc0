"""Finds the images that garbage collection must keep: those of services, live tasks and possible rollbacks."""

from collections.abc import Iterator

from orch_manager.state import task_states
from orch_manager.store.tables import StoreReader
from orch_model.access.image_scope import tagged_name
from orch_model.images.image_mounts import all_images
from orch_model.rollback_targets import last_successful, rollback_target
from orch_model.services.releases import is_successful
from orch_proto.dispatcher_pb2 import WantedImagesRequest, WantedImagesResponse
from orch_proto.objects_pb2 import Service, Stack, Task
from orch_proto.specs_pb2 import ContainerSpec
from orch_rpc.authorization import current_call


def images_in_use(reader: StoreReader, request: WantedImagesRequest) -> WantedImagesResponse:
    """Returns the IDs of those of a node's images that the cluster still needs, and that the node must keep.

    An image is needed by a service, a live task or a possible rollback. Only the images in the request are reported, so
    nothing is revealed about other images.

    Raises:
        PermissionDenied: the caller is a different node.
    """
    current_call().require_node(request.node_id)
    digests: set[str] = set()
    names: set[str] = set()
    for container in _containers(reader):
        names.add(_normalized(container.image))
        for reference in (container.image_digest, container.image):
            # The reference is "sha256:…" for an image that was built, or "registry/name@sha256:…".
            digest = reference.rpartition("@")[2]
            if digest.startswith("sha256:"):
                digests.add(digest)
    return WantedImagesResponse(
        ids=[
            image.id
            for image in request.images
            if not digests.isdisjoint(image.digests) or any(_normalized(name) in names for name in image.names)
        ]
    )


def _containers(reader: StoreReader) -> Iterator[ContainerSpec]:
    for service in reader.all(Service):
        yield from all_images(service.spec.task.container)
        yield from all_images(service.previous.spec.task.container)
    for stack in reader.all(Stack):
        good = last_successful(stack)
        target = rollback_target(stack.current, stack.history)
        next_numbers = {release.number for release in (good, target) if release}
        for release in filter(is_successful, (stack.current, *stack.history)):
            images = (image for spec in release.spec.services for image in all_images(spec.task.container))
            # Older releases can pull their images again, unless those were built or loaded.
            yield from (image for image in images if release.number in next_numbers or "@" not in image.image_digest)
    for task in reader.all(Task):
        if task_states.should_run(task):
            yield from all_images(task.spec.container)


def _normalized(name: str) -> str:
    """Returns an image name in canonical form, so that `docker.io/library/web` and `web:latest` compare equal."""
    return name if "@" in name else tagged_name(name)
