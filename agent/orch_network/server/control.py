"""Serves the control socket. Each packet is one request, and responses are sent in order."""

# pathlib is avoided to save memory.
# ruff: noqa: PTH108

from __future__ import annotations

import contextlib
import mmap
import os
import socket
from collections.abc import Callable
from typing import Any

from orch_kernel import KernelError
from orch_kernel.buffers import enlarge_buffers
from orch_network import limits, protocol
from orch_network.errors import InvalidRequest, NetworkError
from orch_network.fields import read
from orch_network.server.controller import NetworkController
from orch_network.server.operations import OPERATIONS, Result


def bind_control_socket(path: str) -> socket.socket:
    """Listens on a root-only socket at ``path``, replacing any old file. The caller must hold the lock."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    mask = os.umask(0o177)
    try:
        sock.bind(path)
    finally:
        os.umask(mask)
    sock.listen(limits.MAX_CLIENTS)
    return sock


class ControlServer:
    """The server for the control socket, driven by the event loop."""

    def __init__(self, listener: socket.socket, controller: NetworkController) -> None:
        self._loop = controller.loop
        self._listener = listener
        self._controller = controller
        self._counters = controller.counters
        self._clients: set[socket.socket] = set()
        # Pages are allocated on first use, so the buffer is free until a large message arrives.
        self._buffer = mmap.mmap(-1, limits.MAX_MESSAGE_BYTES + 1)
        listener.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        self._loop.watch(listener.fileno(), self._on_connect)

    def close(self) -> None:
        """Closes all connections. Responses that were already sent are still delivered."""
        self._loop.forget(self._listener.fileno())
        self._listener.close()
        for client in list(self._clients):
            self._drop(client)

    def _on_connect(self, _events: int) -> None:
        try:
            client, _ = self._listener.accept()
        except OSError:
            return
        if len(self._clients) >= limits.MAX_CLIENTS:
            client.close()
            self._counters.failed("too_many_clients")
            return
        client.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        enlarge_buffers(client, 2 * limits.MAX_MESSAGE_BYTES)
        self._clients.add(client)
        self._loop.watch(client.fileno(), lambda _events: self._on_packet(client))

    def _drop(self, client: socket.socket) -> None:
        self._clients.discard(client)
        self._loop.forget(client.fileno())
        client.close()

    def _on_packet(self, client: socket.socket) -> None:
        try:
            size = client.recv_into(self._buffer)
        except BlockingIOError:
            return
        except OSError:
            self._drop(client)
            return
        if size == 0:
            self._drop(client)
            return
        seq: object = None
        after_send: Callable[[], None] | None = None
        try:
            request = self._read(size)
            seq = request.pop("seq", None)
            result = self._perform(request)
            after_send = result.after_send
            packet = protocol.encode({"seq": seq, "ok": result.value})
        except (NetworkError, KernelError) as failure:
            self._counters.failed(failure.kind)
            packet = protocol.encode({"seq": seq, "error": {"kind": failure.kind, "message": str(failure)[:4096]}})
        except Exception as failure:
            # This is a bug. Unblock the client, then let the event loop log and count the error.
            message = f"{type(failure).__name__}: {failure}; see the log of the network process for details"
            self._send(client, protocol.encode({"seq": seq, "error": {"kind": "internal", "message": message}}))
            raise
        self._send(client, packet)
        if after_send is not None:
            after_send()

    def _read(self, size: int) -> dict[str, Any]:
        if size > limits.MAX_MESSAGE_BYTES:
            raise InvalidRequest(f"a packet exceeds {limits.MAX_MESSAGE_BYTES} bytes")
        return protocol.decode(self._buffer[:size])

    def _perform(self, message: dict[str, Any]) -> Result:
        op = message.pop("op", None)
        operation = OPERATIONS.get(op) if isinstance(op, str) else None
        if operation is None:
            raise InvalidRequest(f"unknown operation {str(op)[:80]!r}; use one of {', '.join(sorted(OPERATIONS))}")
        self._counters.requests[str(op)] = self._counters.requests.get(str(op), 0) + 1
        return read(message, operation, str(op)).perform(self._controller) or Result({})

    def _send(self, client: socket.socket, packet: bytes) -> None:
        try:
            client.send(packet)
        except OSError:
            # The client has disconnected or is not reading. It will reconnect and retry.
            self._counters.failed("client_lost")
            self._drop(client)
