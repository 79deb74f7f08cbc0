"""Serves the Prometheus metrics of a manager or an agent over HTTP."""

import asyncio
import io
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from socketserver import TCPServer, ThreadingMixIn
from typing import Final, override
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, Metric, make_wsgi_app
from prometheus_client.registry import Collector

from orch_rpc.connection_limits import ConnectionLimiter
from orch_support import loggers

_log = loggers.get("metrics")
#: How long a scrape waits for the event loop.
SCRAPE_WAIT_S: Final = 5.0
_REQUEST_BYTES: Final = 16 * 1024
#: How often `serve_forever` polls for a shutdown request. The interval is huge because stopping wakes the server
#: anyway.
_POLL_S: Final = 24 * 3600


class _RequestHandler(WSGIRequestHandler):
    """An HTTP request handler that reads at most `_REQUEST_BYTES` of a request's head, and ignores the rest.

    The standard handler would buffer and parse up to 6 MiB of headers.
    """

    timeout = 10.0

    @override
    def handle(self) -> None:
        head = b""
        while (line := self.rfile.readline(_REQUEST_BYTES - len(head))).strip():
            head += line
        self.rfile.close()
        self.rfile = io.BytesIO(head)
        super().handle()

    @override
    def log_message(self, *_: object, **__: object) -> None:
        pass


class _Server(ThreadingMixIn, WSGIServer):
    """A threaded WSGI server for the metrics, which skips the DNS lookup of its own name when it binds.

    The standard server makes that lookup, which takes seconds if the DNS server does not respond.
    """

    daemon_threads = True
    request_queue_size = 128  # The default of 5 is too easy to fill.

    def __init__(self, host: str, port: int) -> None:
        self.address_family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        super().__init__((host, port), _RequestHandler)

    @override
    def server_bind(self) -> None:
        TCPServer.server_bind(self)
        self.server_name, self.server_port = self.socket.getsockname()[:2]
        self.setup_environ()


class LoopCollector(Collector):
    """A Prometheus collector that runs another collector, which is not thread-safe, on the event loop.

    It must be created on that loop.

    Args:
        collector: the collector to run. It must be quick, because it blocks the loop.
        more: an async function that returns further metrics, which take too long to collect on the loop.
    """

    def __init__(self, collector: Collector, more: Callable[[], Awaitable[list[Metric]]] | None = None) -> None:
        self._collector = collector
        self._more = more
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._latest: Future[list[Metric]] | None = None

    @override
    def collect(self) -> Iterable[Metric]:
        """Collects the metrics on the event loop and waits for them. Must not be called from the loop's thread."""
        with self._lock:  # Waiting scrapes share one collection, so that a flood cannot stall the loop.
            if self._latest is None or self._latest.done():
                self._latest = asyncio.run_coroutine_threadsafe(self._collect(), self._loop)
        return self._latest.result(SCRAPE_WAIT_S)

    async def _collect(self) -> list[Metric]:
        metrics = list(self._collector.collect())
        if self._more:
            metrics += await self._more()
        return metrics


def serve_metrics(collector: Collector, address: str) -> Callable[[], None]:
    """Serves /metrics on ``host:port`` in a thread and returns a function that stops it.

    Must be called on the event loop.

    Raises:
        OSError: the address cannot be bound.
        ValueError: the port is not a number.
    """
    registry = CollectorRegistry()
    registry.register(collector)
    host, _, port = address.rpartition(":")
    server = _Server(host.strip("[]") or "127.0.0.1", int(port))
    server.set_app(make_wsgi_app(registry))
    limiter = ConnectionLimiter(server.server_port)

    def on_accept(_request: socket.socket, _address: object) -> bool:
        limiter.accepted()
        return True

    def on_error(_request: socket.socket, _address: object) -> None:
        _log.debug("metrics.scrape_failed", reason=sys.exception())

    server.verify_request = on_accept  # type: ignore[method-assign, assignment]
    server.handle_error = on_error  # type: ignore[method-assign, assignment]
    thread = threading.Thread(target=server.serve_forever, args=(_POLL_S,), name="metrics", daemon=True)
    thread.start()

    def stop() -> None:
        server.socket.shutdown(socket.SHUT_RDWR)  # wakes the thread
        server.shutdown()
        server.server_close()
        thread.join(SCRAPE_WAIT_S)

    return stop
