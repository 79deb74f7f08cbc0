"""Connects to a task's own ports from inside its network namespace, for health checks and port forwarding.

The event loop's thread enters the namespace for the one call that creates the socket, with no ``await`` in between.
Other threads are not affected, as long as they read /proc/thread-self/net instead of /proc/net.
"""

import asyncio
import errno
import os
import socket
from collections.abc import Iterable
from contextlib import ExitStack
from functools import cache
from typing import Final

from orch_kernel import KernelError
from orch_network.kernel.netns import Namespaces
from orch_runtime.errors import EXHAUSTION_ERRNOS

_namespaces: Final = cache(Namespaces)
_KIND: Final = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
_RETRY_S: Final = 0.05
LOOPBACK: Final = ("127.0.0.1", "::1")


def _open_socket(namespace: str | None, family: int) -> socket.socket:
    try:
        return _namespaces().open_socket(namespace, family, _KIND) if namespace else socket.socket(family, _KIND)
    # Usually the namespace's file still exists, but the namespace is no longer mounted on it.
    except KernelError as error:
        raise OSError(error.number if error.number in EXHAUSTION_ERRNOS else errno.ENOENT, str(error)) from error


async def _connect(connection: socket.socket, address: str, port: int) -> None:
    """Connects a non-blocking socket by polling connect(2), and raises OSError if the connection fails.

    A local handshake usually completes within the first call, so polling saves an iteration of the event loop.
    """
    while (result := connection.connect_ex((address, port))) in (errno.EINPROGRESS, errno.EALREADY):
        if result == errno.EALREADY:  # The server's backlog is full, and the kernel retries after a second.
            await asyncio.sleep(_RETRY_S)
    if result:
        raise OSError(result, "")
    # TCP self-connect: if the ephemeral port happens to be the target port, the socket connects to itself.
    if connection.getsockname()[1] == port:
        raise OSError(errno.ECONNREFUSED, "")


async def connect_inside(namespace: str | None, addresses: Iterable[str], port: int) -> socket.socket:
    """Opens a non-blocking TCP connection to a task's port, from inside the task's network namespace.

    The loopback addresses are tried first, and then each of `addresses`, until one accepts the connection.

    Args:
        namespace: the path at which the task's network namespace is mounted, or None for the node's namespace.
        addresses: the task's own IP addresses.
        port: the TCP port to connect to.

    Raises:
        OSError: the node is out of resources such as file descriptors, or no address accepted the connection. In the
            second case, this is the error of the first address: usually nothing listens, or the namespace is gone.
    """
    return await connect_to_first(namespace, (*LOOPBACK, *addresses), port)


async def connect_to_first(namespace: str | None, addresses: Iterable[str], port: int) -> socket.socket:
    """Returns a non-blocking TCP connection to the first of `addresses` that accepts it, in a network namespace.

    The arguments and errors are those of `connect_inside`, but the loopback addresses are not added.
    """
    errors = []
    for address in addresses:
        try:
            with ExitStack() as cleanup:
                connection = _open_socket(namespace, socket.AF_INET6 if ":" in address else socket.AF_INET)
                await _connect(cleanup.enter_context(connection), address, port)
                cleanup.pop_all()
                return connection
        except OSError as error:
            if error.errno in EXHAUSTION_ERRNOS:
                raise
            errors.append(error.errno)
    raise OSError(errors[0], "")


def describe_failure(error: OSError, port: int) -> str:
    """Returns a message for the user that explains why a connection to a task's port failed."""
    if isinstance(error, ConnectionRefusedError):
        return f"nothing listens on port {port}"
    if isinstance(error, FileNotFoundError):
        return "the task's network is gone"
    return f"the connection to port {port} failed: {os.strerror(error.errno or errno.EIO).lower()}"
