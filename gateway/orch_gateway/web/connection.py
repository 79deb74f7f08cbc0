"""A browser's connection, which gets little time and memory until it has signed in."""

from __future__ import annotations

import asyncio

from aiohttp import web

from orch_proto import defaults


class WebUiConnection(web.RequestHandler):
    """Closes itself when its peer sends more than it was allowed.

    Args:
        server: handles the requests.
        host: the peer's IP address.
        deadline: ends the task that owns the connection.
    """

    def __init__(self, server: web.Server, host: str, deadline: asyncio.Timeout) -> None:
        loop = asyncio.get_running_loop()
        super().__init__(server, loop=loop, access_log=None, auto_decompress=False)  # type: ignore[arg-type]
        self.host = host
        self.closed = asyncio.Event()
        self._deadline = deadline
        self._allowed_bytes: float = 0
        self.allow()

    def allow(
        self, size: float = defaults.WEB_UI_REQUEST_BYTES, seconds: float = defaults.WEB_UI_REQUEST_MS / 1000
    ) -> None:
        """Sets how much more the peer may send, and for how long it may stay. Both may be infinite."""
        self._allowed_bytes = size
        if not self._deadline.expired() and not self.closed.is_set():
            self._deadline.reschedule(asyncio.get_running_loop().time() + seconds)

    def data_received(self, data: bytes) -> None:
        """Counts the data before aiohttp buffers or decompresses it."""
        self._allowed_bytes -= len(data)
        if self._allowed_bytes >= 0:
            super().data_received(data)
        elif self.transport is not None:
            self.transport.abort()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Tells the owner."""
        super().connection_lost(exc)
        self.closed.set()
