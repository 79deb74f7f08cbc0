"""A browser's HTTP connection, with tight limits on its duration and data until it has signed in."""

import asyncio
from typing import override

from aiohttp import web

from orch_proto import defaults


class WebUiConnection(web.RequestHandler):
    """An aiohttp connection handler that aborts when the browser exceeds its allowed bytes or time.

    Args:
        server: handles the requests.
        host: the browser's IP address.
        deadline: the timeout around the task that owns the connection, which `allow` reschedules.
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
        """Sets how many more bytes the browser may send, and how many more seconds it may stay connected.

        Both may be infinite.
        """
        self._allowed_bytes = size
        if not self._deadline.expired() and not self.closed.is_set():
            self._deadline.reschedule(asyncio.get_running_loop().time() + seconds)

    @override
    def data_received(self, data: bytes) -> None:
        """Passes received data on to aiohttp, or aborts the connection if it exceeds the allowed bytes.

        The data is counted before aiohttp buffers or decompresses it.
        """
        self._allowed_bytes -= len(data)
        if self._allowed_bytes >= 0:
            super().data_received(data)
        elif self.transport is not None:
            self.transport.abort()

    @override
    def connection_lost(self, exc: BaseException | None) -> None:
        """Sets the `closed` event when the connection ends, which wakes the task that owns it."""
        super().connection_lost(exc)
        self.closed.set()
