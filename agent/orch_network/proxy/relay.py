"""One connection passed on: two flows of bytes that never enter this process (splice(2)).

Each flow goes from a socket through a pipe to the other one. A flow holds a pipe only while the receiver is slower than
the sender, so that an idle connection costs its two sockets.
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

#: Room of a pipe: what is moved by one call. A page of it is used per packet, however small.
PIPE_BYTES: Final = 1 << 20
SPARE_PIPES: Final = 64
#: Moves of one flow in a row, before others have their turn.
ROUNDS: Final = 8
#: Each is balanced anew: one task that has died must not cost a connection.
CONNECT_ATTEMPTS: Final = 4
#: 15 s until an address that says nothing is given up.
SYN_RETRIES: Final = 3
_F_SETPIPE_SZ: Final = 1031
_FLAGS: Final = os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK
_ALL_EVENTS: Final = select.EPOLLIN | select.EPOLLOUT | select.EPOLLRDHUP | select.EPOLLET
_RESET: Final = struct.pack("ii", 1, 0)


class Pipes:
    """Empty pipes, to be used again."""

    def __init__(self) -> None:
        self._spare: list[tuple[int, int]] = []

    def take(self) -> tuple[int, int]:
        """An empty pipe: the end to read from, the end to write to."""
        if self._spare:
            return self._spare.pop()
        pipe = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            fcntl.fcntl(pipe[1], _F_SETPIPE_SZ, PIPE_BYTES)
        except OSError:
            return pipe  # the host bounds pipes: a small one is as right
        return pipe

    def give_back(self, pipe: tuple[int, int]) -> None:
        """Take an empty pipe back."""
        if len(self._spare) < SPARE_PIPES:
            self._spare.append(pipe)
        else:
            self.throw_away(pipe)

    @staticmethod
    def throw_away(pipe: tuple[int, int]) -> None:
        """Close a pipe that may hold something."""
        os.close(pipe[0])
        os.close(pipe[1])


class Flow:
    """One direction of a connection."""

    __slots__ = ("_ended", "_pending", "_pipe", "_pipes", "_source", "_target", "is_over")

    def __init__(self, source: socket.socket, target: socket.socket, pipes: Pipes) -> None:
        self._source = source
        self._target = target
        self._pipes = pipes
        self._pipe: tuple[int, int] | None = None
        self._pending = 0
        self._ended = False
        self.is_over = False

    def move(self) -> bool:
        """Move what can be moved; True when there may be more, OSError when a side has broken off."""
        for _ in range(ROUNDS):
            if not self._pending and not self._take():
                return False
            if not self._give():
                return False
        return True

    def _take(self) -> bool:
        """Fill the pipe; False when nothing is there, or nothing will come any more."""
        if self.is_over:
            return False
        if self._ended:
            # The other direction goes on: half-closed connections are legal, and used.
            self._target.shutdown(socket.SHUT_WR)
            self.is_over = True
            return False
        pipe = self._pipe = self._pipes.take()
        try:
            self._pending = os.splice(self._source.fileno(), pipe[1], PIPE_BYTES, flags=_FLAGS)
        except BlockingIOError:
            self._let_pipe_go()
            return False
        if not self._pending:
            self._ended = True
            self._let_pipe_go()
            return self._take()
        return True

    def _give(self) -> bool:
        """Empty the pipe; False when the receiver takes no more now."""
        assert self._pipe is not None
        try:
            while self._pending:
                self._pending -= os.splice(self._pipe[0], self._target.fileno(), self._pending, flags=_FLAGS)
        except BlockingIOError:
            return False
        self._let_pipe_go()
        return True

    def _let_pipe_go(self) -> None:
        assert self._pipe is not None
        self._pipes.give_back(self._pipe)
        self._pipe = None

    def close(self) -> None:
        """Give up what is on its way."""
        if self._pipe is not None:
            self._pipes.throw_away(self._pipe)
            self._pipe = None


class ProxiedConnection:
    """A client, and the server that it is passed on to.

    Args:
        client: its socket, not blocking.
        address: where the server is to be found, as (host, port).
        header: what the server is told before anything else.
        loop: tells of events.
        pipes: shared by all connections.
        on_end: called once, when both sockets are closed.
    """

    def __init__(
        self,
        client: socket.socket,
        address: tuple[str, int],
        header: bytes,
        *,
        loop: Loop,
        pipes: Pipes,
        on_end: Callable[[ProxiedConnection], None],
    ) -> None:
        self._client = client
        self._address = address
        self._header = header
        self._loop = loop
        self._pipes = pipes
        self._on_end = on_end
        self._attempts = 0
        self._flows: tuple[Flow, Flow] | None = None
        self._is_over = False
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
            # Accepted and broken off before the call returned: it was there, and wants no client.
            self._loop.soon(self.break_off)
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
            self.break_off()

    def _on_server(self, events: int) -> None:
        if self._flows is None:
            assert self._server is not None
            number = self._server.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if number == errno.ECONNRESET:
                self.break_off()  # it was there, and wants no client
                return
            if number or events & select.EPOLLHUP:
                self._refused()
                return
            try:
                self._begin(self._server)
            except OSError:
                self.break_off()  # it has gone in this moment
                return
        self._move()

    def _begin(self, server: socket.socket) -> None:
        server.send(self._header)  # a fresh connection has room for it
        for end in (self._client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            end.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._flows = (Flow(self._client, server, self._pipes), Flow(server, self._client, self._pipes))
        self._loop.watch(self._client.fileno(), lambda _events: self._move(), _ALL_EVENTS)

    def _move(self) -> None:
        if self._is_over or self._flows is None:
            return
        try:
            more = [flow.move() for flow in self._flows]
        except OSError:
            self.break_off()
            return
        if all(flow.is_over for flow in self._flows):
            self._close()
        elif any(more):
            self._loop.soon(self._move)

    def break_off(self) -> None:
        """End the connection as one that has failed: both sides are told by a reset."""
        for end in (self._client, self._server):
            if end is not None:
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self._close()

    def _close(self) -> None:
        if self._is_over:
            return
        self._is_over = True
        for flow in self._flows or ():
            flow.close()
        for end in (self._client, self._server):
            if end is not None:
                self._loop.forget(end.fileno())
                end.close()
        self._on_end(self)
