"""Rebuilds the supervisor's state from the state files, the exit journal and the descriptor store."""

from __future__ import annotations

import os
import shutil
import socket
import stat

from orch_kernel import process
from orch_kernel.descriptors import pidfd_open
from orch_runtime import names
from orch_runtime.child.container import START
from orch_runtime.keeper import start_time
from orch_runtime.supervisor.attach import restore as restore_attachments
from orch_runtime.supervisor.children import Child
from orch_runtime.supervisor.container import Container, load_container
from orch_runtime.supervisor.core import Supervisor, unix_ms
from orch_runtime.supervisor.failures import log_failure
from orch_runtime.supervisor.files import close_all
from orch_runtime.supervisor.freezes import thaw_all
from orch_runtime.supervisor.log_writer import LogPump

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.supervisor.execs import Execs

_MAX_SCANNED_PROCESSES = 64


def recover(supervisor: Supervisor, execs: Execs) -> None:
    """Rebuilds the supervisor's state at start-up, from the state files, the exit journal and the stored descriptors.

    It adopts the existing containers, records the exits that happened while no supervisor ran, and removes leftover
    state directories, descriptors and cgroups.
    """
    containers_path = f"{supervisor.root}/containers"
    os.makedirs(containers_path, 0o700, exist_ok=True)
    exits = {(pid, start): (status, when) for pid, start, status, when in supervisor.journal.read()}
    for container_id in os.listdir(containers_path):
        directory = f"{containers_path}/{container_id}"
        container = load_container(container_id, directory)
        if container is None:
            shutil.rmtree(directory, ignore_errors=True)
            continue
        supervisor.containers[container_id] = container
        if container.status != names.STATUS_EXITED:
            try:
                _adopt(supervisor, container, exits)
                if container.status != names.STATUS_EXITED:
                    execs.restore(container)
            except Exception as error:
                log_failure("container.adoption_failed", error, container=container_id)
    restore_attachments(supervisor)
    # The journal entries that were read while adopting one container may concern another that was adopted earlier.
    for (pid, start), (status, when) in exits.items():
        supervisor.apply_exit(pid, start, status, when)
    thaw_all(supervisor)
    alive = supervisor.alive()
    # The target of a sidecar may have exited before the sidecar was adopted.
    target_ids = {each.sidecar_target for each in alive if each.sidecar_target}
    for target_id in target_ids - {each.id for each in alive}:
        supervisor.kill_sidecars(target_id)
    _drop_stale(supervisor)
    _remove_stale_cgroups(supervisor)
    # The keeper may have journaled exits during recovery without sending a notification.
    supervisor.loop.after(0.0, supervisor.read_exits)


def _adopt(supervisor: Supervisor, container: Container, exits: dict[tuple[int, int], tuple[int, int]]) -> None:
    container.log = _restore_log(supervisor, container)
    _restore_input(supervisor, container)
    exited = exits.get((container.pid, container.start_time))
    if exited is not None:
        supervisor.on_exit(container, *exited)
        return
    pidfd = _restore_pidfd(supervisor, container)
    if pidfd < 0 or start_time(container.pid) != container.start_time:
        # The process is gone. Either its exit was journaled after the first read, or its keeper died before writing it.
        for pid, start, status, when in supervisor.journal.read():
            exits[(pid, start)] = (status, when)
        exited = exits.get((container.pid, container.start_time))
        if exited is not None:
            supervisor.on_exit(container, *exited)
        else:
            supervisor.on_exit(container, _pidfd_exit_code(pidfd), unix_ms())
        close_all([pidfd])
        return
    container.pidfd = pidfd
    supervisor.cgroups.adopt(container.cgroup, container.pid)
    supervisor.by_pid[container.pid] = container
    container.oom_fd = supervisor.cgroups.watch_oom(container.cgroup)
    supervisor.watch_oom(container)
    if _parent_pid(container.pid) != os.getppid():
        _watch_orphan(supervisor, container)
    _restore_control(supervisor, container)


def _restore_pidfd(supervisor: Supervisor, container: Container) -> int:
    """Returns a pidfd for the init process of a container that is being adopted, or -1 if the process is gone.

    If the container's keeper has died, a pidfd was stored for it and is reused. Otherwise a new one is opened.
    """
    restored = supervisor.store.restored.pop(names.PIDFD_PREFIX + container.id, None)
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


def _restore_control(supervisor: Supervisor, container: Container) -> None:
    """Reconnects to the waiting child of a container that was created but not started, after a supervisor restart.

    If the state file shows that the container has been started, the start message is sent again instead, because it may
    have been lost.
    """
    restored = supervisor.store.restored.pop(names.CONTROL_PREFIX + container.id, None)
    if restored is None:
        return
    channel = socket.socket(fileno=restored[0])
    if container.status != names.STATUS_CREATED:
        try:
            channel.send(START)
        except OSError:
            pass
        channel.close()
        supervisor.store.drop(names.CONTROL_PREFIX + container.id)
        return
    child = Child(container.pid, container.pidfd, channel, container.cgroup)
    child.prepared = child.ready = True
    child.on_change = lambda: supervisor.on_child_update(container)
    container.child = child

    def on_ready(_events: int) -> None:
        child.read()
        supervisor.on_child_update(container)

    supervisor.loop.watch(channel.fileno(), on_ready)


def _restore_log(supervisor: Supervisor, container: Container) -> LogPump | None:
    descriptors = supervisor.store.restored.pop(names.LOG_PREFIX + container.id, None)
    if descriptors is None:
        descriptors = _reopen_pipes(supervisor, container, container.pipes, os.O_RDONLY)
        if not descriptors:
            return None
        supervisor.store.put(names.LOG_PREFIX + container.id, descriptors)
    return LogPump(
        supervisor.loop, supervisor.pipes, descriptors, container.log_options, has_terminal=container.has_terminal
    )


def _restore_input(supervisor: Supervisor, container: Container) -> None:
    """Restores the write end of a container's stdin pipe, or its terminal's master, after a supervisor restart.

    The descriptor normally comes from the keeper. If the keeper has lost it, a pipe is reopened through /proc, whereas
    a terminal's master cannot be reopened.
    """
    held = supervisor.store.restored.pop(names.INPUT_PREFIX + container.id, None)
    if held is None:
        held = _reopen_pipes(supervisor, container, [container.input_pipe], os.O_WRONLY) if container.input_pipe else []
        if not held:
            return
        supervisor.store.put(names.INPUT_PREFIX + container.id, held)
    container.input_fd = held[0]
    supervisor.pipes.register(held[0])
    if container.has_terminal and container.log is not None:
        container.log.follow_terminal(held[0])


def _reopen_pipes(supervisor: Supervisor, container: Container, inodes: list[int], mode: int) -> list[int]:
    """Reopens a container's pipes, given by inode, through /proc/PID/fd of its processes after the keeper has died.

    Returns the descriptors of the pipes that were found. Checking PID 1 is not enough, because it may have closed or
    redirected its standard streams.
    """
    found: dict[int, int] = {}
    for pid in supervisor.cgroups.processes(container.cgroup)[:_MAX_SCANNED_PROCESSES]:
        for number in (0, 1, 2):
            held = -1
            try:
                # Pin the file with O_PATH before checking it, because the container may replace the descriptor.
                held = os.open(f"/proc/{pid}/fd/{number}", os.O_PATH | os.O_CLOEXEC)
                status = os.fstat(held)
                is_missing = status.st_ino in inodes and status.st_ino not in found
                if is_missing and stat.S_ISFIFO(status.st_mode):
                    found[status.st_ino] = os.open(f"/proc/self/fd/{held}", mode | os.O_NONBLOCK | os.O_CLOEXEC)
            except OSError:
                continue
            finally:
                close_all([held])
        if len(found) == len(inodes):
            break
    return [found[inode] for inode in inodes if inode in found]


def _parent_pid(pid: int) -> int:
    fields = process.stat_fields(pid)
    return int(fields[1]) if fields else 0


def _zombie_status(pid: int) -> int | None:
    """Returns the wait status of a zombie (field 52 of /proc/PID/stat), or None if the process is not a zombie."""
    fields = process.stat_fields(pid)
    return int(fields[49]) if len(fields) > 49 and fields[0] in (b"Z", b"X") else None


def _pidfd_exit_code(pidfd: int) -> int | None:
    """Returns the exit code (-N for signal N) of an already reaped process, or None if it is unavailable."""
    status = process.exit_status_of_pidfd(pidfd) if pidfd >= 0 else None
    return None if status is None else os.waitstatus_to_exitcode(status)


def _watch_orphan(supervisor: Supervisor, container: Container) -> None:
    """Watches for the exit of a container whose keeper, and thus parent process, has died.

    The new keeper cannot journal that exit. The exit code is read from /proc while the process is a zombie, and
    otherwise from its pidfd, which needs Linux 6.15.
    """
    pidfd = container.pidfd
    container.is_orphan = True
    supervisor.store.put(names.PIDFD_PREFIX + container.id, [pidfd])

    def on_exit(_events: int) -> None:
        status = _zombie_status(container.pid)
        code = _pidfd_exit_code(pidfd) if status is None else os.waitstatus_to_exitcode(status)
        supervisor.on_exit(container, code, unix_ms())

    supervisor.loop.watch(pidfd, on_exit)


def _drop_stale(supervisor: Supervisor) -> None:
    for name, descriptors in supervisor.store.restored.items():
        supervisor.pipes.register(*descriptors)
        supervisor.pipes.drop_stored(supervisor.store, name, descriptors)
        supervisor.pipes.close(*descriptors)
    supervisor.store.restored.clear()


def _remove_stale_cgroups(supervisor: Supervisor) -> None:
    known = {container.cgroup for container in supervisor.alive()}
    for name in supervisor.pool.groups.leaves():
        if name not in known:
            supervisor.cgroups.kill(name)
            supervisor.pool.remove_cgroup(name)
