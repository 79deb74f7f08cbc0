"""Connects to a task's own ports from inside its network namespace, for health checks and port forwarding.

The event loop's thread enters the namespace for the one call that creates the socket, with no ``await`` in between.
Other threads are not affected, as long as they read /proc/thread-self/net instead of /proc/net.
"""

from __future__ import annotations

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
from orch_runtime.errors import SHORTAGES

_namespaces: Final = cache(Namespaces)
_KIND: Final = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
_RETRY_S: Final = 0.05
LOOPBACK: Final = ("127.0.0.1", "::1")


def _open_socket(namespace: str | None, family: int) -> socket.socket:
    try:
        return _namespaces().open_socket(namespace, family, _KIND) if namespace else socket.socket(family, _KIND)
    except KernelError as error:  # usually the file is there, but the namespace is no longer mounted on it
        raise OSError(error.number if error.number in SHORTAGES else errno.ENOENT, str(error)) from error


async def _connect(connection: socket.socket, address: str, port: int) -> None:
    """Connects. A local handshake usually ends within the first call, which saves an iteration of the event loop."""
    while (result := connection.connect_ex((address, port))) in (errno.EINPROGRESS, errno.EALREADY):
        if result == errno.EALREADY:  # the server's backlog is full, and the kernel retries after a second
            await asyncio.sleep(_RETRY_S)
    if result:
        raise OSError(result, "")
    if connection.getsockname()[1] == port:  # a socket that draws its target's port connects to itself
        raise OSError(errno.ECONNREFUSED, "")


async def connect_inside(namespace: str | None, addresses: Iterable[str], port: int) -> socket.socket:
    """Returns a non-blocking TCP connection to the first address that accepts it, beginning with loopback.

    Args:
        namespace: the path at which the task's network namespace is mounted, or None for the node's.
        addresses: the task's own IP addresses.
        port: the port.

    Raises:
        OSError: a shortage, or the error of the first address. Usually nothing listens, or the namespace is gone.
    """
    return await connect_to_first(namespace, (*LOOPBACK, *addresses), port)


async def connect_to_first(namespace: str | None, addresses: Iterable[str], port: int) -> socket.socket:
    """Works like `connect_inside`, but tries only these addresses."""
    errors = []
    for address in addresses:
        try:
            with ExitStack() as cleanup:
                connection = _open_socket(namespace, socket.AF_INET6 if ":" in address else socket.AF_INET)
                await _connect(cleanup.enter_context(connection), address, port)
                cleanup.pop_all()
                return connection
        except OSError as error:
            if error.errno in SHORTAGES:
                raise
            errors.append(error.errno)
    raise OSError(errors[0], "")


def describe_failure(error: OSError, port: int) -> str:
    """Puts an error of a connection to a task into words."""
    if isinstance(error, ConnectionRefusedError):
        return f"nothing listens on port {port}"
    if isinstance(error, FileNotFoundError):
        return "the task's network is gone"
    return f"the connection to port {port} failed: {os.strerror(error.errno or errno.EIO).lower()}"
