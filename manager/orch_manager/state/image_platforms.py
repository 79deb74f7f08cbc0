"""Records which platforms (OS and architecture) a service's image supports.

The platforms follow from the image's pinned digest, so recording them later does not count as a change to the service.
"""

from collections.abc import Iterable

from orch_manager.store.schema import copy_of
from orch_model.images.platforms import ANY_PLATFORM, ImagePlatform
from orch_proto import defaults
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import TaskSpec
from orch_proto.types_pb2 import Platform

#: The platforms of one image. Empty if they are unknown.
type Platforms = tuple[ImagePlatform, ...]
_NAME_CHARACTERS = 32


def from_report(reported: Iterable[Platform]) -> Platforms:
    """Returns the image platforms that a node has reported, deduplicated, sorted and with long names truncated.

    If there are more platforms than the limit, the result is `ANY_PLATFORM`.
    """
    cut = slice(_NAME_CHARACTERS)
    distinct = {ImagePlatform(each.os[cut], each.architecture[cut], each.variant[cut]) for each in reported}
    if len(distinct) > defaults.IMAGE_PLATFORMS:
        return (ANY_PLATFORM,)
    return tuple(sorted(distinct, key=str))


def of_architecture(architecture: str) -> Platforms:
    """Returns the platforms of a single-architecture Linux image in a node's image store, or () if unknown."""
    return (ImagePlatform.single("linux", architecture[:_NAME_CHARACTERS]),) if architecture else ()


def platforms_of(task: TaskSpec) -> Platforms:
    """Returns the image platforms that are recorded in a task spec, or () if they are unknown."""
    return tuple(ImagePlatform(each.os, each.architecture, each.variant) for each in task.image_platforms)


def set_platforms(task: TaskSpec, platforms: Platforms) -> None:
    """Replaces the image platforms that are recorded in a task spec."""
    task.ClearField("image_platforms")
    for each in platforms:
        task.image_platforms.add(os=each.os, architecture=each.architecture, variant=each.variant)


def is_same_image(one: str, other: str) -> bool:
    """Returns whether two pinned image references have the same digest.

    The repositories are not compared, because clients spell them differently.
    """
    return bool(one) and one.rpartition("@")[2] == other.rpartition("@")[2]


def with_platforms_of(service: Service, task: TaskSpec) -> Service:
    """Returns a copy of a stored service with its image's platforms filled in from a new task spec.

    This applies if the service has the same image but its platforms were unknown, so that learning them does not look
    like a change. Otherwise the service itself is returned.
    """

    def lacks_them(stored: TaskSpec) -> bool:
        return is_same_image(stored.container.image_digest, task.container.image_digest) and not platforms_of(stored)

    if not task.image_platforms or not lacks_them(service.spec.task):
        return service
    informed = copy_of(service)
    for stored in filter(lacks_them, (informed.spec.task, informed.previous.spec.task)):
        stored.image_platforms.extend(task.image_platforms)
    return informed
