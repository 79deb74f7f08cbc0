"""Limits the connections to a TCP port of this process, per address and in total.

gRPC accepts connections itself and has no limit per address. So the limiter runs a *sweep* after new connections
arrive: it finds the connections among the process's file descriptors, and shuts down those over the limits. The limiter
is not in the data path, and it sleeps while nobody connects.

See docs/decisions/0034-limits-on-peers.md.
"""

import asyncio
import itertools
import math
import os
import socket
import stat
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Final
from urllib.parse import unquote

from orch_proto import defaults
from orch_rpc.audit import record_refusal
from orch_rpc.audit_wording import AuditAction
from orch_rpc.callers import ANONYMOUS, Caller, CallerKind
from orch_rpc.errors import Denial
from orch_rpc.rate_limit import RateLimit
from orch_support.waiting import wait_for_event

_SWEEP_DELAY_S: Final = 0.1
#: A sweep examines all connections, so larger clusters sweep less often: one `_SWEEP_DELAY_S` per this many nodes.
_NODES_PER_DELAY: Final = 250
_CHECKS_PER_SWEEP: Final = 30
_KNOWN_HOSTS: Final = 4096
#: The thread that scans and closes sockets. All ports share it, so that a scan never sees the file descriptors that
#: another scan has duplicated.
_THREAD: Final = ThreadPoolExecutor(1, "connection-limits")
#: The remote IP address and port.
Peer = tuple[str, int]


def parse_peer(text: str) -> Peer:
    """Parses gRPC's peer string ("ipv4:10.0.0.1:5000") into (IP address, port), or ("", 0) for a Unix socket."""
    kind, _, rest = unquote(text).partition(":")
    if kind not in ("ipv4", "ipv6"):
        return "", 0
    host, _, port = rest.rpartition(":")
    return _plain_host(host.strip("[]")), int(port)


def _plain_host(host: str) -> str:
    return host.partition("%")[0].removeprefix("::ffff:")


@dataclass(slots=True)
class Connection:
    """A TCP connection that the gRPC server has accepted on the limited port."""

    descriptor: int
    inode: int
    peer: Peer
    #: The event loop time at which the connection is closed if it is still unauthenticated.
    deadline_s: float
    #: The name of the authenticated peer, under which its connections are counted. Empty until the first call with a
    #: certificate.
    owner: str = ""


def excess(
    connections: Iterable[Connection], known_hosts: Container[str], now_s: float, awaited: int = 0
) -> list[Connection]:
    """Returns the connections that must be closed because they exceed a limit or failed to authenticate in time.

    Old anonymous connections are evicted to make room for new ones, so holding connections open cannot lock others out.
    Above the total limit, eviction starts with the addresses that have the most connections. Authenticated connections
    do not count towards the total limit, but are limited per certificate.

    Args:
        connections: the open connections, oldest first.
        known_hosts: addresses that have authenticated before. Their connections are evicted last.
        now_s: the current time of the event loop.
        awaited: the number of nodes that are not connected. They may all connect at once, even from one address, so the
            limits on anonymous connections are raised by this number.
    """
    closing: list[Connection] = []
    anonymous: list[tuple[tuple[bool, int], Connection]] = []
    counts: Counter[str] = Counter()
    for connection in reversed(list(connections)):
        key = connection.owner or connection.peer[0]
        counts[key] += 1
        if connection.owner:
            if counts[key] > defaults.CONNECTIONS_PER_CERTIFICATE:
                closing.append(connection)
        elif counts[key] > defaults.ANONYMOUS_CONNECTIONS_PER_ADDRESS + awaited or now_s >= connection.deadline_s:
            closing.append(connection)
        else:
            rank = (key not in known_hosts, counts[key])  # the connections with the lowest ranks are kept
            anonymous.append((rank, connection))
    anonymous.sort(key=lambda item: item[0])
    return closing + [connection for _, connection in anonymous[defaults.ANONYMOUS_CONNECTIONS + awaited :]]


class ConnectionLimiter:
    """Closes the connections to one TCP port that exceed the limits, as chosen by `excess`.

    It must be created on the event loop. `nodes` returns the number of nodes that are expected to use the port.
    """

    def __init__(self, port: int, nodes: Callable[[], int] = lambda: 0) -> None:
        self._port = port
        self._nodes = nodes
        self._loop = asyncio.get_running_loop()
        #: The process's sockets by inode, oldest first. The value is None if the socket is not a live connection to the
        #: port.
        self._sockets: dict[int, Connection | None] = {}
        self._owners: dict[Peer, tuple[str, Caller]] = {}
        self._known_hosts: dict[str, None] = {}
        self._sweeper: asyncio.Task[None] | None = None
        self._is_sweep_due = False
        self._has_accepted = asyncio.Event()
        self._has_users = asyncio.Event()
        self._reports = RateLimit(1000 / defaults.LIMIT_REPORT_INTERVAL_MS, 0)

    def accepted(self) -> None:
        """Schedules a sweep of the connections, because the server has accepted a new one. Thread-safe."""
        if not self._is_sweep_due:
            self._is_sweep_due = True
            with suppress(RuntimeError):  # the event loop may already be closed
                self._loop.call_soon_threadsafe(self._wake)

    def authenticated(self, peer: Peer, owner: str, caller: Caller) -> None:
        """Marks the connection from `peer` as authenticated, because a call with a certificate has arrived on it.

        The connection then counts towards the limit of `owner` instead of the limits on anonymous connections.
        """
        self._known_hosts[peer[0]] = None
        if len(self._known_hosts) > _KNOWN_HOSTS:
            del self._known_hosts[next(iter(self._known_hosts))]
        self._owners[peer] = owner, caller
        if caller.kind is CallerKind.USER:
            self._has_users.set()

    async def close_revoked(self, is_revoked: Callable[[Caller], bool]) -> None:
        """Periodically closes the connections of users whose certificates are revoked. Runs until cancelled.

        A connection is closed one check after the revocation is noticed, so that its calls can first fail with an error
        that gives the reason.
        """
        earlier: set[Peer] = set()
        for number in itertools.count(1):
            await self._has_users.wait()
            await asyncio.sleep(defaults.REVOCATION_CHECK_MS / 1000)
            users = {peer: caller for peer, (_, caller) in self._owners.items() if caller.kind is CallerKind.USER}
            if not users:
                self._has_users.clear()
            elif number % _CHECKS_PER_SWEEP == 0:
                self.accepted()  # Sweep now and then, because only a sweep notices that a user has disconnected.
            revoked = {peer for peer, caller in users.items() if is_revoked(caller)}
            if due := revoked & earlier:
                closing = [each for each in list(self._sockets.values()) if each and each.peer in due]
                await self._loop.run_in_executor(_THREAD, self._close, closing)
                self.accepted()  # Schedule a sweep, which forgets the closed connections.
            earlier = revoked

    def _wake(self) -> None:
        self._has_accepted.set()
        if self._sweeper is None or self._sweeper.done():
            self._sweeper = self._loop.create_task(self._run(), name="connection-limits")

    async def _run(self) -> None:
        """Sweeps the connections after each accept and at each deadline, until no anonymous connection is left."""
        deadline_s = math.inf
        while self._is_sweep_due or deadline_s < math.inf:
            if not self._is_sweep_due:
                await wait_for_event(self._has_accepted, deadline_s - self._loop.time())
            await asyncio.sleep(_SWEEP_DELAY_S * max(1, self._nodes() / _NODES_PER_DELAY))
            self._has_accepted.clear()
            self._is_sweep_due = False
            await self._sweep(self._loop.time())
            anonymous = (connection for connection in self._sockets.values() if connection and not connection.owner)
            deadline_s = min((connection.deadline_s for connection in anonymous), default=math.inf)

    async def _sweep(self, now_s: float) -> None:
        # System calls run in a thread: during a flood there are thousands, which would delay Raft's heartbeats.
        earlier_peers = set(self._owners)
        try:
            await self._loop.run_in_executor(_THREAD, self._scan, now_s)
        except OSError:  # The process is out of file descriptors, so retry later.
            self._is_sweep_due = True
            return
        connections = [connection for connection in self._sockets.values() if connection]
        for peer in earlier_peers - {connection.peer for connection in connections}:
            del self._owners[peer]
        for connection in connections:
            connection.owner, _ = self._owners.get(connection.peer, ("", None))
        connected = {owner for owner, caller in self._owners.values() if caller.is_node}
        awaited = max(0, self._nodes() - len(connected))
        closing = excess(connections, self._known_hosts, now_s, awaited)
        if closing:
            await self._loop.run_in_executor(_THREAD, self._close, closing)
        # Only connections over a limit are audited, not anonymous connections that merely timed out.
        hosts = Counter(
            connection.peer[0] for connection in closing if connection.owner or now_s < connection.deadline_s
        )
        if hosts and not self._reports.delay_s(None, now_s):
            self._reports.charge(None, now_s)
            host, count = hosts.most_common(1)[0]
            action = AuditAction(f"open {count} connections too many to port {self._port}", f"port {self._port}")
            record_refusal("Connect", replace(ANONYMOUS, address=host), action, Denial.LIMIT)

    def _close(self, connections: list[Connection]) -> None:
        for connection in connections:
            with suppress(OSError), _duplicate(connection.descriptor) as copy:
                if os.fstat(copy.fileno()).st_ino == connection.inode:  # The descriptor may have been reused.
                    self._sockets[connection.inode] = None
                    copy.shutdown(socket.SHUT_RDWR)

    def _scan(self, now_s: float) -> None:
        present = dict(_open_sockets())
        self._sockets = {inode: connection for inode, connection in self._sockets.items() if inode in present}
        deadline_s = now_s + defaults.ANONYMOUS_CONNECTION_MS / 1000
        for inode in sorted(present.keys() - self._sockets.keys()):
            # The gRPC server may have closed the socket since it was listed.
            with suppress(OSError), _duplicate(present[inode]) as copy:
                peer = self._peer_of(copy)
                self._sockets[inode] = Connection(present[inode], inode, peer, deadline_s) if peer else None

    def _peer_of(self, connection: socket.socket) -> Peer | None:
        with suppress(OSError):  # The socket may not be connected.
            if connection.family in (socket.AF_INET, socket.AF_INET6) and connection.getsockname()[1] == self._port:
                host, port = connection.getpeername()[:2]
                return _plain_host(host), port
        return None


def _open_sockets() -> Iterator[tuple[int, int]]:
    """Yields the inode and file descriptor of each socket in this process."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208 -- Path objects are slower
        try:
            status = os.fstat(descriptor)
        except OSError:
            continue
        if stat.S_ISSOCK(status.st_mode):
            yield status.st_ino, descriptor


@contextmanager
def _duplicate(descriptor: int) -> Iterator[socket.socket]:
    copy = os.dup(descriptor)
    try:
        wrapped = socket.socket(fileno=copy)
    except OSError:
        os.close(copy)
        raise
    with wrapped:
        yield wrapped
