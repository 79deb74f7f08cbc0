"""Serves the web UI: its files, sign-in, sign-out and the WebSocket. It shares no route with the Docker API."""

import asyncio
import json
import logging
import math
import re
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, cast

from aiohttp import WSCloseCode, web
from aiohttp.typedefs import Handler

from orch import InvalidArgument, OrchError, ResourceExhausted, Unauthenticated
from orch_gateway.web.certificate import WebUiCertificate
from orch_gateway.web.connection import WebUiConnection
from orch_gateway.web.feed import Feeds
from orch_gateway.web.files import serve_file
from orch_gateway.web.origins import SECURITY_HEADERS, Origins
from orch_gateway.web.routes import serve_calls
from orch_gateway.web.sessions import Sessions
from orch_proto import defaults
from orch_rpc.addresses import Address
from orch_rpc.rate_limit import RateLimit

_HEARTBEAT_S: Final = 30.0
_CLOSING_S: Final = 3.0
_SHUTDOWN_GRACE_S: Final = 0.5
_SECRET: Final = re.compile(r"[0-9a-f]{1,64}")
_SIGN_IN_BYTES: Final = 1024
#: The close code that tells session.js that the session has ended.
_SIGNED_OUT: Final = 4401
_CLOSE_REASON_BYTES: Final = 123  # RFC 6455, 5.5
_STATUSES: Final = {InvalidArgument: 400, Unauthenticated: 401, ResourceExhausted: 429}


class WebUiServer:
    """The web UI's HTTP server. The caller accepts the connections, and passes each one to `serve`."""

    def __init__(self, sessions: Sessions, origins: Origins, certificate: WebUiCertificate | None = None) -> None:
        self._certificate = certificate
        self._sessions = sessions
        self._origins = origins
        self._feeds = Feeds()
        self._guesses = RateLimit(1, defaults.SIGN_IN_ATTEMPTS)
        #: The connections that are not signed in, oldest first.
        self._anonymous: dict[WebUiConnection, None] = {}
        #: If the owner assigns a set here, the token of every session that signs in through this server is added to it.
        self.tokens: set[str] | None = None
        app = web.Application(middlewares=[self._check_request], client_max_size=_SIGN_IN_BYTES)
        app.router.add_post("/sign-in", self._sign_in)
        app.router.add_post("/sign-out", self._sign_out)
        app.router.add_get("/socket", self._socket, allow_head=False)
        app.router.add_get("/{path:.*}", serve_file)
        app.on_response_prepare.append(_add_headers)
        self._runner = web.AppRunner(app, shutdown_timeout=_SHUTDOWN_GRACE_S, handler_cancellation=True)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Runs the HTTP server and the session checks for the duration of the block. Call `serve` inside it."""
        # aiohttp would log a traceback for every malformed request. The calls log their own failures.
        logging.getLogger("aiohttp.server").disabled = True  # noqa: TID251
        await self._runner.setup()
        checking = asyncio.create_task(self._sessions.run())
        try:
            yield
        finally:
            checking.cancel()
            await self._runner.cleanup()

    async def serve(self, client: socket.socket, *, is_tls: bool = False) -> None:
        """Serves one browser connection until it closes or the asyncio task is cancelled.

        Raises:
            OrchError: the connection needs TLS, and no certificate is available.
        """
        assert self._runner.server is not None
        with client, suppress(OSError):
            async with asyncio.timeout(None) as deadline:
                connection = WebUiConnection(self._runner.server, client.getpeername()[0], deadline)
                self._anonymous[connection] = None
                try:
                    self._make_room()
                    tls = await self._certificate.context(client) if is_tls and self._certificate else None
                    await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, client.dup(), ssl=tls)
                    await connection.closed.wait()
                finally:
                    self._anonymous.pop(connection, None)
                    connection.closed.set()
                    if connection.transport is not None:
                        connection.transport.abort()

    def _make_room(self) -> None:
        """Enforces the limit on connections that are not signed in, by closing the busiest host's oldest one.

        Refusing new connections instead would let idle connections lock everyone out.
        """
        if len(self._anonymous) > defaults.WEB_UI_ANONYMOUS_CONNECTIONS:
            ((busiest, _),) = Counter(each.host for each in self._anonymous).most_common(1)
            oldest = next(each for each in self._anonymous if each.host == busiest)
            del self._anonymous[oldest]
            oldest.allow(size=0, seconds=0)
            oldest.closed.set()

    @web.middleware
    async def _check_request(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        cast("WebUiConnection", request.protocol).allow()
        self._origins.check_host(request)
        if request.match_info.handler is not serve_file:
            self._origins.check_origin(request)
        try:
            return await handler(request)
        except OrchError as error:
            details = {"what": error.what, "why": error.why, "advice": error.advice}
            return web.json_response(details, status=_STATUSES.get(type(error), 503))

    async def _sign_in(self, request: web.Request) -> web.Response:
        code = _secret(await request.read(), "code")
        self._count_guess(request, 1)
        token = await self._sessions.web_ui.sign_in(code, _address(request))
        self._count_guess(request, -1)
        if self.tokens is not None:
            self.tokens.add(token)
        return web.json_response({"token": token})

    async def _sign_out(self, request: web.Request) -> web.Response:
        token = _secret(await request.read(), "token")
        self._count_guess(request, 1)
        await self._sessions.web_ui.sign_out(token, _address(request))
        return web.json_response({})

    def _count_guess(self, request: web.Request, cost: int) -> None:
        """Charges a sign-in or sign-out attempt to its address's rate limit, or raises `ResourceExhausted`.

        Call it before the attempt, so that parallel attempts count too. A negative `cost` refunds an attempt.
        """
        if cost > 0 and self._guesses.delay_s(request.remote, time.monotonic()):
            raise ResourceExhausted("too many attempts come from this address", "", "try again in a moment")
        self._guesses.charge(request.remote, time.monotonic(), cost)

    async def _socket(self, request: web.Request) -> web.WebSocketResponse:
        """Serves a browser tab's WebSocket: authenticates it, and runs its calls until the session ends.

        The first message holds the session token. Cookies are not used, because browsers share them between the ports
        of a host.
        """
        page = web.WebSocketResponse(max_msg_size=defaults.GATEWAY_BODY_BYTES, heartbeat=_HEARTBEAT_S, timeout=1)
        connection = cast("WebUiConnection", request.protocol)
        connection.allow(_SIGN_IN_BYTES)
        await page.prepare(request)
        try:
            token = _secret((await page.receive()).data, "token")
            viewer = await self._sessions.viewer(token, _address(request))
            with self._sessions.watching(token, viewer.principal.name) as ended:
                self._anonymous.pop(connection, None)
                connection.allow(size=math.inf, seconds=math.inf)
                await page.send_json({"user": viewer.principal.name})
                serving = asyncio.create_task(serve_calls(page, viewer, self._feeds))
                try:
                    ended.add_done_callback(lambda _: serving.cancel())
                    await asyncio.wait({serving})
                finally:
                    # Closing needs a timeout: it waits for the browser to read, and the tab no longer counts against
                    # any limit.
                    connection.allow(seconds=_CLOSING_S)
                    serving.cancel()
                    await asyncio.wait({serving})
                if ended.done():
                    raise Unauthenticated("you are signed out", ended.result())
                if not serving.cancelled():
                    serving.result()
        except OrchError as error:
            code = _SIGNED_OUT if isinstance(error, Unauthenticated) else WSCloseCode.TRY_AGAIN_LATER
            await page.close(code=code, message=error.why.encode("ascii", "replace")[:_CLOSE_REASON_BYTES])
        return page


def _secret(message: object, name: str) -> str:
    """Returns the sign-in code or session token in the field `name` of a JSON message.

    Raises:
        InvalidArgument: the message or the secret is malformed.
    """
    if isinstance(message, str | bytes) and len(message) <= _SIGN_IN_BYTES:
        with suppress(ValueError, TypeError, KeyError, RecursionError):
            secret = json.loads(message)[name]
            if _SECRET.fullmatch(secret):
                return str(secret)
    raise InvalidArgument(f"this is not a valid {name}", "", "run `orch ui`, and use the address that it prints")


def _address(request: web.Request) -> str:
    peer = request.get_extra_info("peername")
    return str(Address(*peer[:2])) if peer else ""


async def _add_headers(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(SECURITY_HEADERS)
    response.headers.setdefault("Cache-Control", "no-store")
