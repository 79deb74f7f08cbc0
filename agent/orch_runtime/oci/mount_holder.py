"""Keeps the mounts alive for a container that has no mount namespace of its own.

Such a container's root is a detached mount tree. Recent kernels (seen on 7.3) disconnect the mounts of that tree when
the descriptor from open_tree(2) is closed, so the container would lose /proc, /dev and its volumes. The container's
program must not inherit the descriptor, so a process outside holds it until the container's init process exits.
"""

from __future__ import annotations

import _socket  # the C module: `socket` is slow to import
import os
import select
import sys

from orch_kernel.descriptors import pidfd_open
from orch_runtime.child.steps import close_all_except
from orch_runtime.errors import StartFailed


def hold_mounts(channel: _socket.socket, pid: int) -> None:
    """Starts a process that holds the mount tree attached to the next message, without consuming the message.

    Args:
        channel: The socket to the container's init process. If the message is an error report, nothing is started.
        pid: The PID of the init process, which is a child of the caller.

    Raises:
        StartFailed: The container does not respond, or the process cannot be started.
    """
    try:
        _, attached, _, _ = channel.recvmsg(1, _socket.CMSG_SPACE(4), _socket.MSG_PEEK)
    except OSError as error:
        raise StartFailed(f"the container's set-up did not finish: {error}", 1) from error
    if not attached:
        return
    tree = int.from_bytes(attached[0][2], sys.byteorder)
    child = os.fork()
    if child == 0:
        _detach_and_wait(tree, pid)
    os.close(tree)
    if os.waitpid(child, 0)[1]:
        raise StartFailed("cannot start the process that holds the container's mounts; check the process limit", 1)


def _detach_and_wait(tree: int, pid: int) -> None:
    code = 1
    try:
        pidfd = pidfd_open(pid)
        close_all_except(tree, pidfd)
        os.closerange(0, 3)  # engines read the runtime's output until it ends
        os.chdir("/")
        os.setsid()
        if os.fork() == 0:
            exited = select.poll()
            exited.register(pidfd, select.POLLIN)
            exited.poll()
        code = 0
    finally:
        os._exit(code)
