"""Rebuilds the supervisor's state from the state files, the exit journal and the descriptor store."""

from __future__ import annotations

import os
import shutil
import socket

from orch_kernel import process
from orch_kernel.descriptors import pidfd_open
from orch_runtime import names
from orch_runtime.child.container import START
from orch_runtime.keeper import start_time
from orch_runtime.supervisor.children import Child
from orch_runtime.supervisor.container import Container, load_container
from orch_runtime.supervisor.engine import Supervisor, unix_ms
from orch_runtime.supervisor.failures import log_failure
from orch_runtime.supervisor.files import close_all
from orch_runtime.supervisor.listeners import restore as restore_listeners
from orch_runtime.supervisor.logs import LogPump

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.supervisor.execs import Execs

_LOOKED_AT = 64


def recover(engine: Supervisor, execs: Execs) -> None:
    """Adopts existing containers, applies missed exits and removes orphaned resources."""
    folder = f"{engine.root}/containers"
    os.makedirs(folder, 0o700, exist_ok=True)
    exits = {(pid, start): (status, when) for pid, start, status, when in engine.journal.read()}
    for container_id in os.listdir(folder):
        directory = f"{folder}/{container_id}"
        container = load_container(container_id, directory)
        if container is None:
            shutil.rmtree(directory, ignore_errors=True)
            continue
        engine.containers[container_id] = container
        if container.status != names.STATUS_EXITED:
            try:
                _adopt(engine, container, exits)
                if container.status != names.STATUS_EXITED:
                    execs.restore(container)
            except Exception as error:
                log_failure(f"cannot adopt container {container_id}", error)
    restore_listeners(engine)
    # Entries read while adopting one container may concern another that was adopted earlier.
    for (pid, start), (status, when) in exits.items():
        engine.apply_exit(pid, start, status, when)
    _drop_stale(engine)
    _sweep_groups(engine)
    # The keeper may have journaled exits during recovery without sending a notification.
    engine.loop.after(0.0, engine.read_exits)


def _adopt(engine: Supervisor, container: Container, exits: dict[tuple[int, int], tuple[int, int]]) -> None:
    container.log = _restore_log(engine, container)
    _restore_input(engine, container)
    ended = exits.get((container.pid, container.start_time))
    if ended is not None:
        engine.on_exit(container, *ended)
        return
    pidfd = _restore_pidfd(engine, container)
    if pidfd < 0 or start_time(container.pid) != container.start_time:
        # The process is gone. Either its exit was journaled after the first read, or its keeper died before writing it.
        for pid, start, status, when in engine.journal.read():
            exits[(pid, start)] = (status, when)
        ended = exits.get((container.pid, container.start_time))
        engine.on_exit(container, *(ended or (_told_by(pidfd), unix_ms())))
        close_all([pidfd])
        return
    container.pidfd = pidfd
    engine.cgroups.adopt(container.cgroup, container.pid)
    engine.by_pid[container.pid] = container
    container.oom_fd = engine.cgroups.watch_oom(container.cgroup)
    engine._watch_oom(container)
    if parent_of(container.pid) != os.getppid():
        _watch_orphan(engine, container)
    _restore_control(engine, container)


def _restore_pidfd(engine: Supervisor, container: Container) -> int:
    """Returns the stored pidfd of an orphaned container, or opens a new one. Returns -1 if the process is gone."""
    restored = engine.store.restored.pop(names.PIDFD_PREFIX + container.id, None)
    if restored is not None:
        return restored[0]
    try:
        pidfd = pidfd_open(container.pid)
    except ProcessLookupError:
        return -1
    if start_time(container.pid) == container.start_time:
        return pidfd
    os.close(pidfd)  # the PID has been reused
    return -1


def _restore_control(engine: Supervisor, container: Container) -> None:
    """Restores a created container's control channel, or resends a start message that may have been lost."""
    restored = engine.store.restored.pop(names.CONTROL_PREFIX + container.id, None)
    if restored is None:
        return
    channel = socket.socket(fileno=restored[0])
    if container.status != names.STATUS_CREATED:
        try:
            channel.send(START)
        except OSError:
            pass
        channel.close()
        engine.store.drop(names.CONTROL_PREFIX + container.id)
        return
    child = Child(container.pid, container.pidfd, channel, container.cgroup)
    child.prepared = child.ready = True
    child.on_change = lambda: engine._on_child(container)
    container.child = child

    def on_ready(_events: int) -> None:
        child.read()
        engine._on_child(container)

    engine.loop.watch(channel.fileno(), on_ready)


def _restore_log(engine: Supervisor, container: Container) -> LogPump | None:
    descriptors = engine.store.restored.pop(names.LOG_PREFIX + container.id, None)
    if descriptors is None:
        descriptors = _reopen_pipes(engine, container, container.pipes, os.O_RDONLY)
        if not descriptors:
            return None
        engine.store.put(names.LOG_PREFIX + container.id, descriptors)
    return LogPump(engine.loop, engine.scratch, descriptors, container.log_options, has_terminal=container.has_terminal)


def _restore_input(engine: Supervisor, container: Container) -> None:
    """Restores the write end of a container's input. Unlike a pipe, a terminal master cannot be reopened."""
    held = engine.store.restored.pop(names.INPUT_PREFIX + container.id, None)
    if held is None:
        held = _reopen_pipes(engine, container, [container.input_pipe], os.O_WRONLY) if container.input_pipe else []
        if not held:
            return
        engine.store.put(names.INPUT_PREFIX + container.id, held)
    container.input_fd = held[0]
    if container.has_terminal and container.log is not None:
        container.log.follow_terminal(held[0])


def _reopen_pipes(engine: Supervisor, container: Container, inodes: list[int], mode: int) -> list[int]:
    """Reopens pipes through /proc/PID/fd of the container's processes after the keeper has died.

    Checking PID 1 is not enough, because the init process of `init: true` closes its standard streams.
    """
    found: dict[int, int] = {}
    for pid in engine.cgroups.processes(container.cgroup)[:_LOOKED_AT]:
        for number in (0, 1, 2):
            path = f"/proc/{pid}/fd/{number}"
            try:
                inode = os.stat(path).st_ino
                if inode in inodes and inode not in found:
                    found[inode] = os.open(path, mode | os.O_NONBLOCK | os.O_CLOEXEC)
            except OSError:
                continue
        if len(found) == len(inodes):
            break
    return [found[inode] for inode in inodes if inode in found]


def parent_of(pid: int) -> int:
    """Returns the parent PID (field 4 of /proc/PID/stat), or 0 if the process is gone."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return int(file.read().rpartition(b")")[2].split()[1])
    except (OSError, IndexError):
        return 0


def _zombie_status(pid: int) -> int | None:
    """Returns the wait status of a zombie (field 52 of /proc/PID/stat), or None if the process is not one."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
    except OSError:
        return None
    return int(fields[49]) if fields[0] in (b"Z", b"X") and len(fields) > 49 else None


def _told_by(pidfd: int) -> int | None:
    """Returns the exit code (-N for signal N) of an already reaped process, or None if it is unavailable."""
    status = process.exit_status_of_pidfd(pidfd) if pidfd >= 0 else None
    return None if status is None else os.waitstatus_to_exitcode(status)


def _watch_orphan(engine: Supervisor, container: Container) -> None:
    """Watches a container whose keeper died. Its exit is not journaled, so it is read from the pidfd (Linux 6.15)."""
    pidfd = container.pidfd
    container.is_orphan = True
    engine.store.put(names.PIDFD_PREFIX + container.id, [pidfd])

    def on_end(_events: int) -> None:
        status = _zombie_status(container.pid)
        engine.on_exit(container, _told_by(pidfd) if status is None else os.waitstatus_to_exitcode(status), unix_ms())

    engine.loop.watch(pidfd, on_end)


def _drop_stale(engine: Supervisor) -> None:
    for name, descriptors in engine.store.restored.items():
        for fd in descriptors:
            os.close(fd)
        engine.store.drop(name)
    engine.store.restored.clear()


def _sweep_groups(engine: Supervisor) -> None:
    known = {container.cgroup for container in engine.alive()}
    for name in engine.cgroups.names():
        if name not in known:
            engine.cgroups.kill(name)
            engine.pool.remove_group(name)
