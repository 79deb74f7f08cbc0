"""A single-threaded epoll loop with timers and idle callbacks."""

from __future__ import annotations

import heapq
import itertools
import select
import time
from collections import deque
from collections.abc import Callable

READ = select.EPOLLIN
WRITE = select.EPOLLOUT
EDGE_READ = select.EPOLLIN | select.EPOLLET
_MAX_EVENTS = 256
_IDLE_WAIT_S = 3600.0
_QUIET_AFTER_S = 0.002


class Timer:
    """A scheduled callback that can be cancelled."""

    __slots__ = ("action",)

    def __init__(self, action: Callable[[], None]) -> None:
        self.action: Callable[[], None] | None = action

    def cancel(self) -> None:
        """Cancels the callback."""
        self.action = None


class Loop:
    """A single-threaded epoll event loop. Exceptions from callbacks go to `on_error`, and the loop continues."""

    def __init__(self, on_error: Callable[[Exception], None]) -> None:
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[int], None]] = {}
        #: The descriptors that were passed to `forget` in this iteration. Their pending events are skipped, because a
        #: new descriptor may already have reused the number.
        self._forgotten: set[int] = set()
        #: A heap of (deadline, order of creation, timer). A cancelled timer stays until it reaches the top.
        self._timers: list[tuple[float, int, Timer]] = []
        self._order = itertools.count()
        self._soon: deque[Callable[[], None]] = deque()
        self._idle: deque[Callable[[], bool]] = deque()
        self._on_error = on_error
        self._running = False
        self._quiet_work_pending = True
        #: A callback for background work. After any activity, it runs whenever the loop has been idle for 2 ms, until
        #: it returns False.
        self.on_quiet: Callable[[], bool] | None = None
        #: The number of exceptions that callbacks have raised.
        self.failures = 0

    def watch(self, fd: int, handler: Callable[[int], None], events: int = READ) -> None:
        """Calls `handler` with the epoll event mask whenever the file descriptor `fd` is ready for `events`."""
        self._handlers[fd] = handler
        self._epoll.register(fd, events)

    def change(self, fd: int, events: int) -> None:
        """Changes the event mask of a watched descriptor."""
        self._epoll.modify(fd, events)

    def forget(self, fd: int) -> None:
        """Stops watching a descriptor. Call this before closing it."""
        if self._handlers.pop(fd, None) is not None:
            self._forgotten.add(fd)
            self._epoll.unregister(fd)

    def after(self, delay_s: float, action: Callable[[], None]) -> Timer:
        """Calls `action` once after `delay_s` seconds."""
        timer = Timer(action)
        heapq.heappush(self._timers, (time.monotonic() + delay_s, next(self._order), timer))
        return timer

    def soon(self, action: Callable[[], None]) -> None:
        """Schedules `action` for the end of this loop iteration, so that it does not delay a response to a client."""
        self._soon.append(action)

    def when_idle(self, step: Callable[[], bool]) -> None:
        """Schedules background work: `step` is called whenever the loop has no events, until it returns False."""
        if step not in self._idle:
            self._idle.append(step)

    def stop(self) -> None:
        """Makes `run` return after the current iteration."""
        self._running = False

    def run(self) -> None:
        """Handles events until `stop` is called."""
        self._running = True
        while self._running:
            self._run_once()

    def _run_once(self) -> None:
        events = self._epoll.poll(self._wait_s(), _MAX_EVENTS)
        self._forgotten.clear()
        for fd, flags in events:
            handler = self._handlers.get(fd)
            if handler is not None and fd not in self._forgotten:
                # `_guarded` is inlined here to avoid creating a closure per packet.
                try:
                    handler(flags)
                except Exception as failure:
                    self._report(failure)
        has_run_timer = self._run_due_timers()
        for _ in range(len(self._soon)):  # Callbacks that are added during this loop wait for the next iteration.
            self._guarded(self._soon.popleft())
        if not events and self._idle:
            step = self._idle.popleft()
            if self._guarded(step):
                self._idle.append(step)
        if self.on_quiet is None:
            return
        if events or has_run_timer:
            self._quiet_work_pending = True
        else:
            self._quiet_work_pending = bool(self._guarded(self.on_quiet))

    def _run_due_timers(self) -> bool:
        """Runs the callbacks of all timers that are due, and returns whether there were any."""
        has_run = False
        now = time.monotonic()
        while self._timers and self._timers[0][0] <= now:
            _, _, timer = heapq.heappop(self._timers)
            if timer.action is not None:
                has_run = True
                self._guarded(timer.action)
        return has_run

    def _wait_s(self) -> float:
        if self._soon or self._idle:
            return 0.0
        while self._timers and self._timers[0][2].action is None:
            heapq.heappop(self._timers)
        limit_s = _QUIET_AFTER_S if self.on_quiet is not None and self._quiet_work_pending else _IDLE_WAIT_S
        if self._timers:
            return max(0.0, min(limit_s, self._timers[0][0] - time.monotonic()))
        return limit_s

    def _guarded(self, action: Callable[[], object]) -> object:
        try:
            return action()
        except Exception as failure:
            self._report(failure)
            return None

    def _report(self, failure: Exception) -> None:
        self.failures += 1
        self._on_error(failure)

    def close(self) -> None:
        """Closes the epoll descriptor."""
        self._epoll.close()
