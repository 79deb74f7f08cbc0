"""The server side of the supervisor protocol."""

from __future__ import annotations

import json
import socket

from orch_kernel import KernelError
from orch_kernel import loop as events
from orch_kernel.buffers import enlarge_buffers
from orch_kernel.fdstore import unpack_descriptors
from orch_runtime import names
from orch_runtime.errors import ProtocolFailure, RuntimeFailure
from orch_runtime.log import WARNING, log
from orch_runtime.supervisor.failures import RETRY_S, log_failure

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from orch_kernel.loop import Loop
    from orch_runtime.pipe_server import PipeServer

    #: Returns the response, or None if it responds later. The request's descriptors are closed when it returns.
    Handler = Callable[["Request"], dict[str, object] | None]

MAX_CONNECTIONS = 256
MAX_WAITING = 8192


class SupervisorPeer:
    """A connection from a client."""

    def __init__(self, server: SupervisorServer, sock: socket.socket) -> None:
        self._server = server
        self._socket = sock
        self._waiting: list[bytes] = []
        self.subscribed = False
        self.closed = False
        # Callbacks that hang up on the client's streaming commands, by request number.
        self.on_close: dict[int, Callable[[], None]] = {}
        sock.setblocking(False)
        enlarge_buffers(sock, names.MAX_MESSAGE_BYTES * 2)
        server.loop.watch(sock.fileno(), self._on_ready)

    def _on_ready(self, ready: int) -> None:
        if ready & events.WRITE:
            self._flush()
        if ready & ~events.WRITE and not self.closed:
            self._receive()

    def _receive(self) -> None:
        buffer = self._server.buffer
        try:
            size, ancillary, flags, _ = self._socket.recvmsg_into([buffer], 256, socket.MSG_CMSG_CLOEXEC)
        except BlockingIOError:
            return
        except OSError:
            self.close()
            return
        if size == 0:
            self.close()
            return
        raw = bytes(memoryview(buffer)[:size])
        self._server.handle(Request(self, raw, unpack_descriptors(ancillary)), truncated=bool(flags & socket.MSG_TRUNC))

    def send(self, message: dict[str, object]) -> None:
        """Sends or queues a message. Disconnects the client if its queue overflows."""
        if self.closed:
            return
        data = json.dumps(message, separators=(",", ":")).encode()
        if len(data) > names.MAX_MESSAGE_BYTES:
            reason = f"the response has {len(data)} bytes and the limit is {names.MAX_MESSAGE_BYTES} bytes"
            self.send({"seq": message.get("seq"), "error": {"kind": ProtocolFailure.kind, "message": reason}})
            return
        if not self._waiting:
            try:
                self._socket.send(data)
            except BlockingIOError:
                self._server.loop.change(self._socket.fileno(), events.READ | events.WRITE)
            except OSError:
                self.close()
                return
            else:
                return
        self._waiting.append(data)
        if len(self._waiting) > MAX_WAITING:
            self.close()

    def _flush(self) -> None:
        while self._waiting:
            try:
                self._socket.send(self._waiting[0])
            except BlockingIOError:
                return
            except OSError:
                self.close()
                return
            self._waiting.pop(0)
        self._server.loop.change(self._socket.fileno(), events.READ)

    def close(self) -> None:
        """Closes the connection. Pending responses are dropped, and the client is expected to retry."""
        if not self.closed:
            self.closed = True
            self._server.connections.discard(self)
            self._server.loop.forget(self._socket.fileno())
            self._socket.close()
            waiting, self.on_close = self.on_close, {}
            for callback in waiting.values():
                callback()


class Request:
    """A request from a client. `fields` is the parsed form of `raw`."""

    def __init__(self, peer: SupervisorPeer, raw: bytes, descriptors: list[int]) -> None:
        self.peer = peer
        self.raw = raw
        self.descriptors = descriptors
        self.fields: dict[str, Any] = {}
        self.seq = -1

    def respond(self, result: dict[str, object], error: Exception | None = None) -> None:
        """Sends the result or the error. An unexpected exception indicates a bug and is also logged."""
        if error is None:
            self.peer.send({"seq": self.seq, "ok": result})
            return
        if isinstance(error, (RuntimeFailure, KernelError)):
            content = {**error.details(), "kind": error.kind, "message": str(error)}
        else:
            log_failure("request.failed", error)
            content = {"kind": "internal", "message": f"{type(error).__name__}: {error} (see the supervisor's log)"}
        self.peer.send({"seq": self.seq, "error": content})


class SupervisorServer:
    """A server that accepts connections and dispatches requests to handlers."""

    def __init__(self, loop: Loop, listener: socket.socket, handlers: dict[str, Handler], pipes: PipeServer) -> None:
        self.loop = loop
        self._pipes = pipes
        self.buffer = bytearray(names.MAX_MESSAGE_BYTES)
        self.connections: set[SupervisorPeer] = set()
        self._listener = listener
        self._handlers = handlers
        listener.setblocking(False)
        loop.watch(listener.fileno(), self._accept)

    def _accept(self, _events: int) -> None:
        try:
            sock, _ = self._listener.accept()
        except BlockingIOError:
            return
        except OSError as error:
            # Probably out of descriptors. Leave the client in the backlog and pause to avoid a busy loop.
            log_failure("connection.accept_failed", error, retry=True)
            self.loop.forget(self._listener.fileno())
            self.loop.after(RETRY_S, lambda: self.loop.watch(self._listener.fileno(), self._accept))
            return
        if len(self.connections) >= MAX_CONNECTIONS:
            log(WARNING, "connection.refused", limit=MAX_CONNECTIONS)
            sock.close()
            return
        self.connections.add(SupervisorPeer(self, sock))

    def handle(self, request: Request, *, truncated: bool) -> None:
        """Dispatches a request."""
        try:
            request.fields = _parse(request.raw, truncated=truncated)
            request.seq = request.fields["seq"]
            result = self._handlers.get(str(request.fields.get("op")), _unknown)(request)
        except Exception as error:
            request.respond({}, error)
        else:
            if result is not None:
                request.respond(result)
        finally:
            self._pipes.close(*request.descriptors)

    def publish(self, event: dict[str, object]) -> None:
        """Sends an event to every subscriber."""
        for connection in list(self.connections):
            if connection.subscribed:
                connection.send(event)


def _parse(raw: bytes, *, truncated: bool) -> dict[str, Any]:
    if truncated:
        raise ProtocolFailure(f"message larger than {names.MAX_MESSAGE_BYTES} bytes")
    try:
        message = json.loads(raw)
    except ValueError as error:
        raise ProtocolFailure(f"not JSON: {error}") from error
    if not isinstance(message, dict) or not isinstance(message.get("seq"), int):
        raise ProtocolFailure('a request must be an object with a number "seq"')
    return message


def _unknown(request: Request) -> None:
    raise ProtocolFailure(f"unknown operation {request.fields.get('op')!r}")
