"""The fork server, a small helper process that forks containers and exec'd commands on behalf of the supervisor.

A fork has all of its parent's memory and descriptors, and the supervisor handles the settings and the output of every
container, so no process in a container may be a fork of the supervisor. A fork server is forked from the supervisor
before it has read any such data, and never receives any: it gets only flags and descriptors. A child's arguments are in
an in-memory file, which only that child reads.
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
    """Starts a fork server, the helper process that forks containers and commands, and sends requests to it.

    Create it before the supervisor reads anything about a container, because the server starts with a copy of the
    supervisor's memory.

    Args:
        root: The runtime's directory, which `ps` shows in the server's command line.
        loop: The supervisor's event loop.
        below_keeper: Whether the server and the processes that it forks are children of the keeper, instead of the
            supervisor.
    """

    def __init__(self, root: str, loop: Loop, *, below_keeper: bool) -> None:
        self._is_below_keeper = below_keeper
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        # Fill these caches now. Children need the values at a point where they cannot read the host's /proc.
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
        """Asks the fork server to fork a process that calls `main`, and returns that process's PID and pidfd.

        Args:
            main: The child's main function, which must be in `_MAINS`.
            arguments: The keyword arguments of `main`.
            descriptors: File descriptors to pass to `main` as further keyword arguments. The caller still owns them,
                and any that are -1 are left out. The entries `cgroup` and `pid_namespace` are used by the server
                instead, and say where the process starts.
            flags: The CLONE_NEW* flags of the namespaces to create.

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
        except OSError, EOFError:
            self._restart_supervisor("it did not respond")
        if failure:
            raise KernelError(*failure)
        if not pidfds:  # The limit of open files was lowered in the meantime, so the kernel has dropped the pidfd.
            os.kill(pid, signal.SIGKILL)
            if not self._is_below_keeper:
                os.waitpid(pid, 0)
            raise KernelError("recvmsg", errno.EMFILE)
        return pid, pidfds[0]

    def _restart_supervisor(self, reason: str) -> NoReturn:
        """Exits the supervisor after its fork server has failed, so that the keeper restarts it.

        Only a new supervisor can fork a server whose memory holds no container's data.
        """
        try:
            log(ERROR, "fork_server.lost", reason=reason, effect="the supervisor restarts")
            pidfd_send_signal(self._pidfd, signal.SIGKILL)
        finally:
            os._exit(1)


def _send(channel: socket.socket, message: Any, descriptors: list[int]) -> None:
    socket.send_fds(channel, [marshal.dumps(message)], descriptors)


def _receive(channel: socket.socket) -> tuple[Any, list[int]]:
    """Receives a message and its descriptors on the socket between the supervisor and a fork server.

    Raises EOFError if the other process has exited.
    """
    data, ancillary, _, _ = channel.recvmsg(MAX_MESSAGE_BYTES, 256, socket.MSG_CMSG_CLOEXEC)
    return marshal.loads(data), unpack_descriptors(ancillary)  # noqa: S302 -- from our own socket pair


def _serve(channel: socket.socket, root: str) -> NoReturn:
    """Runs the fork server's main loop, which forks one child for each request from the supervisor.

    Raises EOFError or OSError when the supervisor is gone.
    """
    rename_process(b"orch-fork\0--root\0" + os.fsencode(root))
    null = os.open(os.devnull, os.O_RDWR)
    for number in (0, 1, 2):  # Children must not inherit the runtime's log, which has information about all containers.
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
    if "pid_namespace" in descriptors:  # Joining a PID namespace affects only this process's future children.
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
