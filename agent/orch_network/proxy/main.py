"""The proxy process: ``python -I -m orch_network.proxy.main DIRECTORY``.

The keeper runs it in the host namespace and holds its listening sockets, so a crash drops established connections but
refuses no new ones. It exits when it has no ports and no connections left. SIGUSR1 makes it hand over to a new process
without closing established connections.
"""

# pathlib is not loaded in this small process
# ruff: noqa: PTH103, PTH110, PTH123

from __future__ import annotations

import contextlib
import errno
import gc
import json
import os
import resource
import signal
import socket
import sys
from collections.abc import Sequence
from typing import Final

from orch_kernel import KernelError
from orch_kernel.fdstore import FdStore
from orch_kernel.inotify import watch_folder
from orch_kernel.loop import Loop
from orch_network.errors import InvalidRequest, NetworkFailure
from orch_network.limits import PROXY_DRAIN_S
from orch_network.log import ERROR, INFO, WARNING, write_event
from orch_network.proxy.desired import FILE_NAME, ProxiedPort, read_ports
from orch_network.proxy.header import header
from orch_network.proxy.relay import Pipes, ProxiedConnection
from orch_network.version import PROXY_VERSION_FILE, installed_version

#: Concurrent connections. Additional clients wait in the listen backlog.
MAX_CONNECTIONS: Final = 16_384
#: Two sockets, and two pipes when both receivers are slow.
_FDS_PER_CONNECTION: Final = 6
_FDS_OF_OURS: Final = 256
_ACCEPTS: Final = 64
_BACKLOG: Final = 4096
_RETRY_S: Final = 2.0


class Listener:
    """A proxied port and its listening socket."""

    def __init__(self, port: ProxiedPort, sock: socket.socket) -> None:
        self.port = port
        self.socket = sock


class Proxy:
    """A server that accepts connections on the configured ports and relays them."""

    def __init__(self, folder: str, keeper: FdStore, loop: Loop) -> None:
        self._folder = folder
        self._keeper = keeper
        self._loop = loop
        self._pipes = Pipes()
        self._listeners: dict[str, Listener] = {}
        self._connections: set[ProxiedConnection] = set()
        self._failing: set[str] = set()
        self._retries = False
        self._is_draining = False
        self._is_full = False
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._limit = max(1, min(MAX_CONNECTIONS, (descriptors - _FDS_OF_OURS) // _FDS_PER_CONNECTION))

    # ---- ports -----------------------------------------------------------------------------------------------------
    def adopt(self, kept: dict[str, int]) -> None:
        """Adopts the listening sockets of the previous process."""
        wanted = self._wanted_ports()
        for name, fd in kept.items():
            sock = socket.socket(fileno=fd)
            if name in wanted:
                self._listen(wanted[name], sock)
            else:
                sock.close()
                self._keeper.drop(name)
        self.update()

    def _wanted_ports(self) -> dict[str, ProxiedPort]:
        try:
            return {port.name: port for port in read_ports(self._folder)}
        except InvalidRequest as failure:
            write_event(ERROR, "proxy.ports_file_damaged", why=failure)
            return {name: listener.port for name, listener in self._listeners.items()}

    def update(self) -> None:
        """Reloads the port list and opens or closes listeners to match."""
        if self._is_draining:
            if not os.path.exists(f"{self._folder}/{FILE_NAME}"):  # the node has left its cluster
                self._loop.stop()
            return
        wanted = self._wanted_ports()
        for name in self._listeners.keys() - wanted.keys():
            listener = self._listeners.pop(name)
            self._loop.forget(listener.socket.fileno())
            listener.socket.close()
            self._keeper.drop(name)
        self._failing &= wanted.keys()
        for name, port in wanted.items():
            if name in self._listeners:
                self._listeners[name].port = port
            else:
                self._open(port)
        if self._failing and not self._retries:
            self._retries = True
            self._loop.after(_RETRY_S, self._try_again)
        self._end_if_idle()

    def hand_over(self) -> None:
        """Exits so that the keeper starts a successor, while a child process drains the established connections."""
        if not self._connections or os.fork():
            os._exit(0)
        os.setsid()
        self._is_draining = True
        self._loop.forget(self._keeper.fileno())
        for listener in self._listeners.values():
            self._loop.forget(listener.socket.fileno())
            listener.socket.close()
        self._listeners.clear()
        self._failing.clear()
        self._loop.after(PROXY_DRAIN_S, self._loop.stop)
        write_event(INFO, "proxy.draining", connections=len(self._connections))

    def _try_again(self) -> None:
        self._retries = False
        self.update()

    def _open(self, port: ProxiedPort) -> None:
        try:
            sock = listening_socket(port.host_ip, port.published)
        except OSError as failure:
            # EADDRNOTAVAIL is expected if the address belongs to another node.
            if port.name not in self._failing and failure.errno != errno.EADDRNOTAVAIL:
                write_event(
                    ERROR, "proxy.port_not_opened", port=port.published, address=port.host_ip or "any", why=failure
                )
            self._failing.add(port.name)
            return
        self._failing.discard(port.name)
        self._keeper.put(port.name, [sock.fileno()])
        self._listen(port, sock)
        write_event(INFO, "proxy.port_opened", port=port.published, address=port.host_ip or "any")

    def _listen(self, port: ProxiedPort, sock: socket.socket) -> None:
        sock.setblocking(False)  # noqa: FBT003 -- the standard library's signature
        listener = self._listeners[port.name] = Listener(port, sock)
        if not self._is_full:
            self._loop.watch(sock.fileno(), lambda _events: self._accept(listener))

    # ---- connections -----------------------------------------------------------------------------------------------
    def _accept(self, listener: Listener) -> None:
        for _ in range(_ACCEPTS):
            if len(self._connections) >= self._limit:
                self._pause()
                return
            try:
                client, address = listener.socket.accept()
            except BlockingIOError:
                return
            except OSError as failure:
                if failure.errno in (errno.EMFILE, errno.ENFILE):
                    self._pause()
                    return
                continue  # the client has already disconnected
            client.setblocking(False)  # noqa: FBT003 -- the standard library's signature
            port = listener.port
            opening = header(port.version, address[:2], client.getsockname()[:2])
            server = (port.router, port.published)
            connection = ProxiedConnection(
                client, server, opening, loop=self._loop, pipes=self._pipes, on_end=self._connection_ended
            )
            self._connections.add(connection)

    def _pause(self) -> None:
        """Stops accepting until a connection closes."""
        self._is_full = True
        for listener in self._listeners.values():
            self._loop.forget(listener.socket.fileno())
        write_event(WARNING, "proxy.full", connections=len(self._connections))

    def _connection_ended(self, connection: ProxiedConnection) -> None:
        self._connections.discard(connection)
        if self._is_full:
            self._is_full = False
            for listener in self._listeners.values():
                self._loop.watch(listener.socket.fileno(), lambda _events, one=listener: self._accept(one))  # type: ignore[misc]
        self._end_if_idle()

    def _end_if_idle(self) -> None:
        if not (self._listeners or self._connections or self._failing):
            self._loop.stop()


def listening_socket(host_ip: str, port: int) -> socket.socket:
    """Listens on an address, or on all IPv4 and IPv6 addresses if ``host_ip`` is empty."""
    if host_ip:
        family = socket.AF_INET6 if ":" in host_ip else socket.AF_INET
        return socket.create_server((host_ip, port), family=family, backlog=_BACKLOG)
    try:
        return socket.create_server(("", port), family=socket.AF_INET6, backlog=_BACKLOG, dualstack_ipv6=True)
    except OSError as failure:
        if failure.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
            raise
        return socket.create_server(("", port), backlog=_BACKLOG)  # a host without IPv6


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the process and returns its exit code."""
    (folder,) = sys.argv[1:] if arguments is None else arguments
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    os.makedirs(folder, mode=0o700, exist_ok=True)
    loop = Loop(lambda failure: write_event(ERROR, "proxy.error", why=f"{type(failure).__name__}: {failure}"))
    keeper = FdStore.from_environment(lambda failure: write_event(WARNING, "proxy.keeper_lost", why=failure))
    proxy = Proxy(folder, keeper, loop)
    handover = os.eventfd(0)
    signal.signal(signal.SIGUSR1, lambda _number, _frame: os.eventfd_write(handover, 1))

    def hand_over(_events: int) -> None:
        loop.forget(handover)
        proxy.hand_over()

    loop.watch(handover, hand_over)
    # If this fails, the proxy merely counts as outdated.
    with contextlib.suppress(OSError), open(f"{folder}/{PROXY_VERSION_FILE}", "w", encoding="ascii") as file:
        json.dump(installed_version(), file)
    changes = watch_folder(folder)

    def look_again(_events: int) -> None:
        os.read(changes, 4096)
        proxy.update()

    loop.watch(changes, look_again)
    if keeper.fileno() >= 0:
        loop.watch(keeper.fileno(), lambda _events: loop.stop())  # the keeper died; its successor starts a new proxy
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit(0))
    kept = {name: fds[0] for name, fds in keeper.restore().items() if fds}
    loop.soon(lambda: proxy.adopt(kept))
    gc.collect()
    gc.freeze()
    try:
        loop.run()
    except (NetworkFailure, KernelError) as failure:
        write_event(ERROR, "proxy.ended", why=failure)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
