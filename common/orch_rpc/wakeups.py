"""Keeps gRPC's I/O thread from blocking on its wake-up socket while the event loop is busy.

The thread that does all of gRPC's I/O wakes the event loop by writing one byte to a socket for each completed
operation, but the loop reads only one byte in each iteration. The socket buffers about 280 such writes. When it is
full, the thread blocks until the loop has gone through some 200 iterations, and no message arrives meanwhile, not even
Raft's. Decision 77 has the figures.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

#: The name of gRPC's callback for the wake-up socket. It reads one byte, and handles all operations that have
#: completed.
_GRPC_READER: Final = "PollerCompletionQueue._handle_events"


def merge_wakeups() -> None:
    """Makes the running event loop read all pending bytes from gRPC's wake-up socket at once.

    Call this before the first channel or server is created.
    """
    loop = asyncio.get_running_loop()
    add_reader = loop.add_reader

    def add_merging_reader(source: Any, reader: Callable[..., object], *arguments: object) -> None:
        if isinstance(reader, partial) and reader.func.__qualname__ == _GRPC_READER:
            reader = partial(_read_all, source, reader)
        add_reader(source, reader, *arguments)

    vars(loop)["add_reader"] = add_merging_reader


def _read_all(source: socket.socket, reader: Callable[[], object]) -> None:
    with suppress(BlockingIOError):  # The event loops of other threads share the socket, and may have emptied it.
        extra = len(source.recv(4096, socket.MSG_PEEK)) - 1  # Leave one byte for gRPC's own reader.
        if extra:
            source.recv(extra)
        reader()
