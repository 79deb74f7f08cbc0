"""The gateway's main loop: serves the sockets that orchd passes in, until it is idle or orchd exits."""

import asyncio
import logging
import signal
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from aiohttp import web
from aiohttp.typedefs import Handler

from orch import Denial, PermissionDenied
from orch_gateway.authentication import TlsContexts
from orch_gateway.backend import Backend, Upstreams
from orch_gateway.connections import ConnectionTable
from orch_gateway.docker.app import add_docker_api
from orch_gateway.docker.errors import ApiError, error_response
from orch_gateway.docker.polling import MIRRORS, Mirrors
from orch_gateway.web.app import WebUiServer
from orch_gateway.web.certificate import WebUiCertificate
from orch_gateway.web.origins import Origins
from orch_gateway.web.sessions import Sessions
from orch_model.gateway_listeners import receive_listener
from orch_proto import defaults
from orch_support.units import format_size_bytes
from orch_support.waiting import until_tick_s, wait_for_event

_SWEEP_INTERVAL_S: Final = 1.0
_SHUTDOWN_GRACE_S: Final = 0.5
#: A response up to this size is always sent. The limit on a client's connections bounds their total.
_SMALL_RESPONSE_BYTES: Final = 64 * 1024


class GatewayServer:
    """The gateway's server, which wires together the listeners, the Docker API and the web UI.

    It also owns the channels to the node's daemon and manager.
    """

    def __init__(
        self, run_dir: Path, own_dir: Path, tls_names: Sequence[str], web_ui_url: str, web_ui_files: Sequence[Path]
    ) -> None:
        self._upstreams = Upstreams(run_dir, own_dir)
        self._tls = TlsContexts(self._upstreams.sockets.manager_socket, own_dir, tls_names)
        origins = Origins(tls_names, web_ui_url)
        sockets = self._upstreams.sockets
        certificate = WebUiCertificate(sockets, own_dir, origins.names, web_ui_files)
        self._web_ui = WebUiServer(Sessions(sockets.client(), has_certificate=False), origins, certificate)
        self._stopping = asyncio.Event()
        self._connections: ConnectionTable

    async def run(self, channel: socket.socket, idle_s: float) -> None:
        """Serves the listening sockets that orchd sends over `channel`.

        Returns when there has been no connection for `idle_s` seconds, when `channel` closes, or on SIGTERM or SIGINT.
        """
        async with self._web_ui.running():
            await self._run(channel, idle_s)

    async def _run(self, channel: socket.socket, idle_s: float) -> None:
        app = web.Application(middlewares=[self._track_request], client_max_size=defaults.GATEWAY_BODY_BYTES)
        add_docker_api(app, self._authenticate)
        # aiohttp would log a traceback for every malformed request. The API logs the failures of its handlers.
        logging.getLogger("aiohttp.server").disabled = True  # noqa: TID251
        runner = web.AppRunner(
            app,
            access_log=None,
            shutdown_timeout=_SHUTDOWN_GRACE_S,
            handler_cancellation=True,
            auto_decompress=False,
            max_line_size=defaults.GATEWAY_HEADER_BYTES,
            max_field_size=defaults.GATEWAY_HEADER_BYTES,
            max_headers=defaults.GATEWAY_BODY_BYTES // defaults.GATEWAY_HEADER_BYTES,
        )
        await runner.setup()
        assert runner.server is not None
        runner.server.request_handler = partial(self._handle, app[MIRRORS], runner.server.request_handler)
        self._connections = ConnectionTable(runner.server, self._tls, self._upstreams.sockets, self._web_ui)
        closing_revoked = asyncio.create_task(self._connections.close_revoked())
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop)
        loop.add_reader(channel, self._receive, channel)
        while not self._stopping.is_set():
            unused_s = self._connections.sweep()
            if unused_s >= idle_s and not self._connections.has_pending_input(channel):
                break
            await wait_for_event(self._connections.in_use, idle_s - unused_s)
            await wait_for_event(self._stopping, until_tick_s(min(idle_s, _SWEEP_INTERVAL_S)))
        # Nothing is awaited between the last sweep and here, so an idle exit cannot drop an accepted connection.
        loop.remove_reader(channel)
        self._connections.stop_accepting()
        closing_revoked.cancel()
        await runner.cleanup()

    def _stop(self) -> None:
        self._stopping.set()
        self._connections.in_use.set()  # wakes `_run`

    def _receive(self, channel: socket.socket) -> None:
        try:
            listener, listening = receive_listener(channel)
        except EOFError, ConnectionError:
            self._stop()
            return
        if listening is None:
            self._connections.remove(listener)
        else:
            self._connections.listen(listener, listening)

    def _authenticate(self, http: web.Request) -> Backend:
        return Backend(self._upstreams, self._connections[http.protocol].principal)

    async def _handle(
        self, mirrors: Mirrors, route: Callable[[Any], Awaitable[web.StreamResponse]], request: web.BaseRequest
    ) -> web.StreamResponse:
        """Answers a repeated poll from the response cache, and passes any other request to aiohttp's router.

        The cache is checked first because routing is a large part of the cost of a poll.
        """
        connection = self._connections[request.protocol]
        response = None if connection.refusal else mirrors.repeat(request, connection.principal)
        if response is None:
            return await route(request)
        connection.end_request()
        return response

    @web.middleware
    async def _track_request(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = self._connections[request.protocol]
        if connection.refusal:
            connection.deadline = min(connection.deadline, time.monotonic() + _SWEEP_INTERVAL_S)
            error = PermissionDenied(
                "access is denied", connection.refusal, "ask an admin for a user certificate: orch user create"
            )
            await self._authenticate(request).report_denial(request.method, request.path, Denial.IDENTITY)
            return error_response(error)
        connection.begin_request()
        try:
            response = await handler(request)
        finally:
            connection.end_request()
        # Without this, one client that has stopped reading would drive the gateway to its memory limit again and again.
        is_large = not response.prepared and (response.content_length or 0) > _SMALL_RESPONSE_BYTES
        if is_large and self._connections.unread_bytes(connection.principal) > defaults.GATEWAY_UNREAD_BYTES:
            limit = format_size_bytes(defaults.GATEWAY_UNREAD_BYTES)
            why = f"this client has more than {limit} of unread responses: read them, or close their connections"
            return error_response(ApiError(429, why))
        return response
