"""Socket buffer sizes. A packet must fit into the send buffer."""

from __future__ import annotations

import socket

SO_SNDBUFFORCE, SO_RCVBUFFORCE = 32, 33


def enlarge_buffers(sock: socket.socket, size_bytes: int) -> None:
    """Sets the send and receive buffer sizes. Without CAP_NET_ADMIN they are capped by net.core.[rw]mem_max."""
    for forced, plain in ((SO_SNDBUFFORCE, socket.SO_SNDBUF), (SO_RCVBUFFORCE, socket.SO_RCVBUF)):
        try:
            sock.setsockopt(socket.SOL_SOCKET, forced, size_bytes)
        except PermissionError:
            sock.setsockopt(socket.SOL_SOCKET, plain, size_bytes)
