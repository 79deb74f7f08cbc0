"""Accepts connections, identifies their clients and limits how many each client may hold."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import pwd
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from orch_gateway.backend import Principal
from orch_model.docker.listeners import GatewayListener
from orch_model.support import logs
from orch_proto import defaults
from orch_rpc.callers import UserRole

log = logs.get("gateway")
_PEER_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred
_ACCEPT_RETRY_S: Final = 0.1


@dataclass(slots=True)
class ClientConnection:
    """An open connection of an identified client."""

    listener: GatewayListener
    principal: Principal
    socket: socket.socket
    #: The monotonic time at which the connection is closed unless a request has arrived.
    deadline: float
    transport: asyncio.Transport | None = None

    def begin_request(self) -> None:
        """Suspends the timeout, because a response may be an endless stream."""
        self.deadline = math.inf

    def end_request(self) -> None:
        """Starts the timeout for the next request."""
        self.deadline = time.monotonic() + defaults.GATEWAY_KEEPALIVE_MS / 1000


class ConnectionTable:
    """The gateway's listeners and connections."""

    def __init__(self, new_protocol: Callable[[], asyncio.Protocol]) -> None:
        self._new_protocol = new_protocol
        self._listeners: dict[GatewayListener, socket.socket] = {}
        self._connections: dict[asyncio.BaseProtocol, ClientConnection] = {}
        self._counts: Counter[str] = Counter()
        self._opening: set[asyncio.Task[None]] = set()
        self._last_used = time.monotonic()

    def __getitem__(self, protocol: asyncio.BaseProtocol) -> ClientConnection:
        return self._connections[protocol]

    def listen(self, listener: GatewayListener, listening: socket.socket) -> None:
        """Starts accepting connections from a socket."""
        listening.settimeout(0)
        self._listeners[listener] = listening
        self._resume(listener)

    def remove(self, listener: GatewayListener) -> None:
        """Closes a listener. The next `sweep` closes its connections."""
        with self._listeners.pop(listener) as listening:
            asyncio.get_running_loop().remove_reader(listening)

    def stop_accepting(self) -> None:
        """Leaves all further connections to the next gateway process."""
        for listener in list(self._listeners):
            self.remove(listener)

    def sweep(self) -> float:
        """Closes overdue connections and forgets closed ones. Returns for how many seconds there has been none."""
        now = time.monotonic()
        if self._connections or self._opening:
            self._last_used = now
        for protocol, connection in list(self._connections.items()):
            if connection.socket.fileno() < 0:
                del self._connections[protocol]
            elif connection.transport and (now > connection.deadline or connection.listener not in self._listeners):
                connection.transport.abort()
        self._counts = Counter(each.principal.name for each in self._connections.values())
        return now - self._last_used

    def _resume(self, listener: GatewayListener) -> None:
        if listener in self._listeners:
            asyncio.get_running_loop().add_reader(self._listeners[listener], self._accept, listener)

    def _accept(self, listener: GatewayListener) -> None:
        loop = asyncio.get_running_loop()
        try:
            client, _ = self._listeners[listener].accept()
        except (BlockingIOError, ConnectionError):
            return
        except OSError as error:
            log.warning("accept.failed", why=str(error))
            loop.remove_reader(self._listeners[listener])
            loop.call_later(_ACCEPT_RETRY_S, self._resume, listener)
            return
        task = loop.create_task(self._open(listener, client))
        self._opening.add(task)
        task.add_done_callback(self._opening.discard)

    async def _open(self, listener: GatewayListener, client: socket.socket) -> None:
        protocol = self._admit(listener, _unix_principal(listener, client), client)
        if protocol is None:
            with client, contextlib.suppress(OSError):
                client.send(_too_many_connections(), socket.MSG_DONTWAIT)
            return
        connection = self._connections[protocol]
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, client)
        connection.transport = transport

    def _admit(self, listener: GatewayListener, principal: Principal, client: socket.socket) -> asyncio.Protocol | None:
        """Registers a connection and returns its HTTP protocol, or None if it exceeds a limit."""
        if not self._has_room(listener, principal):
            self.sweep()
            if not self._has_room(listener, principal):
                return None
        protocol = self._new_protocol()
        deadline = time.monotonic() + defaults.GATEWAY_READ_TIMEOUT_MS / 1000
        self._connections[protocol] = ClientConnection(listener, principal, client, deadline)
        self._counts[principal.name] += 1
        return protocol

    def _has_room(self, listener: GatewayListener, principal: Principal) -> bool:
        # Tasks and remote users must not be able to lock out the node's administrators.
        is_full = listener.kind != "local" and len(self._connections) >= defaults.GATEWAY_CONNECTIONS
        return not is_full and self._counts[principal.name] < defaults.GATEWAY_CLIENT_CONNECTIONS


def _unix_principal(listener: GatewayListener, client: socket.socket) -> Principal:
    if listener.kind == "task":
        return Principal(f"task:{listener.name}", UserRole(listener.role), listener.stack_prefix)
    credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    pid, uid, _ = _PEER_CREDENTIALS.unpack(credentials)
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        name = str(uid)
    return Principal(f"local:{name}", UserRole.ADMIN, address=f"unix:uid={uid},pid={pid}")


def _too_many_connections() -> bytes:
    body = json.dumps({"message": "too many connections to the Docker API: close some and try again"})
    headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close"
    return f"HTTP/1.1 429 Too Many Requests\r\n{headers}\r\n\r\n{body}".encode()
