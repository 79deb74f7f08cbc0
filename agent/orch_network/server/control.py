"""Serves the control socket. Every request is answered before the next one is read."""

from __future__ import annotations

import socket

from orch_kernel import KernelError
from orch_kernel.packets.server import PacketServer, Request
from orch_kernel.packets.wire import PacketError
from orch_network import limits
from orch_network.errors import InvalidRequest, NetworkError
from orch_network.fields import read
from orch_network.server.controller import NetworkController
from orch_network.server.operations import OPERATIONS, Result


class ControlServer(PacketServer):
    """The server of the control socket."""

    max_message_bytes = limits.MAX_MESSAGE_BYTES
    max_connections = limits.MAX_CLIENTS
    max_unsent = 0  # every operation is idempotent, so a client that is disconnected can retry

    def __init__(self, listener: socket.socket, controller: NetworkController) -> None:
        super().__init__(controller.loop, listener)
        self._controller = controller
        self._counters = controller.counters

    def handle(self, request: Request) -> None:
        """Performs a request and responds."""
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

    def report(self, error: Exception) -> dict[str, object]:
        """Describes an error, and counts it unless it is a bug."""
        if isinstance(error, PacketError):
            error = InvalidRequest(str(error))
        if isinstance(error, (NetworkError, KernelError)):
            self._counters.failed(error.kind)
            return {"kind": error.kind, "message": str(error)[:4096]}
        message = f"{type(error).__name__}: {error}; see the log of the network process for details"
        return {"kind": NetworkError.kind, "message": message}

    def on_too_many_connections(self) -> None:
        """Counts the refusal."""
        self._counters.failed("too_many_clients")

    def on_send_failed(self) -> None:
        """Counts the loss."""
        self._counters.failed("client_lost")
