"""Endpoints that describe the daemon."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from orch_gateway.docker.routing import ApiRequest, ApiRoute
from orch_rpc.callers import UserRole


async def ping(_request: ApiRequest) -> web.Response:
    """Responds to the request with which clients negotiate the API version."""
    return web.Response(text="OK", headers={"Cache-Control": "no-cache, no-store, must-revalidate"})


ROUTES: Final = (
    ApiRoute("GET", "/_ping", ping, UserRole.READ),
    ApiRoute("HEAD", "/_ping", ping, UserRole.READ),
)
