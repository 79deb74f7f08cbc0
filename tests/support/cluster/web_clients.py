"""HTTPS clients for webapp.c. They verify certificates and never repeat a request.

All requests are POSTs, because proxies and clients may silently repeat a GET that failed.
"""

import http.client
import socket
import ssl
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from support.cluster.playground_driver import wait_for

#: Longer than the proxy queues a request.
TIMEOUT_S = 60.0


@dataclass(frozen=True)
class Response:
    """A response. The body from webapp.c is the head of the request as the task got it."""

    status: int
    headers: http.client.HTTPMessage
    body: str

    def seen(self, header: str) -> list[str]:
        """Returns the values of a request header as the task got them."""
        lines = (line.partition(": ") for line in self.body.splitlines())
        return [value for name, _, value in lines if name.lower() == header.lower()]


@cache
def _context(root: Path) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=root)


@dataclass(frozen=True)
class Site:
    """A host name at the address of one node, and the only root that the client trusts."""

    host: str
    address: str
    root: Path
    port: int = 443
    #: When the client gives up.
    timeout_s: float = TIMEOUT_S

    def connect(self) -> ssl.SSLSocket:
        with socket.create_connection((self.address, self.port), self.timeout_s) as plain:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return _context(self.root).wrap_socket(plain, server_hostname=self.host)

    def serial(self) -> str:
        """Returns the serial number of the certificate, or an empty string if there is no valid one."""
        try:
            with self.connect() as connection:
                return _serial(connection)
        except OSError:
            return ""

    def post(self, path: str = "/", body: bytes = b"x", headers: dict[str, str] | None = None) -> Response:
        """Sends one request on a new connection."""
        with closing(Connection(self)) as connection:
            return connection.post(path, body, headers)

    def curl(self, *options: str, path: str = "/") -> str:
        """Returns what curl prints. It must succeed."""
        address = f"[{self.address}]" if ":" in self.address else self.address
        command = ["curl", "--silent", "--show-error", "--fail", "--noproxy", "*", "--cacert", str(self.root)]
        command += ["--connect-to", f"{self.host}:443:{address}:{self.port}", *options, f"https://{self.host}{path}"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        assert result.returncode == 0, result.stderr
        return result.stdout


@dataclass(frozen=True)
class PublishedPort:
    """A port of one node that takes plain HTTP."""

    host: str
    address: str
    port: int

    def connect(self) -> socket.socket:
        return socket.create_connection((self.address, self.port), TIMEOUT_S)


def _serial(connection: ssl.SSLSocket) -> str:
    return str((connection.getpeercert() or {})["serialNumber"])


class Connection(http.client.HTTPConnection):
    """A persistent connection. After an error or a response that closes it, the next request opens another."""

    def __init__(self, site: Site | PublishedPort) -> None:
        super().__init__(site.host)
        self._site = site
        self.serial = ""

    def connect(self) -> None:
        self.sock = self._site.connect()
        if isinstance(self.sock, ssl.SSLSocket):
            self.serial = _serial(self.sock)

    def post(self, path: str = "/", body: bytes = b"x", headers: dict[str, str] | None = None) -> Response:
        try:
            self.request("POST", path, body, headers or {})
            with self.getresponse() as response:
                return Response(response.status, response.headers, response.read().decode())
        except BaseException:
            self.close()
            raise


@contextmanager
def open_websocket(site: Site, *, survives: bool = True) -> Iterator[None]:
    """Holds a WebSocket open during a block, and checks that it works before and, if it `survives`, after."""
    frame = b"\x81\x82\0\0\0\0hi"
    with site.connect() as connection:
        connection.sendall(
            f"GET / HTTP/1.1\r\nHost: {site.host}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n".encode()
        )
        assert connection.recv(4096).startswith(b"HTTP/1.1 101 ")
        connection.sendall(frame)
        assert connection.recv(4096) == frame
        yield
        if survives:
            connection.sendall(frame)
            assert connection.recv(4096) == frame, "the WebSocket was closed"


@dataclass
class Tally:
    """The outcome of every request of a load."""

    clients: int
    by_version: Counter[str] = field(default_factory=Counter)
    #: The serial numbers of the certificates that answered, by host.
    serials: dict[str, set[str]] = field(default_factory=dict)
    #: The time of day, the site, and what happened.
    failures: list[str] = field(default_factory=list)
    #: By the monotonic clock.
    last_failure_s: float = 0.0
    slowest_s: float = 0.0
    lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def sent(self) -> int:
        with self.lock:
            return self.by_version.total() + len(self.failures)

    def wait_for_more(self, count: int) -> None:
        """Waits until that many further requests have been answered or have failed."""
        target = self.sent + count
        wait_for(lambda: self.sent >= target, f"{count} more requests", TIMEOUT_S + count / 100)

    def __str__(self) -> str:
        summary = f"{len(self.failures)} of {self.sent} lost by {self.clients} clients, slowest {self.slowest_s:.2f} s"
        return "\n  ".join([summary, *self.failures[:20]])


@contextmanager
def posting(
    sites: Iterable[Site | PublishedPort], *, pause_s: float = 0.01, work_ms: int = 10, reconnect: bool = False
) -> Iterator[Tally]:
    """Runs one client for each site during a block, and a little before and after. Any status but 200 is a failure.

    Args:
        sites: where to send requests; repeat a site for more clients.
        pause_s: how long a client is idle after each response.
        work_ms: how long the task takes for a request, so that some are always in flight.
        reconnect: whether each request has a new connection, and so checks the certificate.
    """
    sites = list(sites)
    tally, over = Tally(len(sites)), threading.Event()

    def request(site: Site | PublishedPort, connection: Connection) -> None:
        started_s = time.monotonic()
        try:
            response = connection.post(headers={"Sleep": str(work_ms)})
            failure = "" if response.status == 200 else f"status {response.status}"
        except (OSError, http.client.HTTPException) as error:
            failure = repr(error)
        took_s = time.monotonic() - started_s
        with tally.lock:
            tally.slowest_s = max(tally.slowest_s, took_s)
            if failure:
                tally.last_failure_s = started_s + took_s
                tally.failures.append(f"{time.strftime('%T')} {site.host} at {site.address}: {failure}, {took_s:.2f} s")
            else:
                tally.by_version[response.headers["Version"]] += 1
                tally.serials.setdefault(site.host, set()).add(connection.serial)

    def client(index: int, site: Site | PublishedPort) -> None:
        with closing(Connection(site)) as connection:
            over.wait(pause_s * index / len(sites))
            while not over.is_set():
                request(site, connection)
                if reconnect:
                    connection.close()
                over.wait(pause_s)

    with ThreadPoolExecutor(len(sites)) as threads:
        clients = [threads.submit(client, *each) for each in enumerate(sites)]
        try:
            tally.wait_for_more(len(sites))
            yield tally
            tally.wait_for_more(len(sites))
        finally:
            over.set()
    for each in clients:
        each.result()
