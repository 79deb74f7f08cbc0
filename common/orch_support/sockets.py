"""Socket options that both ends of a forwarded connection need."""

import socket
import struct
from contextlib import suppress


def reset_on_close(connection: socket.socket) -> None:
    """Makes closing a TCP socket reset it, so that the peer cannot take an interrupted stream for a complete one."""
    with suppress(OSError):  # it is already closed
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
