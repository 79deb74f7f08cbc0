"""A server for the JSON request protocol that `wire` defines. It runs on the epoll loop.

The server's process has a single thread, so no client may block it. The server reads one request per connection in each
iteration of the loop, and disconnects a client that leaves too many messages unread.
"""

from __future__ import annotations

import mmap
import os
import socket
from abc import ABC, abstractmethod
from collections import deque

from orch_kernel.buffers import enlarge_buffers
from orch_kernel.fdstore import unpack_descriptors
from orch_kernel.loop import READ, WRITE, Loop
from orch_kernel.packets import wire

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any, ClassVar

_ACCEPT_RETRY_S = 0.5


def listen_at(path: str, backlog: int = 128) -> socket.socket:
    """Creates a listening Unix socket at `path` that only root can use, replacing any existing file.

    The caller must be single-threaded, because this changes the umask for a moment.
    """
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    mask = os.umask(0o177)
    try:
        listener.bind(path)
    finally:
        os.umask(mask)
    listener.listen(backlog)
    return listener


class PacketServer(ABC):
    """The base class of servers that accept connections on a Unix socket and read JSON requests from them.

    A subclass sets the limits, handles the requests and reports errors.
    """

    max_message_bytes: ClassVar[int]
    max_connections: ClassVar[int]
    #: The maximum number of messages to queue for a client whose socket buffer is full.
    max_unsent: ClassVar[int]
    #: The size of the buffer for the file descriptors attached to a request. The kernel closes any that do not fit.
    ancillary_bytes: ClassVar[int] = 0

    def __init__(self, loop: Loop, listener: socket.socket) -> None:
        self.loop = loop
        # Pages are allocated on first use, so the buffer costs little memory until a large message arrives.
        self.buffer = mmap.mmap(-1, self.max_message_bytes)
        # Forked children must not inherit this shared mapping, because requests can contain secrets.
        self.buffer.madvise(mmap.MADV_DONTFORK)
        self.connections: set[Connection] = set()
        self._listener = listener
        listener.setblocking(False)
        self._watch_listener()

    @abstractmethod
    def handle(self, request: Request) -> None:
        """Parses and executes a client's request, and closes the file descriptors that came with it.

        The response may be sent at once or later.
        """

    @abstractmethod
    def report(self, error: Exception) -> dict[str, object]:
        """Records why a request failed, and returns the ``error`` field of its response."""

    @abstractmethod
    def on_too_many_connections(self) -> None:
        """Called when a client is refused because the server already has `max_connections` connections."""

    def on_accept_failed(self, error: OSError) -> None:  # noqa: B027 -- optional
        """Called when accept(2) fails, usually for lack of file descriptors. The server retries after a pause."""

    def on_send_failed(self) -> None:  # noqa: B027 -- optional
        """Called when a message is dropped because its client has disconnected or is not reading."""

    def publish(self, event: Mapping[str, object]) -> None:
        """Sends an event to every subscriber."""
        for connection in list(self.connections):
            if connection.subscribed:
                connection.send(event)

    def close(self) -> None:
        """Stops listening and closes all connections. Responses that were already sent are still delivered."""
        self.loop.forget(self._listener.fileno())
        self._listener.close()
        for connection in list(self.connections):
            connection.close()

    def _watch_listener(self) -> None:
        self.loop.watch(self._listener.fileno(), self._accept)

    def _accept(self, _events: int) -> None:
        try:
            sock, _ = self._listener.accept()
        except BlockingIOError:
            return
        except OSError as error:
            # Probably out of descriptors. Leave the client in the backlog and pause to avoid a busy loop.
            self.on_accept_failed(error)
            self.loop.forget(self._listener.fileno())
            self.loop.after(_ACCEPT_RETRY_S, self._watch_listener)
            return
        if len(self.connections) >= self.max_connections:
            self.on_too_many_connections()
            sock.close()
            return
        self.connections.add(Connection(self, sock))


class Connection:
    """The server's side of one client connection, which reads requests and queues outgoing messages."""

    def __init__(self, server: PacketServer, sock: socket.socket) -> None:
        self.server = server
        self._socket = sock
        self._unsent: deque[bytes] = deque()
        self.subscribed = False
        self.closed = False
        #: Callbacks to run when the connection closes, by the sequence number of the request that registered each one.
        #: They end work that must not outlive the connection.
        self.on_close: dict[int, Callable[[], None]] = {}
        sock.setblocking(False)
        enlarge_buffers(sock, 2 * server.max_message_bytes)
        server.loop.watch(sock.fileno(), self._on_ready)

    def _on_ready(self, events: int) -> None:
        if events & WRITE:
            self._flush()
            if not self._unsent and not self.closed:
                self.server.loop.change(self._socket.fileno(), READ)
        if events & ~WRITE and not self.closed:  # Reading also detects a hang-up or an error.
            self._receive()

    def _receive(self) -> None:
        server = self.server
        try:
            size, ancillary, flags, _ = self._socket.recvmsg_into(
                [server.buffer], server.ancillary_bytes, socket.MSG_CMSG_CLOEXEC
            )
        except BlockingIOError:
            return
        except OSError:
            self.close()
            return
        if size == 0:
            self.close()
            return
        is_truncated = bool(flags & socket.MSG_TRUNC)
        server.handle(Request(self, server.buffer[:size], unpack_descriptors(ancillary), is_truncated=is_truncated))

    def send(self, message: Mapping[str, object]) -> None:
        """Sends a message to the client, or queues it if the socket's buffer is full.

        The client is disconnected if its queue overflows. A message that is too large is replaced with an error
        response.
        """
        if self.closed:
            return
        packet = wire.encode(message)
        try:
            wire.check_size(packet, self.server.max_message_bytes, "the response")
        except wire.PacketError as error:
            packet = wire.encode({"seq": message.get("seq"), "error": self.server.report(error)})
        was_blocked = bool(self._unsent)
        self._unsent.append(packet)
        if not was_blocked:
            self._flush()
        if len(self._unsent) > self.server.max_unsent:
            self._give_up()
        elif self._unsent and not was_blocked:
            self.server.loop.change(self._socket.fileno(), READ | WRITE)

    def _flush(self) -> None:
        try:
            while self._unsent:
                self._socket.send(self._unsent[0])
                self._unsent.popleft()
        except BlockingIOError:
            return
        except OSError:
            self._give_up()

    def _give_up(self) -> None:
        self.server.on_send_failed()
        self.close()

    def close(self) -> None:
        """Closes the connection. Pending responses are dropped, and the client is expected to retry."""
        if self.closed:
            return
        self.closed = True
        self._unsent.clear()
        self.server.connections.discard(self)
        self.server.loop.forget(self._socket.fileno())
        self._socket.close()
        callbacks, self.on_close = self.on_close, {}
        for callback in callbacks.values():
            callback()


class Request:
    """A request that a client has sent, with its attached file descriptors and the connection to respond on."""

    def __init__(self, peer: Connection, raw: bytes, descriptors: list[int], *, is_truncated: bool) -> None:
        self.peer = peer
        self.raw = raw
        self.descriptors = descriptors
        self._is_truncated = is_truncated
        self.seq = -1
        self.op = ""
        self.fields: dict[str, Any] = {}

    def parse(self) -> None:
        """Decodes the raw packet into `seq`, `op` and `fields`. Raises PacketError if it is malformed or too large."""
        if self._is_truncated:
            raise wire.PacketError(f"message larger than {self.peer.server.max_message_bytes} bytes")
        self.fields = wire.decode(self.raw)
        if not isinstance(self.fields.get("seq"), int):
            raise wire.PacketError('a request must be an object with a number "seq"')
        self.seq = self.fields["seq"]
        self.op = str(self.fields.get("op"))

    def respond(self, result: Mapping[str, object], error: Exception | None = None) -> None:
        """Sends the response to this request: `error` if one is given, and otherwise `result`."""
        if error is None:
            self.peer.send({"seq": self.seq, "ok": result})
        else:
            self.peer.send({"seq": self.seq, "error": self.peer.server.report(error)})
