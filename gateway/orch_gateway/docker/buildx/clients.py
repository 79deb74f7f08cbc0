"""What the connections of one client share: its sessions and its limits."""

from __future__ import annotations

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

#: The requests that buildx may make about a name that its build has pushed, with the Unix time of that push in ms.
#: A key is ``push`` or ``inspect``, and the name with its tag.
Repeats = dict[tuple[str, str], int]


class BuildxClient:
    """A user or a service with connections from buildx."""

    def __init__(self) -> None:
        self.limits = ClientLimits()
        self._sessions: dict[str, BuildxSession] = {}
        self._pushed: dict[int, Repeats] = {}
        self._session_opened = asyncio.Condition()

    @contextmanager
    def noting_pushes(self) -> Iterator[Repeats]:
        """Yields a record for the names that a connection's builds have put in a registry, but not on this node."""
        names: Repeats = {}
        self._pushed[id(names)] = names
        try:
            yield names
        finally:
            del self._pushed[id(names)]

    def take_repeat(self, action: str, name: str) -> int:
        """Returns when a buildx that is still connected has had such a name pushed, or 0. Each action gets it once.

        Before 0.25, buildx then pushes and inspects the name itself. That would fail, or overwrite the new image with
        an old one of this node.
        """
        key = (action, tagged_name(name))
        return next((repeats.pop(key) for repeats in self._pushed.values() if key in repeats), 0)

    async def serve_session(self, headers: Mapping[str, str], tunnel: tunnels.Tunnel) -> None:
        """Offers a session to this client's builds until it ends.

        Raises:
            AlreadyExists: the client has a session with that ID.
        """
        session_id = headers.get("x-docker-expose-session-uuid", "")
        if session_id in self._sessions:
            raise AlreadyExists("cannot open a session", "its ID is in use")
        channel = Channel(tunnel)
        self._sessions[session_id] = BuildxSession(channel, headers.get("x-docker-expose-session-sharedkey", ""))
        try:
            async with self._session_opened:
                self._session_opened.notify_all()
            await channel.run()
        finally:
            del self._sessions[session_id]

    async def session(self, session_id: str) -> BuildxSession:
        """Returns a session. Its connection may arrive after the build's."""
        async with waiting_for("its session"), self._session_opened:
            await self._session_opened.wait_for(lambda: session_id in self._sessions)
            return self._sessions[session_id]


class BuildxClients:
    """The clients that are connected. Nobody can reach another's sessions."""

    def __init__(self) -> None:
        self._clients = WeakValueDictionary[tuple[str, str, str], BuildxClient]()

    def of(self, principal: Principal) -> BuildxClient:
        """Returns a client, which is forgotten when nothing refers to it."""
        return self._clients.setdefault((share_of(principal.name), principal.role, principal.team), BuildxClient())


BUILDX_CLIENTS = web.AppKey("buildx_clients", BuildxClients)


def buildx_client(request: ApiRequest) -> BuildxClient:
    """Returns the sender of a request."""
    return request.http.app[BUILDX_CLIENTS].of(request.backend.principal)
