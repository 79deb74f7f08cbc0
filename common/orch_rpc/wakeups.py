"""Keeps gRPC's I/O going while the event loop is busy.

The thread that does all of gRPC's I/O writes one byte to a socket for each completed operation, but the event loop
reads only one byte in each iteration. The socket holds about 280 such writes. When it is full, that thread blocks until
the loop has gone through some 200 iterations, and no message arrives meanwhile, not even Raft's. Decision 77 has the
figures.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

#: The reader of that socket. It takes one byte, and handles all operations that have completed.
_GRPC_READER: Final = "PollerCompletionQueue._handle_events"


def merge_wakeups() -> None:
    """Makes the running loop read all of gRPC's wake-up bytes at once. Call it before the first channel or server."""
    loop = asyncio.get_running_loop()
    add_reader = loop.add_reader

    def add_merging_reader(source: Any, reader: Callable[..., object], *arguments: object) -> None:
        if isinstance(reader, partial) and reader.func.__qualname__ == _GRPC_READER:
            reader = partial(_read_all, source, reader)
        add_reader(source, reader, *arguments)

    vars(loop)["add_reader"] = add_merging_reader


def _read_all(source: socket.socket, reader: Callable[[], object]) -> None:
    with suppress(BlockingIOError):  # the loops of other threads share the socket
        extra = len(source.recv(4096, socket.MSG_PEEK)) - 1  # gRPC's reader takes the last byte
        if extra:
            source.recv(extra)
        reader()
