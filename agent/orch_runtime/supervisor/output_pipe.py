"""Reads the output of containers and commands through the supervisor's pipe server.

A container can make any read of its pipe block (see `pipe_server`), and the supervisor could die after reading data but
before logging it. So the supervisor only asks the server for a copy of the data. Each request also removes the bytes
that were handled since the previous request.
"""

from __future__ import annotations

import os
import select
import socket
import time

from orch_kernel.loop import EDGE_READ
from orch_runtime import pipe_server
from orch_runtime.child.reaper import rename_process
from orch_runtime.log import ERROR, log

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from orch_kernel.loop import Loop, Timer

CONGESTION_RETRY_S = 0.01
_FIRST_RECHECK_S, _LONGEST_RECHECK_S = 0.002, 1.0
# The event loop blocks for at most _LONGEST_WAIT_S to wait for a container's last output, and spends at most the
# fraction _WAIT_SHARE of its time on such waits.
_LONGEST_WAIT_S = 1.0
_WAIT_SHARE = 0.1


def fork_pipe_server(root: str, loop: Loop) -> pipe_server.PipeServer:
    """Forks the supervisor's pipe server, the helper process that does blocking I/O on containers' pipes.

    A fork needs less memory than a new interpreter. If the server dies, the supervisor exits and is restarted.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        try:
            rename_process(b"orch-pipes\0--root\0" + os.fsencode(root))
            pipe_server.serve(theirs.fileno())
        finally:
            os._exit(0)
    theirs.close()
    loop.watch(os.dup(ours.fileno()), lambda _events: _restart_supervisor())
    return pipe_server.PipeServer(ours)


def _restart_supervisor() -> NoReturn:
    log(ERROR, "pipe_server.lost", effect="the supervisor restarts")
    os._exit(1)


def _is_readable(fd: int, timeout_s: float = 0) -> bool:
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    return any(events & select.POLLIN for _, events in poller.poll(timeout_s * 1000))


class OutputPipe:
    """Reads a container's output pipe through the pipe server, and passes the data to the callback `take`.

    Only the bytes that the callback has consumed are removed from the pipe. The caller still owns the pipe.

    Args:
        loop: The supervisor's event loop.
        pipes: The supervisor's pipe server.
        fd: The read end of the pipe.
        take: Receives the data and whether the process has exited. Returns the number of bytes that it has consumed.
        is_congested: Returns whether reading must pause because a client is too slow.
    """

    #: The rate limit of `wait`, shared by all pipes: the monotonic time at which its full time budget is available
    #: again.
    _rested_at = 0.0

    def __init__(
        self,
        loop: Loop,
        pipes: pipe_server.PipeServer,
        fd: int,
        take: Callable[[bytes, bool], int],
        is_congested: Callable[[], bool] = lambda: False,
    ) -> None:
        pipes.register(fd)
        self._loop = loop
        self._fd = fd
        self._channel = pipes.channels[fd]
        self._take = take
        self._is_congested = is_congested
        self._is_asking = False
        #: Whether the pipe has changed since the last request.
        self._has_changed = False
        self._timer: Timer | None = None
        self._recheck_s = _FIRST_RECHECK_S
        #: The callback that was passed to `finish`, until the last output has been read. Otherwise None.
        self._done: Callable[[], None] | None = None
        #: How many of the bytes that were in the pipe when `finish` was called have yet to be passed to `take`.
        self._remaining: int | None = None
        os.set_blocking(fd, False)
        loop.watch(fd, self._on_change, EDGE_READ)
        loop.watch(self._channel.fileno(), lambda _events: self._on_response())

    def _on_change(self, events: int) -> None:
        if events & select.EPOLLIN:
            self._has_changed = True
            self._recheck_s = _FIRST_RECHECK_S
            self._ask()

    def _ask(self, consumed: int = 0) -> None:
        if not self._is_asking:
            self._is_asking = True
            self._has_changed = False
            try:
                pipe_server.request(self._channel, pipe_server.peek, consumed)
            except ConnectionError:
                _restart_supervisor()

    def _set_timer(self, delay_s: float, action: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.after(delay_s, action)

    def _on_response(self) -> None:
        if not _is_readable(self._channel.fileno()):
            return  # `wait` has already handled this response.
        self._is_asking = False
        try:
            data, unread = pipe_server.response(self._channel)
        except OSError:
            _restart_supervisor()
        if self._done is not None:
            self._take_last(data, unread)
        elif data and self._is_congested():
            self._set_timer(CONGESTION_RETRY_S, self._ask)
        else:
            consumed = self._take(data, False) if data else 0
            if consumed or self._has_changed:
                self._recheck_s = _FIRST_RECHECK_S
                self._ask(consumed)
            elif data:
                # An incomplete line remains, so poll the pipe with backoff. A write that fills a non-empty pipe blocks
                # without causing an epoll event (Linux: fs/pipe.c, pipe_write).
                self._set_timer(self._recheck_s, self._ask)
                self._recheck_s = min(self._recheck_s * 2, _LONGEST_RECHECK_S)

    def finish(self, done: Callable[[], None]) -> None:
        """Passes the data that is in the pipe now to the `take` callback, then stops reading and calls `done`.

        A process that keeps writing to the pipe cannot prolong this.
        """
        self._done = done
        if not _is_readable(self._fd):
            self.stop()
            return
        self._loop.forget(self._fd)
        self._set_timer(pipe_server.LAST_OUTPUT_S, self.stop)
        self._has_changed = True
        self._ask()

    def _take_last(self, data: bytes, unread: int) -> None:
        if self._has_changed:  # This response belongs to a request from before `finish`, so ask again.
            self._ask()
            return
        if self._remaining is None:
            self._remaining = unread
        if data:
            self._take(data, True)
            self._remaining -= len(data)
            self._ask(len(data))
        if not data or self._remaining <= 0:
            self.stop()

    def wait(self) -> None:
        """Blocks the event loop until `finish` has read the pipe's last output, or the time budget has run out.

        If the budget runs out, reading continues in the background.
        """
        while self._done is not None:
            now = time.monotonic()
            rested_at = max(OutputPipe._rested_at, now)
            allowed_s = _LONGEST_WAIT_S - (rested_at - now) * _WAIT_SHARE
            has_response = _is_readable(self._channel.fileno(), max(allowed_s, 0))
            OutputPipe._rested_at = rested_at + (time.monotonic() - now) / _WAIT_SHARE
            if not has_response:
                return
            self._on_response()

    def stop(self) -> None:
        """Stops reading the pipe, and calls the `done` callback if `finish` is in progress.

        Call this or `finish` before closing the pipe.
        """
        if self._timer is not None:
            self._timer.cancel()
        self._loop.forget(self._fd)
        self._loop.forget(self._channel.fileno())
        done, self._done = self._done, None
        if done is not None:
            done()
