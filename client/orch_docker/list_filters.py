"""Implements Docker's filters for listing and pruning services, tasks, nodes, images and other objects.

The Docker API and the command line both use this module. The filters for containers are in
``orch_docker.container_filters``.
"""

import fnmatch
import re
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from orch_docker.documents import Json
from orch_docker.filters import Filters, InvalidFilterError, filter_keys
from orch_docker.images import tags_of
from orch_docker.networks import LOCAL_NETWORKS
from orch_model.access.image_scope import repository_of
from orch_model.prune_filters import is_selected
from orch_model.templates.placeholders import task_name
from orch_proto.node_pb2 import ImageInspectResult, ImageSummary, LocalVolume
from orch_proto.objects_pb2 import Config, Node, Secret, Service, Task
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER

SERVICE_FILTERS: Final = filter_keys(
    "id", "label", "name", mode=("replicated", "global", "replicated-job", "global-job")
)
TASK_FILTERS: Final = filter_keys("desired-state", "id", "label", "name", "node", "service")
NODE_FILTERS: Final = filter_keys(
    "id", "label", "name", "node.label", membership=("accepted", "pending"), role=("manager", "worker")
)
SECRET_CONFIG_FILTERS: Final = filter_keys("id", "label", "name", "names")
NETWORK_FILTERS: Final = filter_keys("dangling", "driver", "id", "label", "name", "scope", type=("builtin", "custom"))
VOLUME_FILTERS: Final = filter_keys("dangling", "driver", "label", "name")
IMAGE_FILTERS: Final = filter_keys("before", "dangling", "label", "label!", "reference", "since", "until")
PRUNE_FILTERS: Final = filter_keys("label", "label!", "until")
VOLUME_PRUNE_FILTERS: Final = filter_keys("label", "label!")

#: The maximum total length of the ``reference`` patterns in one request. It is limited because translating a glob
#: pattern to a regex takes quadratic time.
_MAX_PATTERN_CHARACTERS: Final = 512


def service_matches(filters: Filters, service: Service) -> bool:
    """Returns whether a service passes the filters of ``docker service ls``, which `SERVICE_FILTERS` lists."""
    return (
        filters.matches("id", service.id.startswith)
        and filters.matches("name", service.spec.annotations.name.startswith)
        and filters.has_labels(service.spec.annotations.labels)
        and filters.equals("mode", (service.spec.mode.WhichOneof("mode") or "replicated").replace("_", "-"))
    )


def task_matches(filters: Filters, task: Task, service_labels: Mapping[str, str]) -> bool:
    """Returns whether a task passes the filters ``id``, ``name`` and ``label``, which checks its service's labels.

    The caller must apply the remaining task filters: ``desired-state``, ``node`` and ``service``.
    """
    return (
        filters.matches("id", task.id.startswith)
        and filters.matches("name", task_name(task).startswith)
        and filters.has_labels(service_labels)
    )


def node_matches(filters: Filters, node: Node) -> bool:
    """Returns whether a node passes the filters of ``docker node ls``, which `NODE_FILTERS` lists.

    As in Swarm, ``label`` matches the labels of the node's daemon, and ``node.label`` matches those in its spec.
    """
    names = (node.description.hostname, node.spec.annotations.name)
    return (
        filters.matches("id", node.id.startswith)
        and any(filters.matches("name", name.startswith) for name in names)
        and filters.has_labels(node.description.engine.labels)
        and filters.has_labels(node.spec.annotations.labels, "node.label")
        and filters.equals("role", "manager" if node.role == NODE_ROLE_MANAGER else "worker")
        and filters.equals("membership", "accepted")
    )


def secret_or_config_matches(filters: Filters, item: Secret | Config) -> bool:
    """Returns whether a secret or config passes the `SECRET_CONFIG_FILTERS`."""
    return (
        filters.matches("id", item.id.startswith)
        and filters.matches("name", item.spec.annotations.name.startswith)
        and filters.equals("names", item.spec.annotations.name)
        and filters.has_labels(item.spec.annotations.labels)
    )


def network_matches(filters: Filters, network: Json, unused_ids: Container[str]) -> bool:
    """Returns whether a network, as JSON from `network_document`, passes the filters of ``docker network ls``.

    For the ``dangling`` filter, `unused_ids` must have the IDs of the networks that nothing uses.
    """
    return (
        filters.matches("id", network["Id"].startswith)
        and filters.matches_name(network["Name"])
        and filters.equals("driver", network["Driver"])
        and filters.equals("scope", network["Scope"])
        and filters.equals("type", "builtin" if network["Name"] in LOCAL_NETWORKS else "custom")
        and filters.flag("dangling") in (None, network["Id"] in unused_ids)
        and filters.has_labels(network["Labels"])
    )


def select_volumes(filters: Filters, volumes: Iterable[LocalVolume]) -> list[LocalVolume]:
    """Returns the volumes that pass the `VOLUME_FILTERS`."""
    dangling = filters.flag("dangling")

    def matches(volume: LocalVolume) -> bool:
        is_unused = not (volume.used_by or volume.needed_by)
        return (
            dangling in (None, is_unused)
            and filters.equals("driver", volume.driver or "local")
            and filters.has_labels(volume.labels)
            and filters.matches_name(volume.name)
        )

    return list(filter(matches, volumes))


async def select_images(
    filters: Filters, images: Iterable[ImageSummary], find: Callable[[str], Awaitable[ImageInspectResult]]
) -> list[ImageSummary]:
    """Returns the images that pass the filters of ``docker image ls``, which `IMAGE_FILTERS` lists.

    `find` looks up an image that the filter ``before`` or ``since`` names.
    """
    conditions = filters.prune_filter()
    dangling = filters.flag("dangling")
    found = [image for image in images if is_selected(conditions, image.labels, image.created_at_unix_ms)]
    if dangling is not None:
        found = [image for image in found if dangling == (not tags_of(image))]
    for reference in filters.values("before"):
        before_ms = (await find(reference)).image.created_at_unix_ms
        found = [image for image in found if image.created_at_unix_ms < before_ms]
    for reference in filters.values("since"):
        since_ms = (await find(reference)).image.created_at_unix_ms
        found = [image for image in found if image.created_at_unix_ms > since_ms]
    return with_references(found, filters.values("reference"))


def with_references(images: list[ImageSummary], patterns: Sequence[str]) -> list[ImageSummary]:
    """Returns the images that have a reference matching one of the glob `patterns`, or all images if there are none.

    The images are modified in place: their references that do not match are removed.

    Raises:
        InvalidFilterError: the patterns are too long.
    """
    if not patterns:
        return images
    if len(" ".join(patterns)) > _MAX_PATTERN_CHARACTERS:
        raise InvalidFilterError("invalid filter 'reference'", f"it exceeds {_MAX_PATTERN_CHARACTERS} characters")
    # Compile the patterns here, because `fnmatchcase` would cache up to 32,768 of them in memory.
    matchers = [partial(_name_matches, re.compile(fnmatch.translate(each)), each.count("/")) for each in patterns]
    for image in images:
        image.references[:] = [name for name in image.references if any(matches(name) for matches in matchers)]
    return [image for image in images if image.references]


def _name_matches(pattern: re.Pattern[str], slashes: int, name: str) -> bool:
    """Returns whether a compiled glob pattern matches an image reference, or the reference's repository alone.

    As in Go's path.Match, wildcards do not match a slash, so the name must have as many `slashes` as the pattern.
    """
    return name.count("/") == slashes and bool(pattern.match(name) or pattern.match(repository_of(name)))
