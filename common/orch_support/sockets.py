"""A socket option that both ends of a forwarded TCP connection need, to pass on a connection reset."""

import socket
import struct
from contextlib import suppress


def reset_on_close(connection: socket.socket) -> None:
    """Makes a TCP socket send a reset (RST) when it is closed, instead of ending the connection normally.

    The peer then cannot mistake an interrupted stream for a complete one.
    """
    with suppress(OSError):  # The socket may already be closed.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
