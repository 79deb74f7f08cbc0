"""Simulates host and process failures by killing, pausing and restarting nodes and their components."""

import signal
from collections.abc import Callable, Iterable
from itertools import chain
from pathlib import Path
from typing import Final

from orch import FailedPrecondition, Internal, InvalidArgument
from orch_model.services import container_settings
from orch_playground import cleanup, daemon, delays, disk, faults, network, record
from orch_playground.layout import NodeLayout
from orch_playground.processes import (
    ProcessId,
    in_network_namespace,
    kill_until_gone,
    wait_until,
    with_directory_option,
)
from orch_playground.record import PlaygroundRecord

#: The seconds between SIGTERM and SIGKILL for the remaining processes, as when a host shuts down.
SHUTDOWN_GRACE_S: Final = 10.0
#: The longest wait for orchd to exit, which is systemd's timeout for a whole reboot. orchd enforces its own shutdown
#: timeout.
_SHUTDOWN_TIMEOUT_S: Final = 1800.0
_KILL_TIMEOUT_S: Final = 20.0
_SETTLE_TIMEOUT_S: Final = 5.0

WHOLE_NODE: Final = "all"
DAEMON: Final = "orchd"
ETCD: Final = "etcd"
#: The Python module that each component of a node runs, apart from orchd and etcd.
MODULES: Final = {
    "gateway": "orch_gateway",
    "manager": "orch_manager",
    "keeper": "orch_runtime.keeper",
    "supervisor": "orch_runtime.supervisor.main",
    "network": "orch_network.netd",
}
PARTS: Final = (WHOLE_NODE, DAEMON, *MODULES, ETCD)


def signal_number(name: str) -> signal.Signals:
    """Parses a signal written as ``KILL``, ``SIGKILL`` or ``9``.

    Raises:
        InvalidArgument: There is no such signal.
    """
    try:
        return signal.Signals(container_settings.signal_number(name))
    except ValueError as error:
        raise InvalidArgument(
            f"cannot send {name}",
            "there is no such signal",
            "use KILL, STOP, CONT, TERM or another signal listed by kill -l",
        ) from error


def processes_of(nodes: Iterable[NodeLayout]) -> list[ProcessId]:
    """Returns all processes on ``nodes``: daemons, helpers, containers and `exec` commands."""
    node_list = list(nodes)
    parts = with_directory_option(*(node.run_dir for node in node_list))
    inside = in_network_namespace(*(node.namespace_path for node in node_list))
    contained = chain.from_iterable(cleanup.processes_in_cgroups(node.cgroup_parent) for node in node_list)
    # List the daemons first, so that they cannot restart processes that are being killed.
    return list(dict.fromkeys([*parts, *inside, *contained]))


def processes_of_part(node: NodeLayout, part: str) -> list[ProcessId]:
    """Returns the running processes of one component of a playground node, such as "manager"; see `PARTS`."""
    if part == WHOLE_NODE:
        return processes_of([node])
    if part in {DAEMON, ETCD}:
        identity = record.daemon_of(node) if part == node.daemon_name else None
        return [identity] if identity is not None and identity.is_alive() else []
    candidates = with_directory_option(node.run_dir)
    return [identity for identity in candidates if _runs_module(identity.pid, MODULES[part])]


def _runs_module(pid: int, module: str) -> bool:
    """Returns whether a process runs ``module``, excluding children pre-forked for containers."""
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        status = Path(f"/proc/{pid}/status").read_text(encoding="ascii", errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return False
    in_inner_namespace = any(line.startswith("NSpid:") and len(line.split()) > 2 for line in status.splitlines())
    return module.encode() in words and not in_inner_namespace


def send(playground: PlaygroundRecord, node: NodeLayout, part: str, number: signal.Signals) -> int:
    """Sends a signal to a component of a node, and returns the number of processes signalled.

    For the whole node, SIGKILL simulates a power failure and clears everything that a reboot would. SIGTERM shuts the
    node down gracefully first. SIGSTOP and SIGCONT take effect before this function returns.

    Raises:
        InvalidArgument: The node has no such component.
        FailedPrecondition: The component is not running.
        Internal: Cleanup failed.
    """
    has_part = part in (WHOLE_NODE, ETCD) if node.is_etcd else part != ETCD
    if not has_part:
        raise InvalidArgument(f"cannot signal {part} of {node.hostname}", "it has no such process", "omit --part")
    victims = processes_of_part(node, part)
    if not victims:
        what = node.hostname if part == WHOLE_NODE else f"{part} of {node.hostname}"
        raise FailedPrecondition(
            f"cannot send SIG{number.name.removeprefix('SIG')} to {what}",
            "it is not running",
            f"start it with: orch playground start{record.name_option(playground.layout.name)} {node.hostname}",
        )
    if number == signal.SIGSTOP:
        return _signal_repeatedly(node, part, number, lambda identity: not identity.is_stopped())
    if number == signal.SIGCONT:
        return _signal_repeatedly(node, part, number, ProcessId.is_stopped)
    if part == WHOLE_NODE and number in {signal.SIGKILL, signal.SIGTERM}:
        if number == signal.SIGTERM:
            _shut_down(node)
            disk.sync(node)
        power_off(node)
        return len(victims)
    sent = sum(identity.send(number) for identity in victims)
    if number == signal.SIGKILL:
        wait_until(lambda: not any(identity.is_alive() for identity in victims), _SETTLE_TIMEOUT_S)
    return sent


def _shut_down(node: NodeLayout) -> None:
    """Shuts a playground node down gracefully, as systemd would.

    It lets orchd stop the tasks and exit, and then sends SIGTERM to the remaining processes.
    """
    disk.thaw(node)
    # Resume the node first, because a paused node could not react to the signals below.
    _signal_repeatedly(node, WHOLE_NODE, signal.SIGCONT, ProcessId.is_stopped)
    for identity in processes_of_part(node, DAEMON):
        identity.send(signal.SIGPWR)
    wait_until(lambda: not processes_of_part(node, DAEMON), _SHUTDOWN_TIMEOUT_S)
    for identity in processes_of([node]):
        identity.send(signal.SIGTERM)
    wait_until(lambda: not processes_of([node]), SHUTDOWN_GRACE_S)


def _signal_repeatedly(
    node: NodeLayout, part: str, number: signal.Signals, needs_signal: Callable[[ProcessId], bool]
) -> int:
    """Signals the processes of a node's component until `needs_signal` is false for all, and returns their number.

    One pass is not enough, because the processes may fork in the meantime.
    """
    reached: set[ProcessId] = set()

    def signal_remaining() -> bool:
        remaining = [identity for identity in processes_of_part(node, part) if needs_signal(identity)]
        reached.update(identity for identity in remaining if identity.send(number))
        return not remaining

    wait_until(signal_remaining, _SETTLE_TIMEOUT_S)
    return len(reached)


def power_off(node: NodeLayout) -> None:
    """Simulates a power failure: the node falls silent, and loses its processes, kernel state and unsynced data.

    Raises:
        FailedPrecondition: A process cannot be killed.
        Internal: Cleanup failed.
    """
    with disk.removing_pool_devices([node]):
        _cut_power(node)
        disk.remount(node)


def _cut_power(node: NodeLayout) -> None:
    network.unplug(node)
    # Stop first, so that no process reacts to the dead disk. Kill last, because unmounting an overlay syncs the disk.
    for identity in processes_of([node]):
        identity.send(signal.SIGSTOP)
    disk.thaw(node)
    disk.drop_unsynced_data(node)
    kill_processes([node])
    stuck = [str(path) for path in cleanup.remove_cgroups(node.cgroup_parent)]
    network.remove_node(node)
    stuck += cleanup.unmount_under(node.state_dir)
    stuck += cleanup.remove_directories(node.run_dir)
    if stuck:
        raise Internal(
            f"cannot clean up the kernel state of {node.hostname}",
            f"still in use: {', '.join(stuck[:10])}",
            "stop whatever is using it, then retry",
        )
    node.daemon_file.unlink(missing_ok=True)


def kill_processes(nodes: Iterable[NodeLayout]) -> None:
    """Kills every process on ``nodes``.

    Raises:
        FailedPrecondition: A process cannot be killed.
    """
    node_list = list(nodes)
    remaining = kill_until_gone(lambda: processes_of(node_list), _KILL_TIMEOUT_S)
    if remaining:
        raise FailedPrecondition(
            f"cannot kill all processes on {', '.join(node.hostname for node in node_list)}",
            f"still running: {', '.join(str(identity.pid) for identity in remaining[:10])}",
            "check /proc/PID/stack, then retry",
        )


def start(playground: PlaygroundRecord, node: NodeLayout) -> ProcessId | None:
    """Starts a playground node's daemon, first recreating the node's network and mounting its disk if necessary.

    Returns the new process, or None if the daemon is already running.

    Raises:
        OrchError: The daemon failed to start.
    """
    with record.lock(playground.layout):
        last = record.daemon_of(node)
        if last is not None and last.is_alive():
            return None
        if disk.state_of(node) == disk.State.HANG:
            raise FailedPrecondition(f"cannot start {node.hostname}", "its disk hangs", "set its disk to ok first")
        if not playground.layout.switch_path.exists():  # the host has rebooted
            network.create_switch(playground.layout)
        if not node.namespace_path.exists():
            network.create_node(playground.layout, node)
            slow = faults.load(playground.layout).delays
            if slow:
                delays.apply(playground.layout, slow)
        disk.mount(node)
        return daemon.start(playground, node)
