"""Lists and inspects containers."""

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from aiohttp import web

from orch import OrchError, UserRole
from orch_docker.container_filters import CONTAINER_FILTERS, container_matches, created_between
from orch_docker.container_state import is_restarting, is_running
from orch_docker.containers import DescribedContainer
from orch_docker.documents import Document
from orch_docker.networks import as_shown
from orch_gateway.backend import Backend
from orch_gateway.docker.engine.containers.lookup import find_container, find_settled_container, local_containers
from orch_gateway.docker.engine.containers.sizes import ContainerSizes
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_model.templates.placeholders import NodeFacts, task_name
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from orch_support.clock import now_unix_ms

_CACHED_IMAGES: Final = 128
#: A cache of each image's ID and configuration, by node ID and image reference. Only references with a digest are
#: cached, because their content never changes.
_images: Final[dict[tuple[str, str], tuple[str, Document]]] = {}
_volume_directories: Final[dict[str, str]] = {}


async def list_containers(request: ApiRequest) -> web.Response:
    """Lists the containers of this node, newest first."""
    filters = request.filters(CONTAINER_FILTERS)
    limit = request.integer("limit", 0)
    tasks = await local_containers(request.backend)
    includes_stopped = request.flag("all") or limit > 0 or filters.values("status")
    if not includes_stopped:
        tasks = [task for task in tasks if is_running(task) or is_restarting(task)]
    tasks = [task for task in tasks if filters.matches_name(task_name(task), f"/{task_name(task)}")]
    tasks = await created_between(filters, tasks, partial(find_container, request.backend))
    now_ms = now_unix_ms()
    described = ((each, each.summary(now_ms)) for each in await describe(request.backend, tasks))
    sizes = await ContainerSizes.measure(request.backend) if tasks and request.flag("size") else None
    found = [
        summary | (sizes.of(container) if sizes else {})
        for container, summary in described
        if container_matches(filters, container, summary)
    ]
    return web.json_response(found[:limit] if limit > 0 else found)


async def inspect_container(request: ApiRequest) -> web.Response:
    """Responds with the details of one container, for ``docker inspect``."""
    [container] = await describe(request.backend, [await find_settled_container(request)])
    details = container.details()
    if sources := container.task.spec.standalone.volumes_from:
        confirmed = [source for source in sources if await _has_mounts_of(request.backend, container.task, source)]
        details["HostConfig"]["VolumesFrom"] = confirmed or None
    if request.flag("size"):
        details |= (await ContainerSizes.measure(request.backend, container.task.node_id)).of(container)
    return web.json_response(details)


async def _has_mounts_of(backend: Backend, task: Task, source: str) -> bool:
    """Returns whether a container already has a mount at every path where the container `source` has one.

    Only then is `source` reported in ``VolumesFrom``. A container's creator can name any source, and a tool with more
    rights that recreates the container would otherwise give it that source's volumes.
    """
    own = {mount.target for mount in task.spec.container.mounts if mount.source}
    with suppress(OrchError):
        [source_container] = await describe(backend, [await find_container(backend, source.partition(":")[0])])
        return all(mount.target in own for mount in source_container.mounts if mount.source)
    return False


async def describe(backend: Backend, tasks: Sequence[Task]) -> list[DescribedContainer]:
    """Returns each task with the node, network and image details needed to show it as a container.

    All tasks must be on the same node.
    """
    if not tasks:
        return []
    node = NodeFacts(tasks[0].node_id, "")
    address = ""
    with suppress(OrchError):  # The node may have been removed.
        stored = await backend.client.nodes.get(node.id)
        node = NodeFacts.of(stored)
        address = stored.status.address
    networks = {each.id: as_shown(each, backend.principal.team) for each in await backend.client.networks.list()}
    references = [
        task.status.image_id or task.spec.container.image_digest or task.spec.container.image for task in tasks
    ]
    images = {reference: await _image(backend, node.id, reference) for reference in set(references)}
    described = [
        DescribedContainer(task, node, networks, *images[name], node_address=address)
        for task, name in zip(tasks, references, strict=True)
    ]
    if any(mount.type == MOUNT_TYPE_VOLUME for each in described for mount in each.mounts):
        directory = await _volume_directory(backend, node.id)
        return [replace(each, volume_directory=directory) for each in described]
    return described


async def _volume_directory(backend: Backend, node_id: str) -> str:
    if node_id in _volume_directories:
        return _volume_directories[node_id]
    with suppress(OrchError):  # The node may be down.
        for volume in await backend.client.volumes.list(node=node_id):
            suffix = f"/{volume.name}/_data"
            if volume.mountpoint.endswith(suffix):
                _volume_directories[node_id] = volume.mountpoint.removesuffix(suffix)
    return _volume_directories.get(node_id, "")


async def _image(backend: Backend, node_id: str, reference: str) -> tuple[str, Document]:
    if cached := _images.get((node_id, reference)):
        return cached
    digest = reference.rpartition("@")[2]
    is_pinned = digest.startswith("sha256:")
    try:
        found = (await backend.client.images.inspect(reference, node=node_id))[0]
    except OrchError:
        return digest if is_pinned else "", Document(None)  # The image was removed, or the node is down.
    image = found.image.id, Document(json.loads(found.config_json)).child("config")
    if is_pinned:
        if len(_images) >= _CACHED_IMAGES:
            del _images[next(iter(_images))]
        _images[node_id, reference] = image
    return image


ROUTES: Final = (
    ApiRoute("GET", "/containers/json", list_containers, UserRole.READ),
    ApiRoute("GET", "/containers/{id}/json", inspect_container, UserRole.READ),
)
