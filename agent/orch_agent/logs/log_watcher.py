"""Uses inotify to wake the readers that follow a log when the log changes."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from orch_kernel import KernelError, inotify
from orch_support import loggers

log = loggers.get("task")
#: The events to watch. A watch ends with its first event, so a task that writes faster than anyone reads does not keep
#: waking the agent.
_MASK = inotify.IN_MODIFY | inotify.IN_CREATE | inotify.IN_MOVED_TO | inotify.IN_ONESHOT


class LogWatcher:
    """Watches log directories for changes, on behalf of all readers that follow logs.

    They share one inotify instance, because the kernel allows only a few per user. The instance is open only while
    there are followers.
    """

    def __init__(self) -> None:
        self._fd = -1
        self._followers = 0
        self._changes: dict[int, asyncio.Future[bool]] = {}
        self._has_warned = False

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Registers a follower for the duration of a ``with`` block, in which it may call `next_change`.

        The inotify instance is closed when the last follower leaves.
        """
        self._followers += 1
        try:
            yield
        finally:
            self._followers -= 1
            if not self._followers and self._fd >= 0:
                asyncio.get_running_loop().remove_reader(self._fd)
                # Closing an inotify instance takes milliseconds, so it is done in a thread.
                asyncio.get_running_loop().run_in_executor(None, os.close, self._fd)
                self._fd = -1
                self._changes = {}

    def next_change(self, directory: Path) -> asyncio.Future[bool] | None:
        """Returns a future that completes at the next change in a log's directory. Followers of a log share it.

        Returns None if the directory cannot be watched, in which case the caller must poll.
        """
        loop = asyncio.get_running_loop()
        try:
            if self._fd < 0:
                self._fd = inotify.create()
                loop.add_reader(self._fd, self._read)
            # The directory may not exist yet, if the task is still waiting for its image.
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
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
