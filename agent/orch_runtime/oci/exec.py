"""Implements `exec`: runs another program in a container's namespaces and cgroup, with the same confinement."""

from __future__ import annotations

import _socket  # the C module: `socket` is slow to import
import os

from orch_kernel import process as kernel
from orch_runtime.capabilities import last_capability
from orch_runtime.child import execute, identity
from orch_runtime.child.steps import close_all_except, join_cgroups
from orch_runtime.errors import InvalidConfig, WrongState
from orch_runtime.oci import program
from orch_runtime.oci.cgroup import ContainerCgroup
from orch_runtime.oci.config.process import ProcessSpec
from orch_runtime.oci.config.spec import NAMESPACES
from orch_runtime.oci.init import READY, chown_streams, parse_failure, report
from orch_runtime.oci.launch import kill_child, receive
from orch_runtime.oci.state import ContainerRecord, open_process
from orch_runtime.values import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

_SETUP_TIMEOUT_S = 60.0
_FILES = {"network": "net", "mount": "mnt"}


@value
class ExecRequest:
    """The parameters of an exec.

    `console` is a connected socket's descriptor, or -1. `own_mounts` is False if the container shares a mount
    namespace, in which case its root is reachable only through its process. `seccomp_config` is the source of the
    compiled filter. `subgroup` optionally names a child of the container's cgroup.
    """

    process: ProcessSpec
    console: int
    preserved: tuple[int, ...]
    seccomp: tuple[bytes, int] | None
    seccomp_config: Mapping[str, Any]
    own_mounts: bool
    subgroup: str


def _foreign_namespaces(pid: int) -> int:
    """Returns the clone flags for the namespaces in which `pid` differs from this process."""
    flags = 0
    for kind, flag in NAMESPACES.items():
        file = _FILES.get(kind, kind)
        try:
            theirs, ours = os.stat(f"/proc/{pid}/ns/{file}"), os.stat(f"/proc/self/ns/{file}")
        except FileNotFoundError:
            continue
        if theirs.st_ino != ours.st_ino:
            flags |= flag
    return flags


def _run_intermediate(  # noqa: PLR0917 -- called once, in a fork
    request: ExecRequest, channel: _socket.socket, record: ContainerRecord, pidfd: int, join: list[str], last: int
) -> None:
    code = 1
    try:
        # Do this before the container can see us, because our /proc/PID exposes the host's interpreter.
        kernel.prctl(kernel.PR_SET_DUMPABLE, 0)
        close_all_except(
            channel.fileno(), pidfd, *request.preserved, *([request.console] if request.console >= 0 else [])
        )
        if request.process.initial_cpus:
            os.sched_setaffinity(0, request.process.initial_cpus)
        flags = _foreign_namespaces(record.pid)
        root_fd = -1 if request.own_mounts else os.open(f"/proc/{record.pid}/root", os.O_PATH | os.O_DIRECTORY)
        attributes_fd = program.open_attributes(request.process)
        program.load_modules(request.process, request.console, request.seccomp)
        join_cgroups(join)
        if request.process.cpus:
            os.sched_setaffinity(0, request.process.cpus)
        kernel.setns(pidfd, flags, "the container's namespaces")
        if root_fd >= 0:
            os.fchdir(root_fd)
            os.chroot(".")
        pid, _ = kernel.clone3(kernel.CLONE_PARENT)
        if pid == 0:
            _run_program(request, channel, attributes_fd, last, in_user_namespace=bool(flags & kernel.CLONE_NEWUSER))
        channel.send(f"{pid}".encode())
        code = 0
    except BaseException as error:
        code = report(channel, error)
    finally:
        os._exit(code)


def _run_program(
    request: ExecRequest, channel: _socket.socket, attributes_fd: int, last: int, *, in_user_namespace: bool
) -> None:
    code = 1
    try:
        keep = {channel.fileno(), *request.preserved}
        close_all_except(*keep, *(fd for fd in (request.console, attributes_fd) if fd >= 0))
        if in_user_namespace:
            os.setresgid(0, 0, 0)
            os.setresuid(0, 0, 0)
            kernel.prctl(kernel.PR_SET_DUMPABLE, 0)
        os.setsid()
        os.umask(0)
        plan = request.process.plan
        user = plan["user"]
        _, _, _, home = identity.resolve_user(user)
        env = execute.environment(plan["env"], home)
        program.enter_working_directory(plan["cwd"], create=False)
        path = program.find_program(plan["args"], env)
        program.set_rlimits(plan["rlimits"])
        if request.console >= 0:
            from orch_runtime.child import terminal  # noqa: PLC0415 -- see program.load_modules

            master, slave = terminal.open_terminal(request.process.rows, request.process.columns)
            terminal.take_control(slave, user["uid"])
            terminal.send_master(request.console, master)
            execute.set_standard_descriptors([slave, slave, slave], user["uid"], user["gid"])
        else:
            execute.replace_host_null()
            chown_streams(user["uid"], user["gid"])
        execute.reset_signals()
        channel.send(READY)
        program.keep_preserved(request.preserved)
        program.confine(request.process, attributes_fd, request.seccomp, last, channel)
        program.execute_program(path, plan["args"], env)
    except BaseException as error:
        code = report(channel, error)
    finally:
        os._exit(code)


def _await_program(channel: _socket.socket, request: ExecRequest, record: ContainerRecord, pid: int) -> None:
    """Waits for the channel to close on execve, and raises any error that the child reports instead."""
    data, rights, _, _ = channel.recvmsg(65536, _socket.CMSG_SPACE(4), _socket.MSG_CMSG_CLOEXEC)
    if rights:
        from orch_runtime.oci.seccomp_notify import send_listener  # noqa: PLC0415 -- rarely needed

        send_listener(rights, request.seccomp_config, record, pid)
        data = channel.recv(65536)
    if data:
        raise parse_failure(data)


def _below(directories: list[str], subgroup: str) -> list[str]:
    """Returns the directories of a child cgroup, falling back to the container's in hierarchies that lack it."""
    if ".." in subgroup.split("/"):
        raise InvalidConfig("--cgroup", f"{subgroup!r} must be below the container's cgroup")
    below = [
        f"{directory}/{subgroup}" if os.path.isdir(f"{directory}/{subgroup}") else directory
        for directory in directories
    ]
    if below == directories:
        raise InvalidConfig("--cgroup", f"the container has no cgroup {subgroup!r}")
    return below


def execute_in(record: ContainerRecord, request: ExecRequest) -> int:
    """Starts a program in a container as a child of this process, and returns its PID.

    Raises:
        StartFailed: The program cannot be executed.
        WrongState: The container has stopped.
    """
    pidfd = open_process(record)
    if pidfd < 0:
        raise WrongState(f"cannot exec in container {record.id}: it is stopped")
    join = ContainerCgroup(record.cgroup).join_paths()
    if request.subgroup:
        join = _below(join, request.subgroup)
    ours, theirs = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    intermediate = os.fork()
    if intermediate == 0:
        _run_intermediate(request, theirs, record, pidfd, join, last_capability())
    theirs.close()
    ours.settimeout(_SETUP_TIMEOUT_S)
    pid = 0
    try:
        # Both processes write to the same channel, in either order.
        ready = False
        while not (pid and ready):
            data = receive(ours)
            if data == READY:
                ready = True
            else:
                pid = int(data)
        _await_program(ours, request, record, pid)
    except BaseException:
        if pid:
            kill_child(pid)
        raise
    finally:
        os.waitpid(intermediate, 0)
        os.close(pidfd)
        ours.close()
    return pid
