"""Creates, enters and bind-mounts network namespaces.

Entering a namespace affects the calling thread, so nothing else may run on it meanwhile. Sockets stay in the namespace
where they were opened.
"""

# pathlib is avoided to save memory.
# ruff: noqa: PTH108, PTH116, PTH123

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import socket
from collections.abc import Iterator

from orch_kernel import KernelError, mounts
from orch_kernel.process import CLONE_NEWNET, setns, unshare
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket

_SIOCGSKNS = 0x894C
_SELF = "/proc/thread-self/ns/net"


class Namespaces:
    """Switches the calling thread into other network namespaces temporarily, and opens sockets in them.

    The thread always returns to the "home" namespace, in which this object was created.
    """

    def __init__(self) -> None:
        self.home_fd = os.open(_SELF, os.O_RDONLY | os.O_CLOEXEC)
        self._nsfs_device = os.fstat(self.home_fd).st_dev

    def close(self) -> None:
        """Closes the descriptor of the home namespace, to which the context managers return."""
        os.close(self.home_fd)

    @contextlib.contextmanager
    def inside(self, namespace_fd: int) -> Iterator[None]:
        """Runs the ``with`` block in the given network namespace. The process exits if it cannot switch back."""
        setns(namespace_fd, CLONE_NEWNET)
        try:
            yield
        finally:
            self._go_home()

    @contextlib.contextmanager
    def inside_new(self) -> Iterator[int]:
        """Creates a network namespace, runs the ``with`` block inside it, and yields the namespace's descriptor.

        The caller must close the descriptor, unless the block raises an exception.
        """
        unshare(CLONE_NEWNET)
        namespace_fd = -1
        try:
            namespace_fd = os.open(_SELF, os.O_RDONLY | os.O_CLOEXEC)
            yield namespace_fd
        except BaseException:
            if namespace_fd >= 0:
                os.close(namespace_fd)
            raise
        finally:
            self._go_home()

    def open_rtnetlink(self, path: str) -> contextlib.closing[NetlinkSocket]:
        """Opens an rtnetlink socket in the namespace mounted at ``path``, or raises KernelError."""
        namespace_fd = open_namespace(path)
        try:
            with self.inside(namespace_fd):
                return contextlib.closing(NetlinkSocket(NETLINK_ROUTE))
        finally:
            os.close(namespace_fd)

    def open_socket(self, path: str, family: int, kind: int) -> socket.socket:
        """Opens a socket in the namespace mounted at ``path``, or raises OSError."""
        namespace_fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            with self.inside(namespace_fd):
                return socket.socket(family, kind)
        finally:
            os.close(namespace_fd)

    def _go_home(self) -> None:
        try:
            setns(self.home_fd, CLONE_NEWNET)
        except KernelError as failure:
            os.write(2, f"orch: cannot return to the node's network namespace: {failure}\n".encode())
            os._exit(70)

    def is_namespace(self, path: str) -> bool:
        """Returns whether a namespace is mounted at ``path``."""
        try:
            return os.stat(path).st_dev == self._nsfs_device
        except FileNotFoundError:
            return False


def open_namespace(path: str) -> int:
    """Opens the namespace mounted at ``path``, and returns a descriptor that the caller must close.

    Raises:
        KernelError: The path cannot be opened.
    """
    try:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as failure:
        raise KernelError(f"open {path}", failure.errno or errno.EIO) from failure


def namespace_of_socket(sock: socket.socket | NetlinkSocket) -> int:
    """Returns a new descriptor for the network namespace of a socket (SIOCGSKNS). The caller must close it."""
    try:
        return fcntl.ioctl(sock.fileno(), _SIOCGSKNS)
    except OSError as failure:
        raise KernelError("ioctl(SIOCGSKNS)", failure.errno or errno.EIO) from failure


def pin(namespace_fd: int, path: str) -> None:
    """Bind-mounts a namespace at ``path``, so that it outlives this process."""
    os.close(os.open(path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o444))
    mounts.mount(f"/proc/self/fd/{namespace_fd}", path, "", mounts.MS_BIND)


def release(path: str) -> None:
    """Unmounts the namespace that is bind-mounted at ``path``, and deletes the mount point. Reverses `pin`.

    Stacked mounts are all removed. Nothing happens if the path does not exist.
    """
    while True:
        try:
            mounts.unmount(path, mounts.MNT_DETACH | mounts.UMOUNT_NOFOLLOW)
        except KernelError as failure:
            if failure.number == errno.ENOENT:
                return
            if failure.number != errno.EINVAL:
                raise
            break  # nothing is mounted there any more
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)


def write_sysctl(name: str, value: str) -> None:
    """Sets a ``net`` sysctl such as ``ipv4/ip_forward`` in the current namespace."""
    path = f"/proc/sys/net/{name}"
    try:
        with open(path, "w", encoding="ascii") as file:
            file.write(value)
    except OSError as failure:
        raise KernelError(f"write {value} to {path}", failure.errno or errno.EIO) from failure


def read_sysctl(name: str) -> str:
    """Returns a ``net`` sysctl of the current namespace, or "" if the kernel does not have it."""
    try:
        with open(f"/proc/sys/net/{name}", encoding="ascii") as file:
            return file.read().strip()
    except OSError:
        return ""
