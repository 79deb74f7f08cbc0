"""Serves the Prometheus metrics of a manager or an agent over HTTP."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable, Iterable
from typing import Final

from prometheus_client import CollectorRegistry, Metric, start_http_server
from prometheus_client.registry import Collector

from orch_rpc.connection_limits import ConnectionLimiter
from orch_support import loggers

_log = loggers.get("metrics")
#: How long a scrape waits for the event loop.
SCRAPE_WAIT_S: Final = 5.0
_REQUEST_TIMEOUT_S: Final = 10.0


class LoopCollector(Collector):
    """Runs a collector that is not thread-safe on the event loop. Create it on that loop."""

    def __init__(self, collector: Collector) -> None:
        self._collector = collector
        self._loop = asyncio.get_running_loop()

    def collect(self) -> Iterable[Metric]:
        """Returns the metrics. Must be called from another thread."""
        return asyncio.run_coroutine_threadsafe(self._collect(), self._loop).result(SCRAPE_WAIT_S)

    async def _collect(self) -> list[Metric]:
        return list(self._collector.collect())


def serve_metrics(collector: Collector, address: str) -> Callable[[], None]:
    """Serves /metrics on ``host:port`` in a thread and returns a function that stops it.

    Must be called on the event loop. Stopping blocks for up to half a second.

    Raises:
        OSError: the address cannot be bound.
        ValueError: the port is not a number.
    """
    registry = CollectorRegistry()
    registry.register(collector)
    host, _, port = address.rpartition(":")
    server, thread = start_http_server(int(port), host.strip("[]") or "127.0.0.1", registry)
    server.socket.listen()  # The default backlog of 5 is too easy to fill.
    limiter = ConnectionLimiter(server.server_port)

    def on_accept(request: socket.socket, _address: object) -> bool:
        request.settimeout(_REQUEST_TIMEOUT_S)
        limiter.accepted()
        return True

    def on_error(_request: socket.socket, _address: object) -> None:
        _log.debug("metrics.scrape_failed", reason=sys.exception())

    server.verify_request = on_accept  # type: ignore[method-assign, assignment]
    server.handle_error = on_error  # type: ignore[method-assign, assignment]

    def stop() -> None:
        server.shutdown()
        server.server_close()
        thread.join(SCRAPE_WAIT_S)

    return stop
