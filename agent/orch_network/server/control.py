"""Serves the control socket. Every request is answered before the next one is read."""

from __future__ import annotations

import socket
from typing import override

from orch_kernel import KernelError
from orch_kernel.packets.server import PacketServer, Request
from orch_kernel.packets.wire import PacketError
from orch_network import limits
from orch_network.errors import InvalidRequest, NetworkError
from orch_network.fields import read
from orch_network.server.controller import NetworkController
from orch_network.server.operations import OPERATIONS, Result


class ControlServer(PacketServer):
    """The server of the network process's control socket, which parses each request and performs its operation."""

    max_message_bytes = limits.MAX_MESSAGE_BYTES
    max_connections = limits.MAX_CLIENTS
    max_unsent = 0  # a client that does not read is disconnected, and can retry as all operations are idempotent

    def __init__(self, listener: socket.socket, controller: NetworkController) -> None:
        super().__init__(controller.loop, listener)
        self._controller = controller
        self._counters = controller.counters

    @override
    def handle(self, request: Request) -> None:
        """Performs the operation in a control socket request, and responds with its result or its error."""
        try:
            result = self._perform(request)
            request.respond(result.value)
        except (NetworkError, KernelError, PacketError) as failure:
            request.respond({}, failure)
            return
        except Exception as failure:
            # This is a bug. Unblock the client, then let the event loop log and count the error.
            request.respond({}, failure)
            raise
        if result.after_send is not None:
            result.after_send()

    def _perform(self, request: Request) -> Result:
        request.parse()
        if request.op not in OPERATIONS:
            raise InvalidRequest(f"unknown operation {request.op[:80]!r}; use one of {', '.join(sorted(OPERATIONS))}")
        self._counters.requested(request.op)
        arguments = {key: value for key, value in request.fields.items() if key not in ("seq", "op")}
        operation = read(arguments, OPERATIONS[request.op], request.op)
        return operation.perform(self._controller) or Result({})

    @override
    def report(self, error: Exception) -> dict[str, object]:
        """Converts an exception to the ``error`` field of a response, which has a ``kind`` and a ``message``.

        Expected errors are also counted here. Unexpected exceptions are bugs, which the event loop logs and counts.
        """
        if isinstance(error, PacketError):
            error = InvalidRequest(str(error))
        if isinstance(error, (NetworkError, KernelError)):
            self._counters.failed(error.kind)
            return {"kind": error.kind, "message": str(error)[:4096]}
        message = f"{type(error).__name__}: {error}; see the log of the network process for details"
        return {"kind": NetworkError.kind, "message": message}

    @override
    def on_too_many_connections(self) -> None:
        """Counts a control connection that was refused because too many clients are connected."""
        self._counters.failed("too_many_clients")

    @override
    def on_send_failed(self) -> None:
        """Counts a response that was dropped because its client has disconnected or does not read."""
        self._counters.failed("client_lost")
