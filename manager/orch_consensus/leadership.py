"""Broadcasts a datastore's leadership changes to the parts of the manager that watch them."""

import asyncio
from collections.abc import AsyncIterator

from orch_consensus.datastore import LeadershipChange


class LeadershipFeed:
    """Broadcasts the latest leadership change to any number of watchers, without per-watcher state."""

    def __init__(self) -> None:
        self._latest: LeadershipChange | None = None
        self._closed = False
        self._changed = asyncio.Event()

    def publish(self, change: LeadershipChange) -> None:
        """Publishes a change to all watchers."""
        self._latest = change
        self._wake()

    def close(self) -> None:
        """Ends every watch after it has seen the latest change."""
        self._closed = True
        self._wake()

    async def watch(self) -> AsyncIterator[LeadershipChange]:
        """Yields the latest change and then each new one. A slow watcher skips to the latest."""
        seen: LeadershipChange | None = None
        while True:
            changed = self._changed
            if self._latest is not None and self._latest is not seen:
                seen = self._latest
                yield seen
            elif self._closed:
                return
            else:
                await changed.wait()

    def _wake(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()
