"""Asynchronous I/O on raw file descriptors (pipes, terminals and sockets)."""

import array
import asyncio
import errno
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from orch_agent.host.processes import wait_for_exit
from orch_runtime import pipe_server

#: The pipe server, a separate process that holds the pipes shared with containers. A container can keep such a pipe
#: locked, which would block the agent, so the functions below do their I/O on these pipes through the server.
PIPES = pipe_server.PipeServer()
_EXIT_TIMEOUT_S = 1.0


async def stop_pipe_server() -> None:
    """Tells the pipe server to exit, and waits for that. The wait is short, because a container can block the exit."""
    pid = PIPES.disconnect()
    if not pid:
        return
    with suppress(TimeoutError):
        async with asyncio.timeout(_EXIT_TIMEOUT_S):
            await wait_for_exit(pid)
        os.waitpid(pid, os.WNOHANG)  # noqa: ASYNC222 -- only reaps the process, which has exited


async def _call[Result](
    call: Callable[[int, Any], Result], descriptor: int, argument: int | bytes, closed: asyncio.Event
) -> Result:
    """Performs one `os.read` or `os.write` on a descriptor, through the pipe server if the server holds it.

    Raises:
        BrokenPipeError: the container keeps the pipe locked after ``closed`` is set.
    """
    channel = PIPES.channels.get(descriptor)
    if channel is None:
        return call(descriptor, argument)
    pipe_server.request(channel, call, argument)
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(channel, ready.set)
    try:
        await _either(ready, closed)
        async with asyncio.timeout(pipe_server.LAST_OUTPUT_S):
            await ready.wait()
    except TimeoutError:
        raise BrokenPipeError from None
    finally:
        if channel.fileno() >= 0:  # If the channel is closed, `close_descriptor` has already removed the reader.
            loop.remove_reader(channel)
    result: Result = pipe_server.response(channel)
    return result


def close_descriptor(descriptor: int) -> None:
    """Removes a descriptor from the event loop and closes it, through the pipe server if the server holds it."""
    loop = asyncio.get_running_loop()
    loop.remove_reader(descriptor)
    loop.remove_writer(descriptor)
    if descriptor in PIPES.channels:
        loop.remove_reader(PIPES.channels[descriptor])
        PIPES.close(descriptor)
    else:
        os.close(descriptor)


async def read_some(descriptor: int, closed: asyncio.Event) -> bytes:
    """Waits until data can be read from a non-blocking descriptor, and returns one chunk.

    Returns b"" at end of file, or if ``closed`` is set and no data is left. EIO also counts as end of file, because a
    terminal reports it once its process has exited.
    """
    loop = asyncio.get_running_loop()
    while True:
        # Check before reading: the process can write and exit while the pipe server's response is on its way.
        was_closed = closed.is_set()
        try:
            return await _call(os.read, descriptor, pipe_server.CHUNK_BYTES, closed)
        except BlockingIOError:
            if was_closed:
                return b""
        except OSError as error:
            if isinstance(error, ConnectionError) or error.errno == errno.EIO:
                return b""
            raise
        ready = asyncio.Event()
        loop.add_reader(descriptor, ready.set)
        try:
            await _either(ready, closed)
        finally:
            loop.remove_reader(descriptor)


async def write_all(descriptor: int, data: bytes, closed: asyncio.Event) -> bool:
    """Writes all of `data` to a non-blocking descriptor, waiting whenever it is full.

    Returns True on success, and False if the reader is gone or if ``closed`` is set while the write is blocked.
    """
    loop = asyncio.get_running_loop()
    rest = memoryview(data)
    while rest:
        try:
            written = await _call(os.write, descriptor, bytes(rest[: pipe_server.CHUNK_BYTES]), closed)
            rest = rest[written:]
            continue
        except BlockingIOError:
            if closed.is_set():
                return False
        except OSError as error:
            if isinstance(error, ConnectionError) or error.errno == errno.EIO:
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
