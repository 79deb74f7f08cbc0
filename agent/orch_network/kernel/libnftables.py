"""Runs commands in nft's language through the host's libnftables.

Use this module only in a network namespace that orch has just created. The library first parses the sets of all tables
in the namespace without validating them: version 1.0.6 crashes on sets that nft 1.1.3 has made. Any software on the
host can create such sets, and a task with NET_ADMIN can craft worse ones.

Source: libnftables(3).
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
from functools import cache

from orch_kernel import KernelError
from orch_network.errors import NetworkError
from orch_network.kernel import netns
from orch_network.kernel.netlink import NetlinkSocket

_LIBRARY = "libnftables.so.1"


class _LowDescriptor:
    """Keeps a low file descriptor number in reserve for the netlink socket of libnftables.

    The library waits with select(2), and aborts the process if the socket's number is 1024 or more. It also exits if it
    cannot open the socket. Without the reservation, tasks, published ports and DNS queries could use up all low
    numbers.
    """

    def __init__(self) -> None:
        self._placeholder: int | None = None

    def reserve(self) -> None:
        if self._placeholder is None:
            self._placeholder = os.open(os.devnull, os.O_RDONLY)

    def release(self) -> None:
        """Closes the placeholder descriptor, so that the socket which libnftables opens next gets a low number.

        This works because the kernel always assigns the lowest free number.
        """
        if self._placeholder is not None:
            os.close(self._placeholder)
            self._placeholder = None


_low_descriptor = _LowDescriptor()


@cache
def load() -> ctypes.CDLL:
    """Loads libnftables on the first call, and returns the library.

    The first call also reserves a low file descriptor for the library, so it must come before the process has opened
    many descriptors.

    Raises:
        NetworkError: The library is not installed on the host.
    """
    try:
        library = ctypes.CDLL(_LIBRARY)
    except OSError as failure:
        raise NetworkError(
            f"cannot set up the firewall rules: {failure}; install nftables (Debian and Ubuntu: apt install nftables)"
        ) from failure
    library.nft_ctx_new.restype = ctypes.c_void_p
    library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    _low_descriptor.reserve()
    return library


def run(commands: str, description: str, beside: NetlinkSocket) -> None:
    """Runs nft commands through libnftables as one transaction, in the network namespace of the socket ``beside``.

    Raises:
        KernelError: The library or the kernel refused a command, and nothing has changed.
    """
    library = load()
    with contextlib.ExitStack() as cleanup:
        namespaces = cleanup.enter_context(contextlib.closing(netns.Namespaces()))
        namespace_fd = netns.namespace_of_socket(beside)
        try:
            cleanup.enter_context(namespaces.inside(namespace_fd))
        finally:
            os.close(namespace_fd)
        _low_descriptor.release()
        cleanup.callback(_low_descriptor.reserve)
        # A context's socket and cache belong to one namespace and keep it alive, so each call creates its own context.
        context = ctypes.c_void_p(library.nft_ctx_new(0))
        cleanup.callback(library.nft_ctx_free, context)
        library.nft_ctx_buffer_error(context)
        if library.nft_run_cmd_from_buffer(context, commands.encode()) != 0:
            # The library reports no error number. Of its message, only the first line is reliable.
            errors = library.nft_ctx_get_error_buffer(context).decode(errors="replace")
            raise KernelError(description, errno.EIO, reason=errors.partition("\n")[0])
