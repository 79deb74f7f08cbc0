"""Forwards container output to journald, in its native protocol, without ever blocking.

Lines that journald does not accept at once wait in a bounded queue. Lines that do not fit are dropped, and an entry in
their place says how many are missing. They are still in the container's log file.
"""

from __future__ import annotations

import functools
import os
import socket
from collections import deque

from orch_kernel.loop import WRITE, Loop
from orch_runtime.log import WARNING, log

SOCKET_PATH = "/run/systemd/journal/socket"
_CONTAINER_BYTES = 8 << 20
_NODE_BYTES = 32 << 20
#: Once noisy containers have filled the node's queue, each container may still queue _QUIET_BYTES, until the queue
#: reaches _QUIET_NODE_BYTES. This keeps the lines of quiet containers from being dropped.
_QUIET_BYTES = 64 << 10
_QUIET_NODE_BYTES = 48 << 20
#: The memory that a queued line uses in addition to its length.
_OVERHEAD_BYTES = 128
_BATCH_LINES = 256
_RECONNECT_S = 0.25
_PRIORITIES = {"stdout": b"6", "stderr": b"3"}


def _field(name: str, value: bytes) -> bytes:
    """Encodes one field of a journald entry in the length-prefixed form, so that a value cannot inject other fields."""
    return b"%s\n%s%s\n" % (name.encode(), len(value).to_bytes(8, "little"), value)


class JournalStream:
    """Forwards the output of one container to journald. `fields` are added to each of its journal entries."""

    def __init__(self, loop: Loop, fields: dict[str, str]) -> None:
        self._sender = _sender_of(loop)
        self._header = b"".join(_field(name, value.encode()) for name, value in fields.items())
        self.queued_bytes = self._unreported = 0
        has_journal = os.path.exists(SOCKET_PATH)
        self.warnings = [] if has_journal else ["journald does not run on this node: only orch logs has the output"]

    def write(self, records: list[bytes], stream: str, time: str, *, at_end: bool = False) -> None:
        """Queues lines of the container's output for journald, or drops and counts them if the queue is full.

        A record without a newline is marked as part of a longer line, unless it is the last record and `at_end` is set.
        """
        common = b"PRIORITY=%s\nSYSLOG_TIMESTAMP=%s\n" % (_PRIORITIES[stream], time.encode())
        for position, record in enumerate(records):
            share_bytes = _CONTAINER_BYTES if self._sender.queued_bytes < _NODE_BYTES else _QUIET_BYTES
            if self.queued_bytes >= share_bytes or self._sender.queued_bytes >= _QUIET_NODE_BYTES:
                if not self._unreported and self._sender.queued_bytes < 2 * _NODE_BYTES:
                    self._sender.add(self, b"")  # An empty entry is sent as the notice about dropped lines.
                self._unreported += len(records) - position
                return
            is_last_output = at_end and position == len(records) - 1
            if record.endswith(b"\n") or is_last_output:
                self._sender.add(self, common + _field("MESSAGE", record.removesuffix(b"\n").removesuffix(b"\r")))
            else:
                self._sender.add(self, common + b"CONTAINER_PARTIAL_MESSAGE=true\n" + _field("MESSAGE", record))

    def send(self, connection: socket.socket, body: bytes) -> None:
        """Sends one queued entry to journald. An empty `body` sends a notice of how many lines were dropped.

        Raises:
            OSError: journald did not accept the entry.
        """
        if body:
            connection.send(self._header + body)
            return
        text = b"orch: %d lines were dropped because the journal did not keep up; see orch logs" % self._unreported
        connection.send(self._header + b"PRIORITY=4\nORCH_DROPPED_LINES=%d\nMESSAGE=%s\n" % (self._unreported, text))
        self._unreported = 0


class _Sender:
    """The supervisor's connection to journald, with one queue of entries for all containers.

    The queue outlives the containers, so their last lines are still delivered after they exit.
    """

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._queue: deque[tuple[JournalStream, bytes]] = deque()
        self._socket: socket.socket | None = None
        self._has_warned = False
        self.queued_bytes = 0

    def add(self, stream: JournalStream, body: bytes) -> None:
        self._queue.append((stream, body))
        self._count(stream, len(body) + _OVERHEAD_BYTES)
        if len(self._queue) == 1:
            self._resume()

    def _count(self, stream: JournalStream, size_bytes: int) -> None:
        stream.queued_bytes += size_bytes
        self.queued_bytes += size_bytes

    def _resume(self) -> None:
        try:
            if self._socket is None:
                self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
                self._socket.connect(SOCKET_PATH)
            self._loop.watch(self._socket.fileno(), self._send, WRITE)
        except OSError as error:
            self._reconnect_later(error)

    def _send(self, _events: int) -> None:
        assert self._socket is not None
        for _ in range(min(len(self._queue), _BATCH_LINES)):
            stream, body = self._queue[0]
            try:
                stream.send(self._socket, body)
            except BlockingIOError:
                return
            except OSError as error:
                self._reconnect_later(error)
                return
            self._queue.popleft()
            self._count(stream, -len(body) - _OVERHEAD_BYTES)
            self._has_warned = False
        if not self._queue:
            self._loop.forget(self._socket.fileno())

    def _reconnect_later(self, error: OSError) -> None:
        if self._socket is not None:
            self._loop.forget(self._socket.fileno())
            self._socket.close()
            self._socket = None
        self._loop.after(_RECONNECT_S, self._resume)
        if not self._has_warned:
            self._has_warned = True
            log(WARNING, "journal.unreachable", why=error.strerror, effect="lines are queued, and then dropped")


_sender_of = functools.cache(_Sender)
