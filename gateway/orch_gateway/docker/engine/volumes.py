"""The ``/volumes`` endpoints, which list, inspect, create, remove and prune this node's volumes."""

from typing import Final

from aiohttp import web

from orch import FailedPrecondition, NotFound, UserRole
from orch_docker.list_filters import VOLUME_FILTERS, VOLUME_PRUNE_FILTERS, select_volumes
from orch_docker.volumes import volume_document
from orch_gateway.backend import Backend, NoManager
from orch_gateway.docker.errors import ApiError
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_proto.node_pb2 import LocalVolume


async def node_volumes(backend: Backend) -> list[LocalVolume]:
    """Returns the volumes of this node that the client may see."""
    volumes = await backend.client.volumes.list(node=await backend.node_id())
    return [volume for volume in volumes if not volume.is_missing]


async def list_volumes(request: ApiRequest) -> web.Response:
    """Lists this node's volumes, with a warning for each damaged volume."""
    volumes = select_volumes(request.filters(VOLUME_FILTERS), await node_volumes(request.backend))
    warnings = [f"volume {volume.name}: {volume.damage}" for volume in volumes if volume.damage]
    return web.json_response({"Volumes": list(map(volume_document, volumes)), "Warnings": warnings or None})


async def inspect_volume(request: ApiRequest) -> web.Response:
    """Responds with the details of a volume on this node."""
    try:
        (volume,) = await request.backend.client.volumes.inspect(
            request.reference, node=await request.backend.node_id()
        )
    except NotFound as error:
        raise _no_such_volume(request) from error
    return web.json_response(volume_document(volume))


async def create_volume(request: ApiRequest) -> web.Response:
    """Creates a volume on this node, or responds with the existing volume of that name."""
    body = await request.document()
    if "ClusterVolumeSpec" in body:
        raise body.error("ClusterVolumeSpec", "orch has no CSI plugins; use the local driver, which can mount NFS")
    volume = await request.backend.client.volumes.create(
        body.text("Name"),
        driver=body.text("Driver"),
        labels=body.mapping("Labels"),
        options=body.mapping("DriverOpts"),
        node=await request.backend.node_id(),
        has_data=False,
    )
    return web.json_response(volume_document(volume), status=201)


async def remove_volume(request: ApiRequest) -> web.Response:
    """Removes this node's copy of a volume."""
    node_id = await request.backend.node_id()
    try:
        await request.backend.client.volumes.remove(request.reference, missing_ok=request.flag("force"), node=node_id)
    except NotFound as error:
        raise _no_such_volume(request) from error
    except FailedPrecondition as error:
        raise ApiError(409, f"volume is in use: {error}") from error
    return web.Response(status=204)


async def prune_volumes(request: ApiRequest) -> web.Response:
    """Removes this node's unused volumes. It works only on a manager.

    From API 1.42 on, named volumes are removed only with the filter ``all``.
    """
    filters = request.filters(VOLUME_PRUNE_FILTERS, "all")
    named = filters.flag("all") or request.version < (1, 42)
    only = filters.prune_filter()
    request.backend.require_leader()
    if not request.backend.is_manager:
        raise NoManager(
            "cannot prune volumes on a worker",
            "only managers know which of them services need",
            "run orch volume prune --node NODE on a manager",
        )
    node_id = await request.backend.node_id()
    pruned = (await request.backend.client.volumes.prune(named=named, only=only, node=node_id))[0].value
    return web.json_response({"VolumesDeleted": list(pruned.deleted), "SpaceReclaimed": pruned.freed_bytes})


def _no_such_volume(request: ApiRequest) -> NotFound:
    return NotFound(f"get {request.reference}", "no such volume")


ROUTES: Final = (
    ApiRoute("GET", "/volumes", list_volumes, UserRole.READ),
    ApiRoute("GET", "/volumes/{id}", inspect_volume, UserRole.READ),
    ApiRoute("POST", "/volumes/create", create_volume, UserRole.DEPLOY),
    ApiRoute("POST", "/volumes/prune", prune_volumes, UserRole.DEPLOY),
    ApiRoute("DELETE", "/volumes/{id}", remove_volume, UserRole.DEPLOY),
)
