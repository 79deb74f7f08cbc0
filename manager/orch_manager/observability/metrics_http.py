"""Serves /metrics over HTTP. It runs on the event loop because the store is not thread-safe."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder

from orch_rpc.connection_limits import ConnectionLimiter
from orch_support import loggers

_log = loggers.get("metrics")
_REQUEST_TIMEOUT_S: Final = 10.0
_MAX_HEADERS: Final = 100


class MetricsServer:
    """A minimal HTTP server for /metrics.

    Args:
        registry: the metrics to expose.
        address: an address such as "127.0.0.1:9324", or an empty string to disable the server.
    """

    def __init__(self, registry: CollectorRegistry, address: str) -> None:
        self._registry = registry
        self._address = address
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Starts listening. A failure is logged and does not stop the manager."""
        if not self._address:
            return
        host, _, port = self._address.rpartition(":")
        try:
            serve = partial(self._serve, ConnectionLimiter(int(port)))
            self._server = await asyncio.start_server(serve, host.strip("[]"), int(port), limit=16 * 1024)
        except (OSError, ValueError) as error:
            _log.error("metrics.listen_failed", address=self._address, reason=error)

    async def stop(self) -> None:
        """Stops listening."""
        if self._server is not None:
            self._server.close()

    async def _serve(
        self, limiter: ConnectionLimiter, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        limiter.accepted()
        try:
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                request = (await reader.readline()).decode("latin-1").split(" ")
                headers: dict[str, str] = {}
                for _ in range(_MAX_HEADERS):
                    name, colon, value = (await reader.readline()).decode("latin-1").partition(":")
                    if not colon:
                        break
                    if name.strip().lower() == "accept":
                        headers["accept"] = value.strip()
                writer.write(self._answer(request, headers))
                await writer.drain()
        except (TimeoutError, OSError, ValueError, asyncio.LimitOverrunError) as error:
            _log.debug("metrics.scrape_failed", reason=error)
        finally:
            writer.close()

    def _answer(self, request: list[str], headers: dict[str, str]) -> bytes:
        if len(request) < 2 or request[0] not in ("GET", "HEAD"):
            return _response("405 Method Not Allowed", "text/plain", b"only GET and HEAD are supported\n")
        if request[1].partition("?")[0] != "/metrics":
            return _response("404 Not Found", "text/plain", b"metrics are at /metrics\n")
        encode, content_type = choose_encoder(headers.get("accept", ""))
        body = encode(self._registry)
        return _response("200 OK", content_type, body if request[0] == "GET" else b"")


def _response(status: str, content_type: str, body: bytes) -> bytes:
    head = (
        f"HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode("latin-1") + body
