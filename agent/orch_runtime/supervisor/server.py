"""The supervisor's server, which receives clients' requests on the runtime's Unix socket."""

from __future__ import annotations

import socket

from orch_kernel import KernelError
from orch_kernel.packets.server import PacketServer, Request
from orch_kernel.packets.wire import PacketError
from orch_runtime import names
from orch_runtime.errors import ProtocolFailure, RuntimeFailure
from orch_runtime.log import WARNING, log
from orch_runtime.supervisor.failures import log_failure

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Loop
    from orch_runtime.pipe_server import PipeServer

    #: A request handler. It returns the response, or None if it responds later. The request's descriptors are closed
    #: when the handler returns.
    Handler = Callable[[Request], dict[str, object] | None]


class SupervisorServer(PacketServer):
    """The server on the supervisor's Unix socket, which passes each request to the handler of its operation."""

    max_message_bytes = names.MAX_MESSAGE_BYTES
    max_connections = 256
    max_unsent = 8192
    ancillary_bytes = 256

    def __init__(self, loop: Loop, listener: socket.socket, handlers: dict[str, Handler], pipes: PipeServer) -> None:
        super().__init__(loop, listener)
        self._handlers = handlers
        self._pipes = pipes

    def handle(self, request: Request) -> None:
        """Parses a request, calls the handler of its operation, and sends the result or the error to the client.

        A handler that returns None responds later. The request's descriptors are closed in any case.
        """
        try:
            request.parse()
            handler = self._handlers.get(request.op, _unknown)
            result = handler(request)
        except Exception as error:
            request.respond({}, error)
        else:
            if result is not None:
                request.respond(result)
        finally:
            self._pipes.close(*request.descriptors)

    def report(self, error: Exception) -> dict[str, object]:
        """Converts an exception into the ``error`` field of a response.

        An unexpected exception indicates a bug, and is also logged.
        """
        if isinstance(error, PacketError):
            error = ProtocolFailure(str(error))
        if isinstance(error, (RuntimeFailure, KernelError)):
            return {**error.details(), "kind": error.kind, "message": str(error)}
        log_failure("request.failed", error)
        return {"kind": RuntimeFailure.kind, "message": f"{type(error).__name__}: {error} (see the supervisor's log)"}

    def on_too_many_connections(self) -> None:
        """Logs a warning that a client was refused because the supervisor has too many connections."""
        log(WARNING, "connection.refused", limit=self.max_connections)

    def on_accept_failed(self, error: OSError) -> None:
        """Logs that accepting a client's connection failed and will be retried."""
        log_failure("connection.accept_failed", error, retry=True)


def _unknown(request: Request) -> None:
    raise ProtocolFailure(f"unknown operation {request.op!r}")
