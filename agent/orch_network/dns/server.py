"""The DNS server that answers every task's queries at 127.0.0.11.

Each task has its own sockets, so the receiving socket identifies the task. `DnsServer.answer` builds the responses.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from orch_kernel.loop import Loop, Timer
from orch_network import limits
from orch_network.counters import Counters
from orch_network.datapath.task_namespace import ResolverSockets
from orch_network.dns import message, zone
from orch_network.dns.cache import DnsCache
from orch_network.dns.message import CLASS_ANY, CLASS_IN, Query, Records
from orch_network.dns.shares import FairShares, Requester
from orch_network.dns.upstream import Outcome, Upstream, UpstreamServers

#: The number of UDP queries that are read for one stack in one iteration of the event loop. Once a stack has used up
#: this budget, only one query is read from each of its remaining tasks.
_UDP_BURST = 32
_QUERY_BYTES = 65_535
#: The size of the largest query that is accepted over TCP.
_TCP_QUERY_BYTES = 8 * 1024


@dataclass(slots=True)
class DnsView:
    """The DNS configuration of one task: the zones that it can see, and where its other queries are forwarded.

    ``zones`` are in search order. ``may_forward`` says whether the task may use the node's name servers, which it may
    not if all its networks are internal.
    """

    task_id: str
    zones: Sequence[zone.Zone]
    may_forward: bool
    #: The task's own name servers, if it has any.
    own_servers: tuple[str, ...]
    #: Opens a socket in the task's namespace.
    open_socket: Callable[[int, int], socket.socket]
    #: Returns whether the task has its own tunnel, such as a VPN, that queries to these servers must go through.
    uses_tunnel: Callable[[Sequence[str]], bool]
    stack_id: str = ""
    cache: DnsCache = field(init=False)

    def __post_init__(self) -> None:
        self.cache = DnsCache(self.zones)

    @property
    def requester(self) -> Requester:
        """The task and its stack, against which its queries and connections count when the node's limits are shared."""
        return Requester(self.stack_id, self.task_id)


@dataclass(slots=True, eq=False)
class _TaskState:
    view: DnsView
    sockets: ResolverSockets
    connections: set[_TcpConnection] = field(default_factory=set)


@dataclass(slots=True)
class _LocalAnswer:
    response: bytes
    #: The label for the query counter.
    outcome: str
    #: The number of address records in the response that are rotated for round-robin DNS.
    round_robin_count: int = 1
    is_cacheable: bool = True


class DnsServer:
    """The DNS server for all tasks on the node."""

    def __init__(self, loop: Loop, upstream: Upstream, counters: Counters) -> None:
        self._loop = loop
        self._upstream = upstream
        self._counters = counters
        self._served: dict[str, _TaskState] = {}
        self._rotation = 0
        self._buffer = bytearray(_QUERY_BYTES)
        self._view = memoryview(self._buffer)
        self._reads_in_iteration: Counter[str] = Counter()
        self.tcp_connections = FairShares(limits.DNS_MAX_TCP, limits.DNS_MAX_TCP_PER_TASK)

    def serve(self, view: DnsView, sockets: ResolverSockets) -> None:
        """Starts answering the DNS queries that arrive on a task's sockets, and takes ownership of the sockets."""
        served = _TaskState(view, sockets)
        self._served[view.task_id] = served
        self._loop.watch(sockets.udp.fileno(), lambda _events: self._on_udp(served))
        self._loop.watch(sockets.tcp.fileno(), lambda _events: self._on_accept(served))

    def sockets_of(self, task_id: str) -> ResolverSockets | None:
        """Returns a task's DNS sockets, or None if this server is not answering the task's queries."""
        served = self._served.get(task_id)
        return served.sockets if served is not None else None

    def stop(self, task_id: str) -> None:
        """Stops answering a task's DNS queries, and closes its sockets, which keep its namespace alive."""
        served = self._served.pop(task_id, None)
        if served is None:
            return
        for connection in list(served.connections):
            connection.close()
        self._loop.forget(served.sockets.udp.fileno())
        self._loop.forget(served.sockets.tcp.fileno())
        served.sockets.close()

    # ---- UDP -------------------------------------------------------------------------------------------------------
    def _on_udp(self, served: _TaskState) -> None:
        udp = served.sockets.udp
        stack_id = served.view.stack_id
        if not self._reads_in_iteration:
            self._loop.soon(self._reads_in_iteration.clear)
        for _ in range(max(1, _UDP_BURST - self._reads_in_iteration[stack_id])):
            self._reads_in_iteration[stack_id] += 1
            try:
                size, client = udp.recvfrom_into(self._buffer)
            except BlockingIOError:
                return
            except OSError:
                # An earlier response could not be delivered. The kernel reports that once, on the next read.
                self._counters.dns("send_failed")
                continue
            data = bytes(self._view[:size])
            cached = served.view.cache.find(data, self._rotation)
            if cached is None:
                self.answer(served.view, data, partial(self._send_udp, udp, client), over_tcp=False)
                continue
            response, outcome = cached
            self._rotation += 1
            self._counters.dns(outcome)
            self._send_udp(udp, client, response)

    def _send_udp(self, udp: socket.socket, client: tuple[str, int], response: bytes) -> None:
        try:
            udp.sendto(response, client)
        except OSError:
            self._counters.dns("send_failed")

    # ---- TCP -------------------------------------------------------------------------------------------------------
    def _on_accept(self, served: _TaskState) -> None:
        try:
            client, _ = served.sockets.tcp.accept()
        except OSError:
            return
        if not self.tcp_connections.make_room(served.view.requester):
            self._counters.dns("overload")
            client.close()
            return
        client.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        _TcpConnection(self, self._loop, served, client)

    # ---- answers ---------------------------------------------------------------------------------------------------
    def answer(self, view: DnsView, data: bytes, send: Callable[[bytes], None], *, over_tcp: bool) -> None:
        """Answers one DNS query from the task's zones, or forwards it to the upstream servers if the name is not local.

        ``send`` is called with the response at most once, either immediately or when the forwarding has finished. A
        malformed query gets no response.
        """
        try:
            query = message.parse_query(data)
        except message.MalformedMessage:
            self._counters.dns("malformed")
            return
        limit = _QUERY_BYTES if over_tcp else None
        local = self._answer_locally(view, query, limit)
        if local is not None:
            self._counters.dns(local.outcome)
            if local.is_cacheable and not over_tcp:  # only UDP is cached, as a TCP response may be too large
                view.cache.put(query, data, local.response, local.outcome, local.round_robin_count)
            send(local.response)
            return

        def reply(response: bytes | None, outcome: Outcome) -> None:
            self._counters.dns(outcome)
            if response is None:
                is_unknown = outcome is Outcome.NO_UPSTREAM
            else:
                is_unknown = message.rcode_of(response) == message.NXDOMAIN
            if is_unknown and "." not in query.name:
                # A task may get this single-label name at any moment. Replace the upstream answer with one that has no
                # SOA record, so that clients do not cache it (RFC 2308, 5).
                response = message.build_answer(query, message.NXDOMAIN, limit_bytes=limit)
            send(response or message.build_answer(query, message.SERVFAIL, limit_bytes=limit))

        if view.may_forward or view.own_servers:
            self._upstream.forward(view.requester, self._servers_of(view), query, data, reply, over_tcp=over_tcp)
        else:
            self._counters.dns("not_forwarded")
            send(message.build_answer(query, message.NXDOMAIN, limit_bytes=limit))

    def _servers_of(self, view: DnsView) -> UpstreamServers:
        if view.own_servers:
            return UpstreamServers(view.own_servers, view.open_socket)
        servers = self._upstream.servers
        if not (servers and view.uses_tunnel(servers)):
            return UpstreamServers(servers)
        # The query must be sent from inside the task's namespace, where a loopback address does not reach the node's
        # resolver.
        reachable = tuple(server for server in servers if not server.startswith(("127.", "::1")))
        return UpstreamServers(reachable, view.open_socket)

    def _answer_locally(self, view: DnsView, query: Query, limit: int | None) -> _LocalAnswer | None:
        """Builds the response to a query from the task's zones, or an error response if the query is unsupported.

        Returns None if the name is not in any of the zones, so that the query must be forwarded.
        """
        rcode = _error_rcode(query)
        if rcode:
            return _LocalAnswer(message.build_answer(query, rcode, limit_bytes=limit), "refused", is_cacheable=False)
        if query.kind == message.TYPE_PTR:
            address = message.reverse_address(query.name)
            names = zone.reverse(view.zones, address) if address is not None else ()
            if not names:
                return None
            records = Records(message.TYPE_PTR, [message.encode_name(name) for name in names], limits.DNS_TTL_S)
            return _LocalAnswer(message.build_answer(query, message.NOERROR, records, limit_bytes=limit), "local")
        addresses = zone.lookup(view.zones, query.name, view.stack_id, view.task_id)
        if addresses is None:
            return self._answer_srv(view, query, limit) if query.name.startswith("_") else None
        wants_ipv6 = query.kind == message.TYPE_AAAA or (query.kind == message.TYPE_ANY and not addresses.ipv4)
        kind, found = (message.TYPE_AAAA, addresses.ipv6) if wants_ipv6 else (message.TYPE_A, addresses.ipv4)
        if not found or query.kind not in (kind, message.TYPE_ANY):
            # The name exists but has no record of this type. Reply with NODATA instead of forwarding.
            return _LocalAnswer(message.build_answer(query, message.NOERROR, limit_bytes=limit), "local_empty")
        self._rotation += 1
        records = Records(kind, zone.rotated(found, self._rotation), limits.DNS_TTL_S)
        return _LocalAnswer(
            message.build_answer(query, message.NOERROR, records, limit_bytes=limit), "local", len(found)
        )

    @staticmethod
    def _answer_srv(view: DnsView, query: Query, limit: int | None) -> _LocalAnswer | None:
        """Builds the response to a query for an SRV name, ``_PORT._PROTOCOL.SERVICE``, from the task's zones.

        Returns None if the service is unknown. An unknown port name, or a service without healthy tasks, gets NXDOMAIN.
        """
        found = zone.srv_targets(view.zones, query.name, view.stack_id)
        if found is None:
            return None
        if not found:
            return _LocalAnswer(message.build_answer(query, message.NXDOMAIN, limit_bytes=limit), "local_empty")
        if query.kind not in (message.TYPE_SRV, message.TYPE_ANY):
            return _LocalAnswer(message.build_answer(query, message.NOERROR, limit_bytes=limit), "local_empty")
        data, additional = [], []
        for server in found:
            name = message.encode_name(server.name)
            data.append(message.encode_srv(server.port, name))
            for kind, addresses in zip((message.TYPE_A, message.TYPE_AAAA), server.addresses, strict=True):
                additional += [message.encode_record(name, kind, address, limits.DNS_TTL_S) for address in addresses]
        records = Records(message.TYPE_SRV, data, limits.DNS_TTL_S, additional)
        return _LocalAnswer(message.build_answer(query, message.NOERROR, records, limit_bytes=limit), "local")


def _error_rcode(query: Query) -> int:
    """Returns the response code for an unsupported query, or 0 if the query is supported."""
    if query.edns_version:
        return message.BADVERS
    if query.opcode != 0:
        return message.NOTIMP
    return message.REFUSED if query.klass not in (CLASS_IN, CLASS_ANY) else 0


class _TcpConnection:
    """A task's TCP connection to the DNS server.

    Responses are sent in the order in which they become ready, which may differ from the order of the queries (RFC
    7766, 6.2.1.1).
    """

    def __init__(self, resolver: DnsServer, loop: Loop, served: _TaskState, client: socket.socket) -> None:
        self._resolver = resolver
        self._loop = loop
        self._served = served
        self._socket = client
        self._received = bytearray()
        self._closed = False
        served.connections.add(self)
        resolver.tcp_connections.take(served.view.requester, self.close)
        loop.watch(client.fileno(), self._on_ready)
        self._last_read_at = time.monotonic()
        self._timer: Timer = loop.after(limits.DNS_TCP_IDLE_S, self._close_if_idle)

    def close(self) -> None:
        """Closes the connection."""
        if self._closed:
            return
        self._closed = True
        self._timer.cancel()
        self._served.connections.discard(self)
        self._resolver.tcp_connections.release(self._served.view.requester, self.close)
        self._loop.forget(self._socket.fileno())
        self._socket.close()

    def _close_if_idle(self) -> None:
        remaining_s = self._last_read_at + limits.DNS_TCP_IDLE_S - time.monotonic()
        if remaining_s > 0:
            self._timer = self._loop.after(remaining_s, self._close_if_idle)
        else:
            self.close()

    def _missing_bytes(self) -> int:
        """Returns how many more bytes must be read from the TCP connection to complete the next DNS query.

        While the query's two-byte length prefix is incomplete, only the rest of that prefix is counted.
        """
        length = int.from_bytes(self._received[:2], "big") if len(self._received) >= 2 else 0
        return 2 + length - len(self._received)

    def _on_ready(self, _events: int) -> None:
        """Reads from the TCP connection, and answers the query once it is complete.

        Each call reads at most one query, so that a client which pipelines many queries cannot starve other clients.
        """
        try:
            chunk = self._socket.recv(self._missing_bytes())
        except BlockingIOError:
            return
        except OSError:
            self.close()
            return
        if not chunk:
            self.close()
            return
        self._last_read_at = time.monotonic()
        self._received += chunk
        missing = self._missing_bytes()
        if missing > _TCP_QUERY_BYTES:
            self.close()
        elif not missing:
            data = bytes(self._received[2:])
            self._received.clear()
            self._resolver.answer(self._served.view, data, self._send, over_tcp=True)

    def _send(self, response: bytes) -> None:
        if self._closed:
            return
        framed = len(response).to_bytes(2, "big") + response
        with contextlib.suppress(OSError):
            if self._socket.send(framed) == len(framed):
                return
        # Disconnect a client that is not reading instead of buffering for it.
        self.close()
