"""Connects standard input and output to a socket, for clients that come through ssh."""

import os
import socket
import threading
from contextlib import suppress

_CHUNK_BYTES = 256 * 1024


def relay(peer: socket.socket) -> None:
    """Copies standard input to a socket, and the socket's data to standard output, until the peer closes.

    When standard input ends, the socket is half-closed, and the output continues.
    """

    def send() -> None:
        with suppress(OSError):
            while data := os.read(0, _CHUNK_BYTES):
                peer.sendall(data)
        with suppress(OSError):
            peer.shutdown(socket.SHUT_WR)

    threading.Thread(target=send, daemon=True).start()
    with suppress(ConnectionError):
        while data := peer.recv(_CHUNK_BYTES):
            while data:
                data = data[os.write(1, data) :]
