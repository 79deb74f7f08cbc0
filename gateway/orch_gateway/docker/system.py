"""The endpoints ``/_ping``, ``/version`` and ``/info``. They work even without a cluster or a leader."""

import platform
from typing import Final

from aiohttp import web

from orch import OrchError, UserRole
from orch_docker.info import info_document, manager_fields, membership_state, missing_manager_fields
from orch_docker.nodes import engine_version
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.swarm.stack_deploys import note_info
from orch_gateway.docker.versions import API_VERSION, MIN_API_VERSION
from orch_model.images.platforms import normal_architecture
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_proto.version import VERSION


async def ping(request: ApiRequest) -> web.Response:
    """Answers ``/_ping``, which clients use to negotiate the API version and learn the node's role."""
    state = "active/manager"
    if not request.backend.is_manager:
        node = await request.backend.node_info()
        state = membership_state(node)
        if state == "active":
            state = "active/manager" if node.role == NODE_ROLE_MANAGER else "active/worker"
    return web.Response(text="OK", headers={"Cache-Control": "no-cache, no-store, must-revalidate", "Swarm": state})


async def version(_request: ApiRequest) -> web.Response:
    """Responds with the versions of orch and of the Docker API, for ``docker version``."""
    details = {
        "ApiVersion": API_VERSION,
        "MinAPIVersion": MIN_API_VERSION,
        "Os": "linux",
        "Arch": normal_architecture(platform.machine()),
        "KernelVersion": platform.release(),
        **dict.fromkeys(("GitCommit", "GoVersion", "BuildTime"), ""),
    }
    release = {"Version": engine_version(VERSION)}
    engine = {"Name": "Engine", **release, "Details": {**details, "Experimental": "false"}}
    components = [engine, {"Name": "orch", "Version": VERSION}]
    return web.json_response({"Platform": {"Name": "orch"}, "Components": components, **release, **details})


async def info(request: ApiRequest) -> web.Response:
    """Responds with details of the host and its membership in the cluster, for ``docker info``."""
    note_info(request)
    node = await request.backend.local_daemon.info(with_host=True)
    document = info_document(node)
    if request.backend.is_manager:
        try:
            document["Swarm"] |= manager_fields(await request.backend.client.cluster.info())
        except OrchError as error:
            document["Swarm"] |= {"ControlAvailable": True, "Error": str(error)}
    else:
        document["Swarm"] |= missing_manager_fields(node)
    if warnings := document["Swarm"].get("Warnings"):  # the Docker CLI prints only top-level warnings
        document["Warnings"] = [*(document["Warnings"] or ()), *(f"WARNING: {text}" for text in warnings)]
    return web.json_response(document)


ROUTES: Final = (
    ApiRoute("GET", "/_ping", ping, UserRole.READ),
    ApiRoute("HEAD", "/_ping", ping, UserRole.READ),
    ApiRoute("GET", "/version", version, UserRole.READ),
    ApiRoute("GET", "/info", info, UserRole.READ),
)
