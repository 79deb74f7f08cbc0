"""The state that all buildx connections of one client share: sessions, limits and recent pushes.

A *session* is a connection on which buildx serves files, secrets and credentials to the gateway.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from weakref import WeakValueDictionary

from aiohttp import web

from orch import AlreadyExists, Principal
from orch_gateway.docker.buildx import tunnels
from orch_gateway.docker.buildx.channel import Channel
from orch_gateway.docker.buildx.limits import ClientLimits, waiting_for
from orch_gateway.docker.buildx.session import BuildxSession
from orch_gateway.docker.routing import ApiRequest
from orch_model.access.image_scope import tagged_name
from orch_rpc.callers import share_of

#: The redundant requests that an old buildx may make after its build has pushed an image. Each key is the action
#: (``push`` or ``inspect``) and the image name with its tag. The value is the time of the build's push, in Unix ms.
type Repeats = dict[tuple[str, str], int]


class BuildxClient:
    """The sessions, limits and recent pushes of one user or service that is connected with buildx."""

    def __init__(self) -> None:
        self.limits = ClientLimits()
        self._sessions: dict[str, BuildxSession] = {}
        self._pushed: dict[int, Repeats] = {}
        self._session_opened = asyncio.Condition()

    @contextmanager
    def noting_pushes(self) -> Iterator[Repeats]:
        """Yields an empty `Repeats` dict for one connection, which `take_repeat` searches during the block.

        The connection's builds add the image names that they have pushed to a registry without tagging them on this
        node.
        """
        names: Repeats = {}
        self._pushed[id(names)] = names
        try:
            yield names
        finally:
            del self._pushed[id(names)]

    def take_repeat(self, action: str, name: str) -> int:
        """Returns when a build of this client pushed the image `name` (Unix ms), or 0 if none did.

        Before 0.25, buildx pushes and inspects the image again after such a build. That would fail, or overwrite the
        new image with an old image from this node, so callers use this method to recognise those requests. Each
        `action` (``push`` or ``inspect``) matches only once, and only while the buildx that ran the build is connected.
        """
        key = (action, tagged_name(name))
        return next((repeats.pop(key) for repeats in self._pushed.values() if key in repeats), 0)

    async def serve_session(self, headers: Mapping[str, str], tunnel: tunnels.Tunnel) -> None:
        """Runs a buildx session over `tunnel` until it disconnects, and lets the client's builds use it.

        Raises:
            AlreadyExists: the client already has a session with the ID in `headers`.
        """
        session_id = headers.get("x-docker-expose-session-uuid", "")
        if session_id in self._sessions:
            raise AlreadyExists("cannot open a session", "its ID is in use")
        channel = Channel(tunnel)
        self._sessions[session_id] = BuildxSession(channel)
        try:
            async with self._session_opened:
                self._session_opened.notify_all()
            await channel.run()
        finally:
            del self._sessions[session_id]

    async def session(self, session_id: str) -> BuildxSession:
        """Returns the client's session with this ID, and waits for it if it has not connected yet.

        Raises:
            Unavailable: the session did not connect in time.
        """
        async with waiting_for("its session"), self._session_opened:
            await self._session_opened.wait_for(lambda: session_id in self._sessions)
            return self._sessions[session_id]


class BuildxClients:
    """The registry of connected buildx clients. It keeps each client's sessions private to that client."""

    def __init__(self) -> None:
        self._clients = WeakValueDictionary[tuple[str, str, str], BuildxClient]()

    def of(self, principal: Principal) -> BuildxClient:
        """Returns the `BuildxClient` for a user or service, creating it if necessary.

        The entry is held weakly, so it disappears when no connection refers to it.
        """
        return self._clients.setdefault((share_of(principal.name), principal.role, principal.team), BuildxClient())


BUILDX_CLIENTS = web.AppKey("buildx_clients", BuildxClients)


def buildx_client(request: ApiRequest) -> BuildxClient:
    """Returns the `BuildxClient` of the user or service that sent a request."""
    return request.http.app[BUILDX_CLIENTS].of(request.backend.principal)
