"""Forks the processes that run in containers, so that none of them is a copy of the supervisor.

A fork has all of its parent's memory and descriptors, and the supervisor handles the settings and the output of every
container. A fork server is a copy of the supervisor from before it has read any of them, and it never learns any: it
receives only flags and descriptors. A child's arguments are in an in-memory file, which only that child reads.
"""

from __future__ import annotations

import errno
import marshal
import os
import signal
import socket

from orch_kernel import KernelError, process
from orch_kernel.descriptors import memfd_create, pidfd_send_signal
from orch_kernel.fdstore import MAX_MESSAGE_BYTES, unpack_descriptors
from orch_kernel.user_namespace import in_user_namespace
from orch_runtime.capabilities import last_capability
from orch_runtime.child.container import run_container_child
from orch_runtime.child.exec_command import run_exec_child
from orch_runtime.child.reaper import rename_process
from orch_runtime.child.steps import close_all_except, disable_imports
from orch_runtime.errors import CANNOT_EXECUTE
from orch_runtime.log import ERROR, log
from orch_runtime.supervisor.files import close_all

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, NoReturn

    from orch_kernel.loop import Loop

_RESPONSE_TIMEOUT_S = 20.0
_MAINS: dict[str, Callable[..., None]] = {main.__name__: main for main in (run_container_child, run_exec_child)}


class ForkServer:
    """The supervisor's handle on a fork server. Create it before reading anything about a container.

    Args:
        root: The runtime's directory, which `ps` shows.
        loop: The supervisor's loop.
        below_keeper: Whether the server and all that it forks are children of the keeper, instead of this process.
    """

    def __init__(self, root: str, loop: Loop, *, below_keeper: bool) -> None:
        self._is_below_keeper = below_keeper
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        # Children need these cached answers, and cannot read the host's /proc at that point.
        last_capability()
        in_user_namespace()
        pid, self._pidfd = process.clone3(process.CLONE_PARENT if below_keeper else 0)
        if pid == 0:
            try:
                _serve(theirs, root)
            finally:
                os._exit(0)
        theirs.close()
        self._channel.settimeout(_RESPONSE_TIMEOUT_S)
        loop.watch(self._pidfd, lambda _events: self._restart_supervisor("it has exited"))

    def fork(
        self, main: Callable[..., None], arguments: dict[str, Any], descriptors: dict[str, int], flags: int = 0
    ) -> tuple[int, int]:
        """Calls `main` in a new process, and returns its PID and pidfd.

        Args:
            main: One of `_MAINS`.
            arguments: Its keyword arguments.
            descriptors: Further ones, which the caller still owns. Those that are -1 are left out. Two are for the
                server instead: `cgroup` and `pid_namespace` say where the process starts.
            flags: The namespaces to create.

        Raises:
            KernelError, OSError: The process cannot be created.
        """
        present = {name: fd for name, fd in descriptors.items() if fd >= 0}
        # Closing this file leaves room for the pidfd, even at the limit of open files.
        with open(memfd_create("arguments"), "wb") as file:
            marshal.dump((main.__name__, arguments), file)
            file.flush()
            present["arguments"] = file.fileno()
            _send(self._channel, (flags, list(present)), list(present.values()))
        try:
            (pid, failure), pidfds = _receive(self._channel)
        except (OSError, EOFError):
            self._restart_supervisor("it did not respond")
        if failure:
            raise KernelError(*failure)
        if not pidfds:  # the limit was lowered meanwhile, so the kernel has dropped it
            os.kill(pid, signal.SIGKILL)
            if not self._is_below_keeper:
                os.waitpid(pid, 0)
            raise KernelError("recvmsg", errno.EMFILE)
        return pid, pidfds[0]

    def _restart_supervisor(self, reason: str) -> NoReturn:
        """Exits, because only a new supervisor can create a server that knows no container. The keeper starts one."""
        try:
            log(ERROR, "fork_server.lost", reason=reason, effect="the supervisor restarts")
            pidfd_send_signal(self._pidfd, signal.SIGKILL)
        finally:
            os._exit(1)


def _send(channel: socket.socket, message: Any, descriptors: list[int]) -> None:
    socket.send_fds(channel, [marshal.dumps(message)], descriptors)


def _receive(channel: socket.socket) -> tuple[Any, list[int]]:
    """Returns a message and its descriptors. Raises EOFError if the other process has exited."""
    data, ancillary, _, _ = channel.recvmsg(MAX_MESSAGE_BYTES, 256, socket.MSG_CMSG_CLOEXEC)
    return marshal.loads(data), unpack_descriptors(ancillary)  # noqa: S302 -- from our own socket pair


def _serve(channel: socket.socket, root: str) -> NoReturn:
    """Forks on request. Raises EOFError or OSError when the supervisor is gone."""
    rename_process(b"orch-fork\0--root\0" + os.fsencode(root))
    null = os.open(os.devnull, os.O_RDWR)
    for number in (0, 1, 2):  # the runtime's log is about all containers
        os.dup2(null, number)
    close_all_except(channel.fileno())
    disable_imports()
    own_pid_namespace = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
    while True:
        (flags, names), received = _receive(channel)
        pid = 0
        pidfds = []
        failure = None
        try:
            pid, pidfd = _fork(flags, dict(zip(names, received, strict=True)))
            pidfds.append(pidfd)
        except KernelError as error:
            failure = (error.call, error.number, error.path)
        if "pid_namespace" in names:
            process.setns(own_pid_namespace, process.CLONE_NEWPID)
        close_all(received)
        _send(channel, (pid, failure), pidfds)
        close_all(pidfds)


def _fork(flags: int, descriptors: dict[str, int]) -> tuple[int, int]:
    if "pid_namespace" in descriptors:  # this moves only future children
        process.setns(descriptors.pop("pid_namespace"), process.CLONE_NEWPID, "the container's PID namespace")
    pid, pidfd = process.clone3(flags | process.CLONE_PARENT, descriptors.pop("cgroup", -1))
    if pid:
        return pid, pidfd
    try:
        close_all_except(*descriptors.values())
        file = descriptors.pop("arguments")
        name, arguments = marshal.loads(os.pread(file, os.fstat(file).st_size, 0))  # noqa: S302 -- from the supervisor
        os.close(file)
        _MAINS[name](**arguments, **descriptors)
    finally:
        os._exit(CANNOT_EXECUTE)
