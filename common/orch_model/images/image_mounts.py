"""The images that a container needs: its own, and those that it mounts."""

from orch_model.images.shipped import is_shipped
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MOUNT_TYPE_IMAGE, Mount


def image_mounts(container: ContainerSpec) -> list[Mount]:
    """Returns the mounts of type image."""
    return [mount for mount in container.mounts if mount.type == MOUNT_TYPE_IMAGE]


def mounted_image(container: ContainerSpec, mount: Mount) -> ContainerSpec:
    """Wraps a mounted image in a container spec, so that it is resolved and pulled like a container's image."""
    # Shipped content is in no registry, and must reach a node whatever the service's own policy is.
    pull_policy = "" if is_shipped(mount) else container.pull_policy
    return ContainerSpec(image=mount.source, image_digest=mount.image.digest, pull_policy=pull_policy)


def all_images(container: ContainerSpec) -> list[ContainerSpec]:
    """Returns a container spec for each image that a container needs, so that all can be pulled the same way.

    The first is the container itself. It is followed by the `mounted_image` of each image mount.
    """
    return [container, *(mounted_image(container, mount) for mount in image_mounts(container))]
