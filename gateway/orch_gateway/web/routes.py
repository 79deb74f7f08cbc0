"""The table of all calls that the web UI can make over its WebSocket, and the function that serves them."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from aiohttp import web

from orch_docker.documents import Json
from orch_gateway.web import actions, events, explain, logs, repairs, shell, sources, traffic, usage, volumes
from orch_gateway.web.calls import Call, CallServer, Route, Viewer
from orch_gateway.web.feed import Feeds
from orch_model.access.teams import stated_name


async def _state(call: Call) -> AsyncGenerator[Json | str]:
    """Yields the signed-in user's name, role and team, and then the feed's live updates of the cluster."""
    user = call.principal
    yield {"user": {"name": user.name, "role": user.role, "team": stated_name(user.team)}}
    async with aclosing(call.feed.updates()) as updates:
        async for update in updates:
            yield update


ROUTES: Final = {
    route.name: route
    for route in (
        Route("state", _state),
        *actions.ROUTES,
        *events.ROUTES,
        *explain.ROUTES,
        *logs.ROUTES,
        *repairs.ROUTES,
        *shell.ROUTES,
        *sources.ROUTES,
        *traffic.ROUTES,
        *usage.ROUTES,
        *volumes.ROUTES,
    )
}


async def serve_calls(socket: web.WebSocketResponse, viewer: Viewer, feeds: Feeds) -> None:
    """Serves the WebSocket calls of a signed-in browser tab until its socket closes."""
    async with feeds.shared(viewer.principal, viewer.feed_client) as feed:
        await CallServer(socket, viewer, feed, ROUTES).run()
