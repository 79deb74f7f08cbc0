"""``POST /grpc`` and ``POST /session``: the endpoints that upgrade a buildx connection to gRPC.

Every role may open them, and each gRPC call checks the role instead. If ``/grpc`` failed, buildx would hide the reason
and start BuildKit in a container.
"""

from functools import partial
from typing import Final

from aiohttp import web

from orch import UserRole
from orch_gateway.docker.buildx import tunnels
from orch_gateway.docker.buildx.clients import buildx_client
from orch_gateway.docker.buildx.control import Control
from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_gateway.docker.streams import FrameKind, HijackedConnection, hijack


async def open_control(request: ApiRequest) -> web.StreamResponse:
    """Upgrades the connection to gRPC, and serves the build requests that buildx sends on it."""
    client = buildx_client(request)
    with client.noting_pushes() as pushed:
        handlers = [Control(request.backend, client, pushed)]

        async def serve(connection: HijackedConnection) -> None:
            await tunnels.serve(_tunnel(connection), handlers, request.backend.own_dir)

        return await hijack(request, serve, tty=True)


async def open_session(request: ApiRequest) -> web.StreamResponse:
    """Upgrades the connection to a session, on which buildx serves files and credentials to builds."""
    client = buildx_client(request)

    async def serve(connection: HijackedConnection) -> None:
        await client.serve_session(request.http.headers, _tunnel(connection))

    with client.limits.open_call():
        return await hijack(request, serve, tty=True)


def _tunnel(connection: HijackedConnection) -> tunnels.Tunnel:
    return tunnels.Tunnel(connection.read, partial(connection.write, FrameKind.STDOUT))


ROUTES: Final = (
    ApiRoute("POST", "/grpc", open_control, UserRole.READ),
    ApiRoute("POST", "/session", open_session, UserRole.READ),
)
