"""The entry point of the network process: ``python -m orch_network.netd --root ROOT --node NAME [--resolv-conf PATH]``.

The process is single-threaded because it switches network namespaces, and it treats its initial namespace as the host.
It can be killed at any time: the next process recovers its state from the journal in ROOT/desired and from the kernel.
"""

# pathlib is avoided to save memory.
# ruff: noqa: PTH100, PTH103, PTH108, PTH110

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import resource
import signal
import socket
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from orch_kernel import KernelError
from orch_kernel.fdstore import FdStore
from orch_kernel.loop import Loop
from orch_kernel.packets.server import listen_at
from orch_network.counters import Counters
from orch_network.dns.server import DnsServer
from orch_network.dns.upstream import Upstream
from orch_network.errors import Conflict, InvalidRequest, NetworkError
from orch_network.host.firewall_watch import FirewallWatch
from orch_network.kernel import libnftables
from orch_network.limits import MAX_CLIENTS, NETWORK_PROCESS
from orch_network.log import ERROR, INFO, WARNING, write_event
from orch_network.server.control import ControlServer
from orch_network.server.controller import NetworkController, NetworkPaths
from orch_network.server.reconcile import (
    PeriodicReconciler,
    Repair,
    reconcile,
    remove_everything,
    repair_node_tables,
    restore,
)
from orch_network.store import DesiredStateStore

_LISTENER = "listener"
_LOCK_NAME = "\0orch-netd"
_USAGE = "usage: python -m orch_network.netd --root ROOT --node NAME [--resolv-conf PATH]"


@dataclass(frozen=True, slots=True)
class NetworkOptions:
    """The command-line options of the network process: its state directory, the node's name and resolv.conf's path."""

    root: str
    node: str
    resolv_conf: str = "/etc/resolv.conf"


def parse_options(arguments: Sequence[str]) -> NetworkOptions:
    """Parses the command line of the network process, or raises InvalidRequest.

    It does not use argparse, which would take more memory than the DNS codec.
    """
    values = {"--root": "", "--node": "", "--resolv-conf": "/etc/resolv.conf"}
    rest = list(arguments)
    while rest:
        key = rest.pop(0)
        if key not in values or not rest:
            raise InvalidRequest(f"{key}: unknown option or missing value; {_USAGE}")
        values[key] = rest.pop(0)
    if not values["--root"] or not values["--node"]:
        raise InvalidRequest(f"--root and --node are required; {_USAGE}")
    return NetworkOptions(os.path.abspath(values["--root"]), values["--node"], values["--resolv-conf"])


class Netd:
    """The network process. Creating it restores and repairs the node's network, and `run` then serves requests."""

    def __init__(self, options: NetworkOptions) -> None:
        libnftables.load()  # before any change to the host, and while low descriptor numbers are still free
        self._options = options
        self._counters = Counters()
        self.loop = Loop(self._on_error)
        os.makedirs(options.root, mode=0o700, exist_ok=True)
        self._locks = take_locks(options.root)
        self._keeper = FdStore.from_environment(self._on_error)
        inherited_fds = {name: fds[0] for name, fds in self._keeper.restore().items() if fds}
        store = DesiredStateStore(f"{options.root}/desired", self._on_bad_file)
        resolver = DnsServer(self.loop, Upstream(self.loop, options.resolv_conf), self._counters)
        self.controller = NetworkController(
            paths=NetworkPaths(options.root),
            loop=self.loop,
            store=store,
            keeper=self._keeper,
            resolver=resolver,
            counters=self._counters,
        )
        listener = self._listener(inherited_fds)
        restore(self.controller, inherited_fds)
        for name, fd in inherited_fds.items():  # close the inherited sockets that no task has adopted
            os.close(fd)
            self._keeper.drop(name)
        self._prepare_node()
        self._firewall_watch = FirewallWatch(self.loop, self._on_firewall_change)
        for repair in reconcile(self.controller):
            self._log_repair(repair)
        PeriodicReconciler(self.controller, self._log_repair).start()
        self._control = ControlServer(listener, self.controller)
        self.controller.refill_pool()

    def _prepare_node(self) -> None:
        """Sets up the host's firewall tables and sysctls if the node has no networks yet.

        This runs before the first reconciliation, so that the initial setup is not logged and counted as a repair.
        """
        if not self.controller.routers:
            self.controller.node.repair_table()
            self.controller.node.repair_uplinks(())

    def _listener(self, inherited_fds: dict[str, int]) -> socket.socket:
        path = f"{self._options.root}/network.sock"
        fd = inherited_fds.pop(_LISTENER, None)
        if fd is not None:
            if os.path.exists(path):
                return socket.socket(fileno=fd)
            os.close(fd)
        listener = listen_at(path, MAX_CLIENTS)
        self._keeper.put(_LISTENER, [listener.fileno()])
        return listener

    def run(self) -> None:
        """Runs the event loop until a signal, a shutdown request or the container shim's exit stops it.

        If the shutdown request asked for it, all of orch's network configuration is then removed from the node.
        """
        # Python resumes an interrupted epoll call, so a signal must also wake the loop.
        wake_read, wake_write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda _number, _frame: self.loop.stop())
        self.loop.watch(wake_read, lambda _events: _drain(wake_read))
        if self._keeper.fileno() >= 0:
            self.loop.watch(self._keeper.fileno(), self._on_keeper_gone)
        self.log("network.started", networks=len(self.controller.routers), tasks=len(self.controller.tasks))
        gc.collect()
        gc.freeze()
        self.loop.run()
        if self.controller.removes_all_on_exit:
            self._keeper.disable_process(NETWORK_PROCESS)  # otherwise a restart would recreate everything
            remove_everything(self.controller)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(f"{self._options.root}/network.sock")
            self._keeper.drop(_LISTENER)
        self._control.close()
        self.log("network.stopped", removed=self.controller.removes_all_on_exit)

    def _on_keeper_gone(self, _events: int) -> None:
        """Stops the network process because the container shim (keeper) has died.

        The next shim starts a new network process.
        """
        self.log("network.keeper_lost", WARNING)
        self.loop.stop()

    def _on_firewall_change(self) -> None:
        for repair in repair_node_tables(self.controller):
            self._log_repair(repair)

    def _log_repair(self, repair: Repair) -> None:
        self.log("network.repaired", WARNING, kind=repair.kind, detail=repair.detail)

    def _on_bad_file(self, path: str, failure: Exception) -> None:
        self._counters.failed("bad_file")
        self.log("network.journal_damaged", ERROR, path=path, why=failure)

    def _on_error(self, failure: Exception) -> None:
        self._counters.failed("internal")
        self.log("network.error", ERROR, why=f"{type(failure).__name__}: {failure}", where=_error_location(failure))

    def log(self, event: str, priority: int = INFO, **values: object) -> None:
        """Logs an event with the node's name."""
        write_event(priority, event, node=self._options.node, **values)


def take_locks(root: str) -> tuple[int, socket.socket]:
    """Takes the locks that allow only one network process per root directory and per network namespace.

    Returns the descriptor of the lock file and a bound socket. The locks last while these stay open.

    Raises:
        Conflict: Another network process has one of the locks.
    """
    directory = os.open(f"{root}/netd.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as failure:
        os.close(directory)
        raise Conflict(f"another network process is running with --root {root}; stop it first") from failure
    # Abstract socket names are scoped to the network namespace, like the table and uplinks that this lock protects.
    node = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        node.bind(_LOCK_NAME)
    except OSError as failure:
        node.close()
        os.close(directory)
        raise Conflict("another network process is running in this network namespace; stop it first") from failure
    return directory, node


def _drain(fd: int) -> None:
    with contextlib.suppress(BlockingIOError):
        os.read(fd, 64)


def _error_location(failure: Exception) -> str:
    trace = failure.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    return f"{trace.tb_frame.f_code.co_filename}:{trace.tb_lineno}" if trace is not None else ""


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the network process, and returns its exit code: 0, 2 for invalid input, or 1 for another failure."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    try:
        Netd(parse_options(sys.argv[1:] if arguments is None else arguments)).run()
    except (NetworkError, KernelError) as failure:
        os.write(2, f"orch-netd: {failure}\n".encode())
        return 2 if isinstance(failure, InvalidRequest) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
