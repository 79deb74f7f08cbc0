"""Stubs for the Docker endpoints whose features orch lacks. Each refusal names an alternative."""

from typing import Final

from aiohttp import web

from orch import NotFound, Unimplemented, UserRole
from orch_gateway.docker.routing import ApiRequest, ApiRoute

_NO_PLUGINS: Final = "orch has no plugins; the local volume driver can mount NFS, CIFS and block devices"


async def list_plugins(_request: ApiRequest) -> web.Response:
    """Responds with an empty list, because orch has no plugins."""
    return web.json_response([])


async def inspect_plugin(request: ApiRequest) -> web.Response:
    """Responds that the plugin does not exist (404), so that ``docker inspect`` tries other object types."""
    raise NotFound(f'plugin "{request.reference}" not found')


def _refusal(method: str, path: str, message: str) -> ApiRoute:
    async def refuse(_request: ApiRequest) -> web.Response:
        raise Unimplemented(message)

    return ApiRoute(method, path, refuse, UserRole.READ)


ROUTES: Final = (
    _refusal("POST", "/build/cancel", "orch cancels a build when its client disconnects"),
    _refusal("GET", "/images/search", "orch does not search registries; use the registry's web site"),
    _refusal(
        "GET", "/containers/{id}/attach/ws", "orch does not attach over WebSocket; use POST /containers/ID/attach"
    ),
    ApiRoute("GET", "/plugins", list_plugins, UserRole.READ),
    ApiRoute("GET", "/plugins/{id:.+}/json", inspect_plugin, UserRole.READ),
    *(_refusal(method, "/plugins/{id:.+}", _NO_PLUGINS) for method in ("GET", "POST", "DELETE")),
    _refusal("PUT", "/volumes/{id}", _NO_PLUGINS),
)
