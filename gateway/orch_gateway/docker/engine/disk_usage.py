"""``/system/df``: the disk space that this node's objects use."""

from collections import Counter
from typing import Final

from aiohttp import web

from orch import InvalidArgument, UserRole
from orch_docker.documents import Json, timestamp
from orch_docker.images import image_summary_document
from orch_docker.volumes import volume_document
from orch_gateway.docker.engine.containers.listing import describe
from orch_gateway.docker.engine.containers.lookup import local_containers
from orch_gateway.docker.engine.containers.sizes import ContainerSizes
from orch_gateway.docker.engine.images import node_images
from orch_gateway.docker.engine.volumes import node_volumes
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_proto.node_pb2 import DiskUsage
from orch_support.clock import now_unix_ms

_FIELDS: Final = {"image": "Images", "container": "Containers", "volume": "Volumes", "build-cache": "BuildCache"}


async def system_df(request: ApiRequest) -> web.Response:
    """Lists images, containers, volumes and the build cache with their sizes."""
    backend = request.backend
    kinds = set(request.http.query.getall("type", _FIELDS))
    if unknown := kinds - _FIELDS.keys():
        raise InvalidArgument(f"invalid type {min(unknown)!r}", "", f"use one of {', '.join(_FIELDS)}")
    measured = (await backend.client.images.disk_usage(node=await backend.node_id()))[0].value
    usages = {usage.kind: usage for usage in measured.usages}
    images = await node_images(backend)
    containers = await _containers(request, ContainerSizes(measured, images))
    references = Counter(container["ImageID"] for container in containers)
    sizes = usages["Local Volumes"].item_bytes
    lists = {
        "image": [
            image_summary_document(image, request.version, shared_size=True) | {"Containers": references[image.id]}
            for image in images
        ],
        "container": containers,
        "volume": [
            volume_document(volume)
            | {"UsageData": {"RefCount": len(volume.used_by), "Size": sizes.get(volume.name, -1)}}
            for volume in await node_volumes(backend)
        ],
        "build-cache": _build_cache(usages["Build Cache"]),
    }
    selected = {field: lists[kind] if kind in kinds else None for kind, field in _FIELDS.items()}
    return web.json_response({"LayersSize": usages["Images"].size_bytes, **selected})


async def _containers(request: ApiRequest, sizes: ContainerSizes) -> list[Json]:
    containers = await describe(request.backend, await local_containers(request.backend))
    return [each.summary(now_unix_ms()) | sizes.of(each) for each in containers]


def _build_cache(usage: DiskUsage) -> list[Json]:
    """Returns Docker's list of build cache records: one for the whole cache, or none if it is empty."""
    record = {
        "ID": "orch-build",
        "Type": "regular",
        "Description": f"{usage.total} entries",
        "InUse": usage.active > 0,
        "Shared": False,
        "Size": usage.size_bytes,
        "CreatedAt": timestamp(0),
        "LastUsedAt": None,
        "UsageCount": 0,
    }
    return [record] if usage.total else []


ROUTES: Final = (ApiRoute("GET", "/system/df", system_df, UserRole.READ),)
