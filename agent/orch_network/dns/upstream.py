"""Forwards queries for external names to upstream DNS servers.

Each query gets a new socket and a random ID, which makes responses hard to forge. Servers are tried in order, and the
number of queries in flight is limited.
"""

# pathlib is avoided to save memory.
# ruff: noqa: PTH116, PTH123

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum

from orch_kernel import KernelError
from orch_kernel.loop import READ, WRITE, Loop, Timer
from orch_network import limits
from orch_network.addresses import parse_address
from orch_network.dns import message
from orch_network.dns.message import Query
from orch_network.dns.shares import FairShares, Requester
from orch_network.errors import InvalidRequest


class Outcome(StrEnum):
    """The result of forwarding a DNS query to the upstream servers. The values are labels of the query counter."""

    FORWARDED = "forwarded"
    FORWARDED_FAILURE = "forwarded_failure"
    TIMEOUT = "timeout"
    OVERLOAD = "overload"
    NO_UPSTREAM = "no_upstream"


#: The callback for a forwarded query. It is called once, with the response (which carries the client's ID) or None, and
#: with the outcome.
type Reply = Callable[[bytes | None, Outcome], None]
_REREAD_EVERY_S = 5.0
_DNS_PORT = 53


def parse_resolv_conf(text: str) -> tuple[str, ...]:
    """Returns the first three name servers in a resolv.conf(5), including any zone ID as in fe80::1%eth0."""
    servers = []
    for line in text.splitlines():
        words = line.split("#", 1)[0].split(";", 1)[0].split()
        if len(words) >= 2 and words[0] == "nameserver":
            try:
                parse_address(words[1].partition("%")[0], "nameserver")
            except InvalidRequest:
                continue
            servers.append(words[1])
    return tuple(servers[: limits.DNS_MAX_SERVERS])


@dataclass(frozen=True, slots=True)
class UpstreamServers:
    """The upstream DNS servers for a query, and a function that opens sockets in the namespace that reaches them."""

    addresses: tuple[str, ...]
    open_socket: Callable[[int, int], socket.socket] = socket.socket


class Upstream:
    """The forwarder that sends queries for external names to upstream DNS servers.

    It reads the node's name servers from resolv.conf, and reloads that file when it changes.
    """

    def __init__(self, loop: Loop, resolv_conf: str, port: int = _DNS_PORT) -> None:
        self._loop = loop
        self._path = resolv_conf
        self._port = port
        self._stamp: tuple[int, int] | None = None
        self._servers: tuple[str, ...] = ()
        self._in_flight = FairShares(limits.DNS_MAX_IN_FLIGHT, limits.DNS_MAX_IN_FLIGHT_PER_TASK)
        self._reread_at_s = 0.0

    @property
    def servers(self) -> tuple[str, ...]:
        """The addresses of the name servers in the node's resolv.conf.

        The file is checked for changes at most every 5 s.
        """
        if time.monotonic() < self._reread_at_s:
            return self._servers
        self._reread_at_s = time.monotonic() + _REREAD_EVERY_S
        try:
            status = os.stat(self._path)
            stamp = (status.st_mtime_ns, status.st_ino)
            if stamp != self._stamp:
                with open(self._path, encoding="utf-8", errors="replace") as file:
                    self._servers = parse_resolv_conf(file.read(1 << 16))
                self._stamp = stamp
        except OSError:
            self._servers = ()
            self._stamp = None
        return self._servers

    def forward(
        self, requester: Requester, servers: UpstreamServers, query: Query, data: bytes, reply: Reply, *, over_tcp: bool
    ) -> None:
        """Forwards a query to the upstream servers, and calls ``reply`` with the response and the outcome.

        ``reply`` is called immediately, without a response, if there are no servers or too many queries are in flight.
        """
        if not servers.addresses:
            reply(None, Outcome.NO_UPSTREAM)
            return
        if not self._in_flight.make_room(requester):
            reply(None, Outcome.OVERLOAD)
            return

        def finished(response: bytes | None, outcome: Outcome) -> None:
            self._in_flight.release(requester, exchange.preempt)
            reply(response, outcome)

        exchange = _Exchange(self._loop, servers, self._port, query, data=data, reply=finished, over_tcp=over_tcp)
        self._in_flight.take(requester, exchange.preempt)
        exchange.start()


@dataclass(slots=True)
class _TcpBuffers:
    """The send and receive buffers of a TCP exchange."""

    outgoing: bytes
    received: bytearray


class _Exchange:
    """One forwarded DNS query, which is sent to each upstream server in turn until a server gives a usable answer."""

    def __init__(
        self,
        loop: Loop,
        servers: UpstreamServers,
        port: int,
        query: Query,
        *,
        data: bytes,
        reply: Reply,
        over_tcp: bool,
    ) -> None:
        self._loop = loop
        self._servers = list(servers.addresses)
        self._open_socket = servers.open_socket
        self._port = port
        self._query = query
        self._id = int.from_bytes(os.urandom(2), "big")
        self._data = message.with_id(data, self._id)
        self._reply = reply
        self._by_tcp = over_tcp
        self._fallback: bytes | None = None
        self._socket: socket.socket | None = None
        self._timer: Timer | None = None
        self._tcp = _TcpBuffers(b"", bytearray())

    def start(self) -> None:
        """Sends the query to the next upstream server, abandoning any attempt in progress.

        If no server is left, it replies with the last error response that a server gave, or else reports a timeout.
        """
        self._close()
        if not self._servers:
            if self._fallback is not None:
                self._reply(message.with_id(self._fallback, self._query.id), Outcome.FORWARDED_FAILURE)
            else:
                self._reply(None, Outcome.TIMEOUT)
            return
        server = self._servers.pop(0)
        kind = socket.SOCK_STREAM if self._by_tcp else socket.SOCK_DGRAM
        self._timer = self._loop.after(limits.DNS_UPSTREAM_TIMEOUT_S, self.start)
        try:
            family = socket.AF_INET6 if ":" in server else socket.AF_INET
            self._socket = self._open_socket(family, kind | socket.SOCK_NONBLOCK)
            if self._by_tcp:
                self._tcp = _TcpBuffers(len(self._data).to_bytes(2, "big") + self._data, bytearray())
                self._socket.connect_ex((server, self._port))
                self._loop.watch(self._socket.fileno(), self._on_tcp, WRITE)
            else:
                self._socket.connect((server, self._port))
                self._socket.send(self._data)
                self._loop.watch(self._socket.fileno(), self._on_udp)
        except OSError, KernelError:
            self.start()

    def preempt(self) -> None:
        """Aborts the forwarded query with the outcome OVERLOAD, to make room for another task's query."""
        self._close()
        self._reply(None, Outcome.OVERLOAD)

    def _close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._socket is not None:
            self._loop.forget(self._socket.fileno())
            self._socket.close()
            self._socket = None

    def _on_udp(self, _events: int) -> None:
        assert self._socket is not None
        try:
            data = self._socket.recv(65_535)
        except BlockingIOError:
            return
        except OSError:
            # The error is usually ECONNREFUSED, so try the next server.
            self.start()
            return
        self._handle_response(data)

    def _on_tcp(self, events: int) -> None:
        assert self._socket is not None
        try:
            if events & WRITE and self._tcp.outgoing:
                sent = self._socket.send(self._tcp.outgoing)
                self._tcp.outgoing = self._tcp.outgoing[sent:]
                if not self._tcp.outgoing:
                    self._loop.change(self._socket.fileno(), READ)
                return
            chunk = self._socket.recv(65_537)
        except BlockingIOError:
            return
        except OSError:
            self.start()
            return
        received = self._tcp.received
        received += chunk
        end = 2 + int.from_bytes(received[:2], "big")  # over TCP, a message has a two-byte length prefix
        if len(received) >= end:
            answer = bytes(received[2:end])
            if message.answers_query(answer, self._id, self._query.question):
                self._handle_response(answer)
            else:
                self.start()  # try the next server, because only one response is read per connection
        elif not chunk:
            self.start()

    def _handle_response(self, data: bytes) -> None:
        if not message.answers_query(data, self._id, self._query.question):
            return  # unrelated packet: keep waiting until the timeout
        if message.rcode_of(data) in (message.SERVFAIL, message.REFUSED, message.NOTIMP):
            self._fallback = data  # the client gets this error if no other server gives a better answer
            self.start()
            return
        self._close()
        self._reply(message.with_id(data, self._query.id), Outcome.FORWARDED)
