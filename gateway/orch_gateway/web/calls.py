"""The web UI's RPC layer, which multiplexes the calls of one browser tab over its WebSocket.

docs/internals/web.md describes the messages.
"""

import asyncio
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakValueDictionary

from aiohttp import WSMsgType, web

from orch import (
    Client,
    Denial,
    Internal,
    InvalidArgument,
    NotFound,
    OrchError,
    PermissionDenied,
    Principal,
    ResourceExhausted,
    UserRole,
)
from orch_docker.documents import Json
from orch_gateway.web.feed import Feed, encode
from orch_proto import defaults
from orch_rpc.rate_limit import RateLimit
from orch_support import loggers
from orch_support.cancellation import TaskGroup

_log = loggers.get("gateway")
#: The CPU time that each call is charged, in addition to its `metered` blocks.
_CALL_S: Final = 0.002
#: These two are keyed by user name rather than by tab, because a user can open many tabs.
_cpu_s: Final = RateLimit(defaults.WEB_UI_USER_CPU_PERCENT / 100, 1)
_user_locks: Final[WeakValueDictionary[str, asyncio.Lock]] = WeakValueDictionary()


@asynccontextmanager
async def metered(user: Principal) -> AsyncIterator[None]:
    """Rate-limits a block of CPU-bound work: waits until the user has CPU time left, then charges for it.

    The block must not await anything. This keeps one user from monopolising the event loop, which also serves the
    Docker API.
    """
    async with _user_locks.setdefault(user.name, asyncio.Lock()):
        await asyncio.sleep(_cpu_s.delay_s(user.name, time.monotonic()))  # even 0 yields to other tasks
        started_s = time.thread_time()
        try:
            yield
        finally:
            _cpu_s.charge(user.name, time.monotonic(), time.thread_time() - started_s)


@dataclass(frozen=True, slots=True)
class Viewer:
    """The signed-in user of a browser tab, with the clients that access the cluster on the user's behalf."""

    principal: Principal
    #: A client that acts as the user.
    client: Client
    #: The client for the live feed. It sees what the user sees, but does not depend on the user's certificate, because
    #: other users share the feed.
    feed_client: Client


@dataclass(frozen=True, slots=True)
class Call:
    """One call from a browser tab, as its handler receives it: the user, the arguments and later input.

    The arguments are untrusted, so read them with the methods that check their types.
    """

    principal: Principal
    #: A client that acts as the user.
    client: Client
    feed: Feed
    arguments: Mapping[str, Any]
    #: The JSON values that the browser sends while the call runs. The call fails if the queue overflows.
    inputs: asyncio.Queue[Any] = field(default_factory=lambda: asyncio.Queue(defaults.WEB_UI_CALL_INPUTS))

    def text(self, name: str) -> str:
        """Returns a string argument, or an empty string if it is absent."""
        value = self.arguments.get(name, "")
        if not isinstance(value, str):
            raise InvalidArgument("invalid request", f"{name} is not a string")
        return value

    def texts(self, name: str) -> list[str]:
        """Returns an argument that is a list of strings, or an empty list if it is absent."""
        values = self.arguments.get(name, [])
        if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
            raise InvalidArgument("invalid request", f"{name} is not a list of strings")
        return values

    def texts_by_name(self, name: str) -> dict[str, str]:
        """Returns an argument that is an object whose values are strings, or an empty dict if it is absent."""
        values = self.arguments.get(name, {})
        if not isinstance(values, dict) or not all(isinstance(value, str) for value in values.values()):
            raise InvalidArgument("invalid request", f"{name} is not an object of strings")
        return values

    def integer(self, name: str, maximum: int = 2**53) -> int:
        """Returns an integer argument, which must be from 0 to `maximum`, or 0 if it is absent."""
        value = self.arguments.get(name, 0)
        if type(value) is not int or not 0 <= value <= maximum:  # `isinstance` would accept a Boolean
            raise InvalidArgument("invalid request", f"{name} is not a whole number from 0 to {maximum}")
        return value

    def flag(self, name: str) -> bool:
        """Returns a Boolean argument. Anything but JSON's ``true`` counts as false."""
        return self.arguments.get(name) is True


@dataclass(frozen=True, slots=True)
class Route:
    """A named call that the web UI can make over its WebSocket, with its handler and required role."""

    name: str
    #: Yields the call's answers. A string is taken as already encoded JSON, so that several tabs can share it.
    handler: Callable[[Call], AsyncGenerator[Json | str]]
    #: The lowest role that may make the call. The manager checks its own rules too.
    role: UserRole = UserRole.READ


class CallServer:
    """Serves one browser tab's WebSocket: reads its calls, runs them concurrently and sends the answers."""

    def __init__(self, socket: web.WebSocketResponse, viewer: Viewer, feed: Feed, routes: Mapping[str, Route]) -> None:
        self._socket = socket
        self._viewer = viewer
        self._feed = feed
        self._routes = routes
        self._running: dict[int, tuple[Call, asyncio.Task[None]]] = {}
        #: Messages for the single task that writes to the socket. If calls wrote directly, a call that was cancelled
        #: during its write would leave its answer in the socket's buffer, so a tab that never reads could exhaust the
        #: memory.
        self._outbox: asyncio.Queue[bytes] = asyncio.Queue(1)

    async def run(self) -> None:
        """Serves calls until the socket closes or the browser violates the protocol, then cancels the rest."""
        async with TaskGroup() as group:
            writer = group.create_task(self._write_outbox())
            await self._read()
            writer.cancel()

    async def _write_outbox(self) -> None:
        while True:
            message = await self._outbox.get()
            # If the write were cancelled, aiohttp would finish compressing and then log that the socket has closed. So
            # the last write is shielded, and ends with the connection.
            await asyncio.shield(self._write(message))

    async def _write(self, message: bytes) -> None:
        with suppress(ConnectionError):  # `_read` notices that too
            await self._socket.send_frame(message, WSMsgType.TEXT)

    async def _send(self, text: str) -> None:
        await self._outbox.put(text.encode())

    async def _read(self) -> None:
        try:
            async for message in self._socket:
                async with metered(self._viewer.principal):
                    request = _parse(message.data) if message.type is WSMsgType.TEXT else None
                if request is None:
                    return
                await self._receive(request)
        finally:
            tasks = [task for _, task in self._running.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _receive(self, request: Json) -> None:
        number = request["id"]
        user = self._viewer.principal
        if running := self._running.get(number):
            call, task = running
            if "input" not in request:
                task.cancel()
            elif call.inputs.full():
                task.cancel()
                await self._fail(number, ResourceExhausted("the call was ended", "its input arrived too fast"))
            else:
                call.inputs.put_nowait(request["input"])
        elif "call" not in request:
            return  # input for a call that has just ended
        elif len(self._running) >= defaults.WEB_UI_CALLS:
            why = f"this browser tab already has {defaults.WEB_UI_CALLS} requests in progress"
            await self._fail(number, ResourceExhausted("cannot serve the request", why, "reload the page"))
        else:
            _cpu_s.charge(user.name, time.monotonic(), _CALL_S)
            call = Call(user, self._viewer.client, self._feed, request.get("arguments", {}))
            task = asyncio.create_task(self._serve(number, request["call"], call))
            self._running[number] = call, task
            task.add_done_callback(lambda _: self._running.pop(number))

    async def _serve(self, number: int, name: str, call: Call) -> None:
        try:
            route = await self._authorize(name)
            async with aclosing(route.handler(call)) as answers:
                async for answer in answers:
                    data = answer if isinstance(answer, str) else encode(answer)
                    await self._send(f'{{"id":{number},"data":{data}}}')
            await self._send(encode({"id": number, "done": True}))
        except OrchError as error:
            await self._fail(number, error)
        except UnicodeEncodeError:
            await self._fail(number, InvalidArgument("invalid request", "it contains text that is not valid Unicode"))
        except Exception as error:
            _log.exception("request.failed", error, call=name)
            advice = "this is a bug in orch; see the node's log for details"
            await self._fail(number, Internal("cannot serve the request", type(error).__name__, advice))

    async def _authorize(self, name: str) -> Route:
        if (route := self._routes.get(name)) is None:
            raise NotFound("cannot serve the request", "this version of orch does not know it", "reload the page")
        principal = self._viewer.principal
        if not principal.role.includes(route.role):
            with suppress(OrchError):
                await self._viewer.client.cluster.report_refusal(f"request {name} in the web UI", name, Denial.ROLE)
            why = f"it needs the role {route.role}, and {principal.name} has the role {principal.role}"
            raise PermissionDenied("the request is denied", why, "ask an admin for that role")
        return route

    async def _fail(self, number: int, error: OrchError) -> None:
        details = {"kind": type(error).__name__, "what": error.what, "why": error.why, "advice": error.advice}
        await self._send(encode({"id": number, "error": details}))


def _parse(text: str) -> Json | None:
    """Parses a WebSocket message from the browser, and returns None if it is malformed."""
    try:
        request = json.loads(text)
    except ValueError, RecursionError:
        return None
    if not isinstance(request, dict) or type(request.get("id")) is not int:
        return None
    is_valid = isinstance(request.get("call", ""), str) and isinstance(request.get("arguments", {}), dict)
    return request if is_valid else None
