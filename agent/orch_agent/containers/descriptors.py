"""Asynchronous I/O on raw file descriptors (pipes, terminals and sockets)."""

from __future__ import annotations

import array
import asyncio
import errno
import os
import socket

READ_BYTES = 65536


async def read_some(descriptor: int, closed: asyncio.Event) -> bytes:
    """Waits for data and returns it. Returns b"" at end of file, or if ``closed`` is set and no data is left.

    A terminal reports EIO instead of end of file once its program has exited.
    """
    loop = asyncio.get_running_loop()
    while True:
        try:
            return os.read(descriptor, READ_BYTES)
        except BlockingIOError:
            if closed.is_set():
                return b""
        except OSError as error:
            if error.errno == errno.EIO:
                return b""
            raise
        ready = asyncio.Event()
        loop.add_reader(descriptor, ready.set)
        try:
            await _either(ready, closed)
        finally:
            loop.remove_reader(descriptor)


async def write_all(descriptor: int, data: bytes, closed: asyncio.Event) -> bool:
    """Writes all data. Returns False if the reader is gone, or if ``closed`` is set while the write is blocked."""
    loop = asyncio.get_running_loop()
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[os.write(descriptor, rest) :]
            continue
        except BlockingIOError:
            if closed.is_set():
                return False
        except OSError as error:
            if error.errno in (errno.EPIPE, errno.EIO):
                return False
            raise
        ready = asyncio.Event()
        loop.add_writer(descriptor, ready.set)
        try:
            await _either(ready, closed)
        finally:
            loop.remove_writer(descriptor)
    return True


async def receive_descriptor(connection: socket.socket) -> int:
    """Receives a file descriptor over a socket. Returns -1 if the peer closes it without sending one."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(connection, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(connection)
    _, ancillary, _, _ = connection.recvmsg(64, socket.CMSG_SPACE(4), socket.MSG_CMSG_CLOEXEC)
    received = array.array("i")
    for level, kind, payload in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            received.frombytes(payload[: len(payload) - len(payload) % received.itemsize])
    return received[0] if received else -1


async def _either(first: asyncio.Event, second: asyncio.Event) -> None:
    waiting = {asyncio.ensure_future(first.wait()), asyncio.ensure_future(second.wait())}
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for waiter in waiting:
            waiter.cancel()
