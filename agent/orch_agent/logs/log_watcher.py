"""Tells the followers of logs when there is something to read."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from orch_kernel import KernelError, inotify
from orch_support import loggers

log = loggers.get("task")
#: A watch ends with its first event, so a task that writes faster than anyone reads does not keep waking the agent.
_MASK = inotify.IN_MODIFY | inotify.IN_CREATE | inotify.IN_MOVED_TO | inotify.IN_ONESHOT


class LogWatcher:
    """Shares one inotify instance among all followers, because a user has few. It is open while there are followers."""

    def __init__(self) -> None:
        self._fd = -1
        self._followers = 0
        self._changes: dict[int, asyncio.Future[bool]] = {}
        self._has_warned = False

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Must be entered for as long as `next_change` is used."""
        self._followers += 1
        try:
            yield
        finally:
            self._followers -= 1
            if not self._followers and self._fd >= 0:
                asyncio.get_running_loop().remove_reader(self._fd)
                asyncio.get_running_loop().run_in_executor(None, os.close, self._fd)  # takes milliseconds
                self._fd = -1
                self._changes = {}

    def next_change(self, directory: Path) -> asyncio.Future[bool] | None:
        """Returns a shared future for the next change in a log's directory, or None if the caller has to poll."""
        loop = asyncio.get_running_loop()
        try:
            if self._fd < 0:
                self._fd = inotify.create()
                loop.add_reader(self._fd, self._read)
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)  # The task may still be waiting for its image.
            return self._changes.setdefault(inotify.add_watch(self._fd, str(directory), _MASK), loop.create_future())
        except (KernelError, OSError) as error:
            if not self._has_warned:
                log.warning("logs.not_watched", why=str(error), then="polling; check the limits in fs.inotify")
            self._has_warned = True
            return None

    def _read(self) -> None:
        watches = inotify.read_watches(self._fd)
        if inotify.OVERFLOW in watches:  # Events were lost, so any log may have changed.
            watches = set(self._changes)
        for watch in watches & self._changes.keys():
            self._changes.pop(watch).set_result(True)
