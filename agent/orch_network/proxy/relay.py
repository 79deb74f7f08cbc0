"""Relays a TCP connection with splice(2), so that its data is never copied into this process.

In each direction, data moves from one socket through a pipe to the other socket. A direction keeps its pipe only while
the receiver is slower than the sender, so an idle connection uses just two sockets.
"""

from __future__ import annotations

import errno
import fcntl
import os
import select
import socket
import struct
from collections.abc import Callable
from typing import Final

from orch_kernel.loop import Loop

#: The capacity of a pipe, and the most that one splice call moves. Every packet takes at least one page of the pipe.
PIPE_BYTES: Final = 1 << 20
SPARE_PIPES: Final = 64
#: The maximum number of transfers in one flow before other flows are served.
ROUNDS: Final = 8
#: How many times the proxy tries to connect to a backend. The router balances each attempt anew, so that one dead task
#: does not fail the connection.
CONNECT_ATTEMPTS: Final = 4
#: The number of SYN retransmissions, with which an attempt to reach an unresponsive address fails after 15 s.
SYN_RETRIES: Final = 3
_F_SETPIPE_SZ: Final = 1031
_FLAGS: Final = os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK
_ALL_EVENTS: Final = select.EPOLLIN | select.EPOLLOUT | select.EPOLLRDHUP | select.EPOLLET
#: SO_LINGER with a time of 0, which makes close(2) send a reset.
_RESET: Final = struct.pack("ii", 1, 0)


class Pipes:
    """A pool of empty pipes, which the port proxy's connections reuse for splice(2)."""

    def __init__(self) -> None:
        self._spare: list[tuple[int, int]] = []

    def take(self) -> tuple[int, int]:
        """Takes an empty pipe from the pool, or creates a pipe if there is none. Returns (read end, write end)."""
        if self._spare:
            return self._spare.pop()
        pipe = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            fcntl.fcntl(pipe[1], _F_SETPIPE_SZ, PIPE_BYTES)
        except OSError:
            return pipe  # the host limits pipe sizes; a small pipe works too
        return pipe

    def put(self, pipe: tuple[int, int]) -> None:
        """Puts an empty pipe back into the pool, or closes it if the pool is full."""
        if len(self._spare) < SPARE_PIPES:
            self._spare.append(pipe)
        else:
            self.discard(pipe)

    @staticmethod
    def discard(pipe: tuple[int, int]) -> None:
        """Closes both ends of a pipe instead of reusing it, as is necessary if the pipe may still contain data."""
        os.close(pipe[0])
        os.close(pipe[1])


class Flow:
    """One direction of a proxied TCP connection, which splices data from a source socket to a target socket."""

    __slots__ = ("_at_eof", "_pending", "_pipe", "_pipes", "_source", "_target", "is_done")

    def __init__(self, source: socket.socket, target: socket.socket, pipes: Pipes) -> None:
        self._source = source
        self._target = target
        self._pipes = pipes
        self._pipe: tuple[int, int] | None = None
        self._pending = 0
        self._at_eof = False
        self.is_done = False

    def move(self) -> bool:
        """Relays the available data from the source socket to the target socket, for a limited number of rounds.

        Returns True if more data may be waiting, in which case the caller must call again. Raises OSError if a socket
        fails.
        """
        for _ in range(ROUNDS):
            if not self._pending and not self._fill():
                return False
            if not self._drain():
                return False
        return True

    def _fill(self) -> bool:
        """Splices data from the source socket into a pipe.

        Returns False if no data is available or the stream has ended.

        At the end of the stream, the target socket is shut down for writing.
        """
        if self.is_done:
            return False
        if self._at_eof:
            # Half-close the connection. The other direction stays open.
            self._target.shutdown(socket.SHUT_WR)
            self.is_done = True
            return False
        pipe = self._pipe = self._pipes.take()
        try:
            self._pending = os.splice(self._source.fileno(), pipe[1], PIPE_BYTES, flags=_FLAGS)
        except BlockingIOError:
            self._release_pipe()
            return False
        if not self._pending:
            self._at_eof = True
            self._release_pipe()
            return self._fill()
        return True

    def _drain(self) -> bool:
        """Splices the pipe's data into the target socket.

        Returns False if the socket would block before the pipe is empty.
        """
        assert self._pipe is not None
        try:
            while self._pending:
                self._pending -= os.splice(self._pipe[0], self._target.fileno(), self._pending, flags=_FLAGS)
        except BlockingIOError:
            return False
        self._release_pipe()
        return True

    def _release_pipe(self) -> None:
        assert self._pipe is not None
        self._pipes.put(self._pipe)
        self._pipe = None

    def close(self) -> None:
        """Closes this direction's pipe, if it has one, and discards the data in it. The sockets stay open."""
        if self._pipe is not None:
            self._pipes.discard(self._pipe)
            self._pipe = None


class ProxiedConnection:
    """Relays one client connection: connects to the backend, sends the header, and then copies data in both directions.

    Args:
        client: The client's non-blocking socket.
        address: The backend's (host, port).
        header: The bytes to send to the backend first.
        loop: The event loop.
        pipes: The pool that all connections share.
        on_close: Called once, after both sockets are closed.
    """

    def __init__(
        self,
        client: socket.socket,
        address: tuple[str, int],
        header: bytes,
        *,
        loop: Loop,
        pipes: Pipes,
        on_close: Callable[[ProxiedConnection], None],
    ) -> None:
        self._client = client
        self._address = address
        self._header = header
        self._loop = loop
        self._pipes = pipes
        self._on_close = on_close
        self._attempts = 0
        self._flows: tuple[Flow, Flow] | None = None
        self._is_closed = False
        self._server: socket.socket | None = None
        self._connect()

    def _connect(self) -> None:
        self._attempts += 1
        server = socket.socket(socket.AF_INET6 if ":" in self._address[0] else socket.AF_INET, socket.SOCK_STREAM)
        server.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_SYNCNT, SYN_RETRIES)
        self._server = server
        number = server.connect_ex(self._address)
        if number == errno.ECONNRESET:
            # The backend accepted and reset the connection before connect returned. Do not retry.
            self._loop.soon(self.abort)
            return
        if number not in (0, errno.EINPROGRESS):
            self._refused()
            return
        self._loop.watch(server.fileno(), self._on_server, _ALL_EVENTS)

    def _refused(self) -> None:
        assert self._server is not None
        self._loop.forget(self._server.fileno())
        self._server.close()
        self._server = None
        if self._attempts < CONNECT_ATTEMPTS:
            self._loop.soon(self._connect)
        else:
            self.abort()

    def _on_server(self, events: int) -> None:
        if self._flows is None:
            assert self._server is not None
            number = self._server.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if number == errno.ECONNRESET:
                self.abort()  # the backend accepted and then reset the connection
                return
            if number or events & select.EPOLLHUP:
                self._refused()
                return
            try:
                self._start_relay(self._server)
            except OSError:
                self.abort()  # the backend has just disconnected
                return
        self._move()

    def _start_relay(self, server: socket.socket) -> None:
        server.send(self._header)  # always fits into the buffer of a new connection
        for end in (self._client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            end.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._flows = (Flow(self._client, server, self._pipes), Flow(server, self._client, self._pipes))
        self._loop.watch(self._client.fileno(), lambda _events: self._move(), _ALL_EVENTS)

    def _move(self) -> None:
        if self._is_closed or self._flows is None:
            return
        try:
            more = [flow.move() for flow in self._flows]
        except OSError:
            self.abort()
            return
        if all(flow.is_done for flow in self._flows):
            self._close()
        elif any(more):
            self._loop.soon(self._move)  # edge-triggered events do not report the remaining data again

    def abort(self) -> None:
        """Aborts the connection, sending a reset to both sides."""
        for end in (self._client, self._server):
            if end is not None:
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self._close()

    def _close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        for flow in self._flows or ():
            flow.close()
        for end in (self._client, self._server):
            if end is not None:
                self._loop.forget(end.fileno())
                end.close()
        self._on_close(self)
