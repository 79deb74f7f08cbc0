"""Serves the endpoints that clients poll from a `Mirror`, and decides how current it has to be."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import lru_cache
from typing import Final, TypeVar
from weakref import WeakKeyDictionary

from aiohttp import web

from orch import InvalidArgument, NotFound, Principal
from orch_gateway.backend import Backend
from orch_gateway.docker.routing import ApiRequest, Handler
from orch_gateway.docker.versions import API_HEADERS
from orch_gateway.mirror import Mirror, MirroredState
from orch_model.name_resolution import Names, best_matches
from orch_proto import defaults

T = TypeVar("T")
#: How many clients have a mirror, and how many responses of which size each one keeps.
_MIRRORS: Final = 16
_RESPONSES: Final = 128
_RESPONSE_BYTES: Final = 32 * 1024


class Mirrors:
    """The mirrors of the most recent clients."""

    def __init__(self) -> None:
        self._mirror_of = lru_cache(_MIRRORS)(lambda _principal: Mirror())
        self._first_read_s: WeakKeyDictionary[object, float] = WeakKeyDictionary()
        self._written_s = 0.0

    def note_write(self) -> None:
        """Makes all later reads ask the manager first."""
        self._written_s = time.monotonic()

    def _since_s(self, http: web.BaseRequest) -> float:
        """Returns the time before which a read must see every write.

        That covers writes through this gateway, before the connection's first read, or older than `DOCKER_POLL_AGE_MS`.
        """
        now_s = time.monotonic()
        transport = http.transport
        first_read_s = self._first_read_s.setdefault(transport, now_s) if transport else now_s
        return max(first_read_s, self._written_s, now_s - defaults.DOCKER_POLL_AGE_MS / 1000)

    async def state(self, request: ApiRequest) -> MirroredState:
        """Returns the state for a read."""
        return await self._mirror_of(request.backend.principal).state(request.backend, self._since_s(request.http))

    def repeat(self, http: web.BaseRequest, principal: Principal) -> web.Response | None:
        """Returns the response that the same client has already been given for a URL, if it is still current."""
        if http.method != "GET" or http.body_exists or http.transport not in self._first_read_s:
            return None
        body = self._mirror_of(principal).response(http.raw_path, self._since_s(http))
        return None if body is None else web.Response(body=body, headers=API_HEADERS, content_type="application/json")

    async def with_tasks(self, backend: Backend, service_ids: Collection[str]) -> MirroredState:
        """Works like `Mirror.with_tasks`. Call `state` first."""
        return await self._mirror_of(backend.principal).with_tasks(backend, service_ids)

    async def latest(self, backend: Backend) -> MirroredState:
        """Returns a state that has every completed write."""
        return await self._mirror_of(backend.principal).state(backend, time.monotonic())


MIRRORS: Final = web.AppKey("mirrors", Mirrors)


def polled(render: Callable[[ApiRequest, MirroredState], str | Awaitable[str]]) -> Handler:
    """Returns the handler for a function whose JSON depends only on the request's URL and the state.

    Its route does not need `managers_only`, because every refresh checks that.
    """

    async def handle(request: ApiRequest) -> web.Response:
        state = await request.http.app[MIRRORS].state(request)
        url = request.http.raw_path
        if (body := state.responses.get(url)) is None:
            text = render(request, state)
            body = (text if isinstance(text, str) else await text).encode()
            if len(state.responses) >= _RESPONSES:
                state.responses.clear()
            if len(body) <= _RESPONSE_BYTES:
                state.responses[url] = body
        return web.Response(body=body, content_type="application/json")

    return handle


def find(kind: str, items: Mapping[str, T], reference: str, name_of: Callable[[T], str]) -> T:
    """Returns an object by ID, full name or ID prefix.

    Raises:
        NotFound: Nothing matches. The message is Docker's, which some clients compare.
        InvalidArgument: Several objects match.
    """
    if reference in items:
        return items[reference]
    found = best_matches(reference, items, lambda key: Names((key,), (name_of(items[key]),)))
    if not found:
        raise NotFound(f"{kind} {reference} not found")
    if len(found) > 1:
        raise InvalidArgument(f"{kind} {reference} is ambiguous", f"{len(found)} {kind}s match", "use the full ID")
    return items[found[0]]
