"""The entry point of the port proxy: ``python -m orch_network.proxy.main DIRECTORY``.

The container shim (keeper) runs the proxy in the host namespace, and keeps copies of its listening sockets. So a crash
drops established connections, but new connections are not refused. The proxy exits when it has no ports and no
connections left. SIGUSR1 causes a hot restart: a new process takes over without closing established connections.
"""

# pathlib is avoided to save memory.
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
from orch_kernel.inotify import watch_directory
from orch_kernel.loop import Loop
from orch_network.errors import InvalidRequest, NetworkError
from orch_network.limits import PROXY_DRAIN_S
from orch_network.log import ERROR, INFO, WARNING, write_event
from orch_network.proxy.config import FILE_NAME, ProxiedPort, read_ports
from orch_network.proxy.header import header
from orch_network.proxy.relay import Pipes, ProxiedConnection
from orch_network.version import PROXY_VERSION_FILE, installed_version

#: The maximum number of concurrent connections. Additional clients wait in the listen backlog.
MAX_CONNECTIONS: Final = 16_384
#: The most descriptors that a connection needs: two sockets, and two pipes when both receivers are slow.
_FDS_PER_CONNECTION: Final = 6
_RESERVED_FDS: Final = 256
_ACCEPTS_PER_ITERATION: Final = 64
_BACKLOG: Final = 4096
_RETRY_S: Final = 2.0


class Listener:
    """A proxied port and its listening socket."""

    def __init__(self, port: ProxiedPort, sock: socket.socket) -> None:
        self.port = port
        self.socket = sock


class Proxy:
    """The port proxy's server, which accepts connections on the configured ports and relays them to the routers."""

    def __init__(self, directory: str, keeper: FdStore, loop: Loop) -> None:
        self._directory = directory
        self._keeper = keeper
        self._loop = loop
        self._pipes = Pipes()
        self._listeners: dict[str, Listener] = {}
        self._connections: set[ProxiedConnection] = set()
        self._failing: set[str] = set()
        self._retry_scheduled = False
        self._is_draining = False
        self._is_full = False
        descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._limit = max(1, min(MAX_CONNECTIONS, (descriptors - _RESERVED_FDS) // _FDS_PER_CONNECTION))

    # ---- ports -----------------------------------------------------------------------------------------------------
    def adopt(self, inherited_fds: dict[str, int]) -> None:
        """Takes over the listening sockets of the previous proxy process, and opens any ports that are still missing.

        ``inherited_fds`` maps socket names to descriptors. Sockets of ports that are no longer configured are closed.
        """
        desired = self._desired_ports()
        for name, fd in inherited_fds.items():
            sock = socket.socket(fileno=fd)
            if name in desired:
                self._listen(desired[name], sock)
            else:
                sock.close()
                self._keeper.drop(name)
        self.update()

    def _desired_ports(self) -> dict[str, ProxiedPort]:
        try:
            return {port.name: port for port in read_ports(self._directory)}
        except InvalidRequest as failure:
            write_event(ERROR, "proxy.ports_file_damaged", why=failure)
            return {name: listener.port for name, listener in self._listeners.items()}

    def update(self) -> None:
        """Reloads the port list and opens or closes listeners to match."""
        if self._is_draining:
            # the file is gone once the node leaves its cluster
            if not os.path.exists(f"{self._directory}/{FILE_NAME}"):
                self._loop.stop()
            return
        desired = self._desired_ports()
        for name in self._listeners.keys() - desired.keys():
            listener = self._listeners.pop(name)
            self._loop.forget(listener.socket.fileno())
            listener.socket.close()
            self._keeper.drop(name)
        self._failing &= desired.keys()
        for name, port in desired.items():
            if name in self._listeners:
                self._listeners[name].port = port
            else:
                self._open(port)
        if self._failing and not self._retry_scheduled:
            self._retry_scheduled = True
            self._loop.after(_RETRY_S, self._retry)
        self._exit_if_idle()

    def hot_restart(self) -> None:
        """Restarts the proxy without dropping established connections.

        This process exits, so that the container shim starts a new proxy. A forked child keeps relaying the established
        connections until they close or the drain timeout expires.
        """
        if not self._connections:
            os._exit(0)
        is_parent = os.fork() != 0
        if is_parent:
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

    def _retry(self) -> None:
        self._retry_scheduled = False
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
            self._watch(listener)

    def _watch(self, listener: Listener) -> None:
        self._loop.watch(listener.socket.fileno(), lambda _events: self._accept(listener))

    # ---- connections -----------------------------------------------------------------------------------------------
    def _accept(self, listener: Listener) -> None:
        for _ in range(_ACCEPTS_PER_ITERATION):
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
            proxy_header = header(port.version, address[:2], client.getsockname()[:2])
            server = (port.router, port.published)
            connection = ProxiedConnection(
                client, server, proxy_header, loop=self._loop, pipes=self._pipes, on_close=self._connection_closed
            )
            self._connections.add(connection)

    def _pause(self) -> None:
        """Stops accepting connections on all ports until a connection closes, because the proxy is at its limit."""
        self._is_full = True
        for listener in self._listeners.values():
            self._loop.forget(listener.socket.fileno())
        write_event(WARNING, "proxy.full", connections=len(self._connections))

    def _connection_closed(self, connection: ProxiedConnection) -> None:
        self._connections.discard(connection)
        if self._is_full:
            self._is_full = False
            for listener in self._listeners.values():
                self._watch(listener)
        self._exit_if_idle()

    def _exit_if_idle(self) -> None:
        has_work = self._listeners or self._connections or self._failing
        if not has_work:
            self._loop.stop()


def listening_socket(host_ip: str, port: int) -> socket.socket:
    """Returns a TCP socket that listens on a port of ``host_ip``.

    If ``host_ip`` is empty, the socket listens on all IPv4 and IPv6 addresses.
    """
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
    """Runs the port proxy, and returns its exit code. The only argument is the directory with its list of ports."""
    (directory,) = sys.argv[1:] if arguments is None else arguments
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    os.makedirs(directory, mode=0o700, exist_ok=True)
    loop = Loop(lambda failure: write_event(ERROR, "proxy.error", why=f"{type(failure).__name__}: {failure}"))
    keeper = FdStore.from_environment(lambda failure: write_event(WARNING, "proxy.keeper_lost", why=failure))
    proxy = Proxy(directory, keeper, loop)
    restart_request = os.eventfd(0)
    signal.signal(signal.SIGUSR1, lambda _number, _frame: os.eventfd_write(restart_request, 1))

    def hot_restart(_events: int) -> None:
        loop.forget(restart_request)
        proxy.hot_restart()

    loop.watch(restart_request, hot_restart)
    # If the version file cannot be written, the agent merely treats this proxy as outdated.
    with contextlib.suppress(OSError), open(f"{directory}/{PROXY_VERSION_FILE}", "w", encoding="ascii") as file:
        json.dump(installed_version(), file)
    changes = watch_directory(directory)

    def reload(_events: int) -> None:
        os.read(changes, 4096)
        proxy.update()

    loop.watch(changes, reload)
    if keeper.fileno() >= 0:
        loop.watch(keeper.fileno(), lambda _events: loop.stop())  # the keeper died; its successor starts a new proxy
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit(0))
    inherited_fds = {name: fds[0] for name, fds in keeper.restore().items() if fds}
    loop.soon(lambda: proxy.adopt(inherited_fds))
    gc.collect()
    gc.freeze()
    try:
        loop.run()
    except (NetworkError, KernelError) as failure:
        write_event(ERROR, "proxy.failed", why=failure)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
