"""Accepts the gateway's connections, identifies their clients, and enforces connection limits."""

import asyncio
import contextlib
import json
import math
import select
import socket
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from orch import LocalSockets, OrchError, Principal, Unauthenticated
from orch_gateway.authentication import TlsContexts, certificate_principal, unix_principal
from orch_gateway.tls_stream import TlsStream
from orch_gateway.web.app import WebUiServer
from orch_model.gateway_listeners import WEB_UI_TLS, GatewayListener
from orch_proto import defaults
from orch_rpc.addresses import Address
from orch_rpc.callers import share_of
from orch_rpc.rate_limit import RateLimit
from orch_support import loggers
from orch_support.waiting import until_tick_s

log = loggers.get("gateway")
_READ_TIMEOUT_S: Final = defaults.GATEWAY_READ_TIMEOUT_MS / 1000
_ACCEPT_RETRY_S: Final = 0.1
_CHECK_TIMEOUT_S: Final = 3.0


@dataclass(slots=True)
class HttpConnection:
    """An open connection to the Docker API, with the identity of its client."""

    listener: GatewayListener
    principal: Principal
    #: The client's socket; for TLS, the encrypted side. The connection counts against the limits until it is closed.
    socket: socket.socket
    #: The reason to refuse every request on this connection, or "" if requests are served.
    refusal: str = ""
    #: The monotonic time at which the connection is closed unless a request has arrived.
    deadline: float = field(default_factory=lambda: time.monotonic() + _READ_TIMEOUT_S)
    transport: asyncio.Transport | None = None

    @property
    def unread_bytes(self) -> int:
        """The size of the output that is buffered because the client has not read it yet."""
        return self.transport.get_write_buffer_size() if self.transport else 0

    def abort(self) -> None:
        """Disconnects the client and discards unsent data."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        if self.transport and self.transport.get_extra_info("socket").fileno() >= 0:
            self.transport.abort()

    def begin_request(self) -> None:
        """Suspends the connection's idle timeout during a request, whose response may stream forever."""
        self.deadline = math.inf

    def end_request(self) -> None:
        """Restarts the idle timeout after a request: the next request must arrive before it expires."""
        self.deadline = time.monotonic() + defaults.GATEWAY_KEEPALIVE_MS / 1000


class ConnectionTable:
    """Owns the gateway's listening sockets and open connections, and enforces timeouts and limits.

    Connections to the Docker API are authenticated and handed to the HTTP server. Connections to the web UI are passed
    on to `WebUiServer`.
    """

    def __init__(
        self, new_protocol: Callable[[], asyncio.Protocol], tls: TlsContexts, sockets: LocalSockets, web_ui: WebUiServer
    ) -> None:
        self._web_ui = web_ui
        self._sockets = sockets
        self._tls = tls
        #: The client's IP address for each TLS handshake that is in progress.
        self._handshakes: list[str] = []
        self._warnings = RateLimit(1000 / defaults.LIMIT_REPORT_INTERVAL_MS, burst=5)
        self._new_protocol = new_protocol
        self._listeners: dict[GatewayListener, socket.socket] = {}
        self._connections: dict[asyncio.BaseProtocol, HttpConnection] = {}
        self._counts: Counter[str] = Counter()
        self._tasks: dict[asyncio.Task[None], GatewayListener] = {}
        self._last_used = time.monotonic()
        #: Set when a connection is accepted, and cleared when `sweep` finds that no connections are left.
        self.in_use = asyncio.Event()

    def __getitem__(self, protocol: asyncio.BaseProtocol) -> HttpConnection:
        return self._connections[protocol]

    def unread_bytes(self, principal: Principal) -> int:
        """Returns the size of the responses that are buffered because a client has not read them yet."""
        share = share_of(principal.name)
        return sum(each.unread_bytes for each in self._connections.values() if share_of(each.principal.name) == share)

    def listen(self, listener: GatewayListener, listening: socket.socket) -> None:
        """Starts accepting connections from a socket."""
        listening.settimeout(0)
        self._listeners[listener] = listening
        self._resume(listener)

    def remove(self, listener: GatewayListener) -> None:
        """Closes a listener. The next `sweep` closes its connections."""
        with self._listeners.pop(listener) as listening:
            asyncio.get_running_loop().remove_reader(listening)
        for task, source in self._tasks.items():
            if source == listener and listener.is_web_ui:
                task.cancel()

    def stop_accepting(self) -> None:
        """Closes this process's copies of all listeners, so new connections wait for the next gateway."""
        for listener in list(self._listeners):
            self.remove(listener)

    def has_pending_input(self, channel: socket.socket) -> bool:
        """Returns whether a client waits to be accepted, or orchd has sent something on `channel`."""
        poller = select.poll()
        for each in (channel, *self._listeners.values()):
            poller.register(each, select.POLLIN)
        return bool(poller.poll(0))

    def sweep(self) -> float:
        """Closes connections that have timed out or lost their listener, and forgets closed connections.

        It also closes a client's newest connections if too many are stalled, because each unread stream holds its
        flow-control window in memory.

        Returns:
            How many seconds the gateway has been without any connection.
        """
        now = time.monotonic()
        if self._connections or self._tasks:
            self._last_used = now
        else:
            self.in_use.clear()
        stalled: Counter[str] = Counter()
        for protocol, connection in list(self._connections.items()):
            if connection.socket.fileno() < 0:
                del self._connections[protocol]
            elif now > connection.deadline or connection.listener not in self._listeners:
                connection.abort()
            elif connection.unread_bytes:
                share = share_of(connection.principal.name)
                stalled[share] += 1
                if stalled[share] > defaults.GATEWAY_STALLED_CONNECTIONS:
                    self._warn("connections.stalled", client=connection.principal.name)
                    connection.abort()
        self._counts = Counter(share_of(each.principal.name) for each in self._connections.values())
        return now - self._last_used

    def _resume(self, listener: GatewayListener) -> None:
        if listener in self._listeners:
            asyncio.get_running_loop().add_reader(self._listeners[listener], self._accept, listener)

    def _accept(self, listener: GatewayListener) -> None:
        loop = asyncio.get_running_loop()
        try:
            client, _ = self._listeners[listener].accept()
        except BlockingIOError, ConnectionError:
            return
        except OSError as error:
            self._warn("accept.failed", why=str(error))
            loop.remove_reader(self._listeners[listener])
            loop.call_later(_ACCEPT_RETRY_S, self._resume, listener)
            return
        task = loop.create_task(self._serve(listener, client))
        self._tasks[task] = listener
        self.in_use.set()
        task.add_done_callback(self._tasks.pop)

    async def _serve(self, listener: GatewayListener, client: socket.socket) -> None:
        if listener.is_web_ui:
            try:
                await self._web_ui.serve(client, is_tls=listener.kind == WEB_UI_TLS)
            except OrchError as error:
                self._warn("ui.no_certificate", why=str(error))
            return
        if listener.kind != "tls":
            await self._start_http(HttpConnection(listener, unix_principal(listener, client), client), client)
            return
        with client, contextlib.suppress(OSError):
            if accepted := await self._handshake(listener, client):
                connection, stream = accepted
                plain, http_end = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
                with plain:
                    await self._start_http(connection, http_end)
                    # A connection that was refused with 429 has no transport, so `sweep` will not close it and the
                    # relay needs its own timeout.
                    limit_s = None if connection.transport else _READ_TIMEOUT_S
                    async with asyncio.timeout(limit_s):
                        await stream.relay(plain)

    async def _handshake(
        self, listener: GatewayListener, client: socket.socket
    ) -> tuple[HttpConnection, TlsStream] | None:
        host, port = client.getpeername()[:2]
        limit = defaults.GATEWAY_HANDSHAKES
        # A single host may use only an eighth of the handshake slots, so that it cannot lock out other hosts.
        if len(self._handshakes) >= limit or self._handshakes.count(host) >= limit // 8:
            return None
        client.settimeout(0)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._handshakes.append(host)
        try:
            async with asyncio.timeout(_READ_TIMEOUT_S):
                context = await self._tls.for_address(client.getsockname()[0].removeprefix("::ffff:"))
                stream = TlsStream(client, context)
                principal, refusal = certificate_principal(await stream.handshake(), str(Address(host, port)))
                refusal = refusal or await self._revocation_reason(principal)
        except (OSError, OrchError) as error:
            self._warn("handshake.failed", address=host, why=str(error) or type(error).__name__)
            return None
        finally:
            self._handshakes.remove(host)
        return HttpConnection(listener, principal, client, refusal), stream

    async def _start_http(self, connection: HttpConnection, plain: socket.socket) -> None:
        """Hands a socket to the HTTP server, or answers 429 and closes it if a connection limit is hit."""
        if not self._has_room(connection.listener, connection.principal):
            self.sweep()  # Closed connections count until they are swept.
        if not self._has_room(connection.listener, connection.principal):
            self._warn("connections.limited", client=connection.principal.name)
            with plain, contextlib.suppress(OSError):
                plain.send(_too_many_connections(), socket.MSG_DONTWAIT)
            return
        protocol = self._new_protocol()
        self._connections[protocol] = connection
        self._counts[share_of(connection.principal.name)] += 1
        connection.transport, _ = await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, plain)

    async def close_revoked(self) -> None:
        """Periodically disconnects users whose certificates have been revoked. Runs until cancelled.

        A user is also disconnected if the manager cannot be asked about the certificate.
        """
        while True:
            await self.in_use.wait()
            await asyncio.sleep(until_tick_s(defaults.REVOCATION_CHECK_MS / 1000))
            # A connection that is already refused serves no requests, so it may stay open to tell the client why.
            users = {each.principal for each in self._connections.values() if not each.refusal}
            await asyncio.gather(*(self._close_if_revoked(user) for user in users if user.serial))

    async def _close_if_revoked(self, user: Principal) -> None:
        with contextlib.suppress(OrchError):
            if not await self._revocation_reason(user):
                return
        for connection in self._connections.values():
            if connection.principal == user:
                # The refusal covers requests that have already arrived.
                connection.refusal = "the certificate is no longer valid"
                connection.abort()

    async def _revocation_reason(self, user: Principal) -> str:
        """Returns why this node's manager rejects a user's certificate, or "" if it accepts it.

        The check is a stale read, so it works without a quorum.

        Raises:
            OrchError: the manager does not answer.
        """
        try:
            await self._sockets.client(user).cluster.get(stale=True, timeout_s=_CHECK_TIMEOUT_S)
        except Unauthenticated as error:
            return error.why
        return ""

    def _warn(self, event: str, **fields: str) -> None:
        now = time.monotonic()
        if not self._warnings.delay_s(event, now):
            self._warnings.charge(event, now)
            log.warning(event, **fields)

    def _has_room(self, listener: GatewayListener, principal: Principal) -> bool:
        # A task or remote user must leave as many connections free as it already has open, so that no single client can
        # take them all. Local administrators are exempt from the total limit, so they are never locked out.
        open_count = self._counts[share_of(principal.name)]
        is_full = listener.kind != "local" and len(self._connections) + open_count >= defaults.GATEWAY_CONNECTIONS
        return not is_full and open_count < defaults.GATEWAY_CLIENT_CONNECTIONS


def _too_many_connections() -> bytes:
    body = json.dumps({"message": "too many connections to the Docker API: close some and try again"})
    headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close"
    return f"HTTP/1.1 429 Too Many Requests\r\n{headers}\r\n\r\n{body}".encode()
