"""Serves frequently polled Docker endpoints from a cache of the cluster's state, called a `Mirror`.

This module decides how fresh the cache must be for each request, and also caches the rendered responses.
"""

import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import lru_cache
from typing import Final
from weakref import WeakKeyDictionary

from aiohttp import web

from orch import InvalidArgument, NotFound, Principal
from orch_gateway.backend import Backend
from orch_gateway.docker.routing import ApiRequest, Handler
from orch_gateway.docker.versions import API_HEADERS
from orch_gateway.mirror import Mirror, MirroredState
from orch_model.name_resolution import Names, best_matches
from orch_proto import defaults

#: Cache limits: the number of clients with a mirror, the responses cached for each, and the size of one response.
_MIRRORS: Final = 16
_RESPONSES: Final = 128
_RESPONSE_BYTES: Final = 32 * 1024


class Mirrors:
    """An LRU cache of `Mirror` objects, one for each recent client, with the rules for their freshness."""

    def __init__(self) -> None:
        self._mirror_of = lru_cache(_MIRRORS)(lambda _principal: Mirror())
        self._first_read_s: WeakKeyDictionary[object, float] = WeakKeyDictionary()
        self._written_s = 0.0

    def note_write(self) -> None:
        """Records a write through this gateway, so that later reads refresh their mirror from the manager."""
        self._written_s = time.monotonic()

    def _since_s(self, http: web.BaseRequest) -> float:
        """Returns the oldest monotonic time at which a mirror may have been refreshed to serve this request.

        The request must see every write that went through this gateway, that preceded its connection's first read, or
        that is older than `DOCKER_POLL_AGE_MS`.
        """
        now_s = time.monotonic()
        transport = http.transport
        first_read_s = self._first_read_s.setdefault(transport, now_s) if transport else now_s
        return max(first_read_s, self._written_s, now_s - defaults.DOCKER_POLL_AGE_MS / 1000)

    async def state(self, request: ApiRequest) -> MirroredState:
        """Returns the cluster's state as the request's client may see it, refreshed first if it is too old."""
        return await self._mirror_of(request.backend.principal).state(request.backend, self._since_s(request.http))

    def repeat(self, http: web.BaseRequest, principal: Principal) -> web.Response | None:
        """Returns the cached response to an earlier identical GET by this client, or None if none is fresh."""
        if http.method != "GET" or http.body_exists or http.transport not in self._first_read_s:
            return None
        body = self._mirror_of(principal).response(http.raw_path, self._since_s(http))
        return None if body is None else web.Response(body=body, headers=API_HEADERS, content_type="application/json")

    async def with_tasks(self, backend: Backend, service_ids: Collection[str]) -> MirroredState:
        """Returns the client's mirrored state with these services' tasks loaded. Call `state` first.

        See `Mirror.with_tasks`.
        """
        return await self._mirror_of(backend.principal).with_tasks(backend, service_ids)

    async def latest(self, backend: Backend) -> MirroredState:
        """Refreshes the client's mirror, and returns a state that includes every completed write."""
        return await self._mirror_of(backend.principal).state(backend, time.monotonic())


MIRRORS: Final = web.AppKey("mirrors", Mirrors)


def polled(render: Callable[[ApiRequest, MirroredState], str | Awaitable[str]]) -> Handler:
    """Wraps a function that renders JSON from the mirrored state as a handler that caches its responses.

    The JSON must depend only on the request's URL and the state. The route does not need `managers_only`, because every
    refresh of the mirror checks for a manager.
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


def find[T](kind: str, items: Mapping[str, T], reference: str, name_of: Callable[[T], str]) -> T:
    """Returns the object in `items`, which is keyed by ID, that has this ID, full name or ID prefix.

    Raises:
        NotFound: nothing matches. The message is Docker's, which some clients compare.
        InvalidArgument: several objects match.
    """
    if reference in items:
        return items[reference]
    found = best_matches(reference, items, lambda key: Names((key,), (name_of(items[key]),)))
    if not found:
        raise NotFound(f"{kind} {reference} not found")
    if len(found) > 1:
        raise InvalidArgument(f"{kind} {reference} is ambiguous", f"{len(found)} {kind}s match", "use the full ID")
    return items[found[0]]
