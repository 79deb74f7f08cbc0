"""Enlarges the buffers of a socket, because a packet can only be sent if it fits into the send buffer."""

from __future__ import annotations

import socket

SO_SNDBUFFORCE, SO_RCVBUFFORCE = 32, 33


def enlarge_buffers(sock: socket.socket, size_bytes: int) -> None:
    """Sets the sizes of a socket's send and receive buffers.

    Without CAP_NET_ADMIN, the kernel caps them at the sysctls net.core.wmem_max and net.core.rmem_max.
    """
    for forced, plain in ((SO_SNDBUFFORCE, socket.SO_SNDBUF), (SO_RCVBUFFORCE, socket.SO_RCVBUF)):
        try:
            sock.setsockopt(socket.SOL_SOCKET, forced, size_bytes)
        except PermissionError:
            sock.setsockopt(socket.SOL_SOCKET, plain, size_bytes)
