"""Allocates a pseudo-terminal in a container and sends its master to the client."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import termios

from orch_kernel import mounts
from orch_runtime.errors import SetupFailed

_TIOCGPTPEER = 0x5441  # include/uapi/asm-generic/ioctls.h
_TIOCSPTLCK = 0x40045431
_PTMX = (5, 2)  # Documentation/admin-guide/devices.txt


def open_terminal(rows: int, columns: int) -> tuple[int, int]:
    """Opens a new terminal on the container's devpts and returns (master, slave).

    Call this inside the container's mount namespace. The slave is opened through the master, because a path under
    /dev/pts cannot be trusted.

    Raises:
        SetupFailed: The container has no devpts or has run out of terminals.
    """
    try:
        master = os.open("/dev/pts/ptmx", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC | os.O_NOFOLLOW)
        device = os.fstat(master).st_rdev
        if (os.major(device), os.minor(device)) != _PTMX:
            raise SetupFailed(
                "terminal: the container's /dev/pts/ptmx is not the ptmx device; mount a devpts at /dev/pts"
            )
        fcntl.ioctl(master, _TIOCSPTLCK, struct.pack("i", 0))
        slave = fcntl.ioctl(master, _TIOCGPTPEER, os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
        if rows and columns:
            fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
    except OSError as error:
        raise SetupFailed(f"terminal: {error.strerror}; the container needs a devpts at /dev/pts") from error
    return master, slave


def send_master(console_fd: int, master: int) -> None:
    """Sends a terminal's master descriptor over the Unix socket `console_fd`, and closes both descriptors.

    Raises:
        SetupFailed: The send failed.
    """
    console = socket.socket(fileno=console_fd)
    try:
        socket.send_fds(console, [b"/dev/pts/ptmx"], [master])
    except OSError as error:
        raise SetupFailed(f"cannot send the terminal to the client: {error.strerror}") from error
    finally:
        console.close()
        os.close(master)


def control(slave: int) -> None:
    """Makes `slave` the controlling terminal. This process must be a session leader."""
    fcntl.ioctl(slave, termios.TIOCSCTTY, 0)


def take_control(slave: int, uid: int) -> None:
    """Makes `slave` the controlling terminal and changes its owner to `uid`."""
    control(slave)
    os.fchown(slave, uid, -1)


def mount_console(slave: int) -> None:
    """Bind-mounts the terminal on /dev/console (OCI config.md, "Process").

    Symlinks are rejected, because one in the image could redirect the mount onto a kernel file.
    """
    root_fd = os.open("/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    mount_point = mounts.open_target(root_fd, "/dev/console", directory=False, no_symlinks=True)
    tree = mounts.open_tree(slave, "", mounts.AT_EMPTY_PATH | mounts.OPEN_TREE_CLONE)
    mounts.move_mount_fd(tree, mount_point, "/dev/console")
    for fd in (tree, mount_point, root_fd):
        os.close(fd)
