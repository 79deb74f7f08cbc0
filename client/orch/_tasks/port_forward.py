"""Forwards the TCP connections of a local port to a task, with a separate `NodeStream` for each connection."""

import asyncio
import errno
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from orch._connection.notices import Notice, NoticeHandler
from orch._node_stream import NodeStream
from orch_rpc.errors import FailedPrecondition, OrchError
from orch_support.sockets import reset_on_close


@asynccontextmanager
async def forwarding(
    open_stream: Callable[[], NodeStream], address: str, port: int, what: str, on_notice: NoticeHandler
) -> AsyncIterator[int]:
    """Listens on a local TCP port for the duration of the block, and yields the port's number.

    Each accepted connection is forwarded over a new stream from `open_stream`. If that fails, the connection is reset,
    and `on_notice` gets a notice with `what` as its headline.

    Raises:
        FailedPrecondition: it is not possible to listen on the address and port.
    """
    connections: set[asyncio.Task[None]] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_complete = False
        try:
            async with open_stream() as stream:
                await _copy(stream, reader, writer)
            is_complete = True
        except OrchError as error:
            on_notice(Notice(what, error.why or error.what, error.advice))
        except OSError:
            pass  # The local application has closed the connection.
        finally:
            if not is_complete:
                reset_on_close(writer.get_extra_info("socket"))
            writer.transport.abort()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(serve(reader, writer))
        connections.add(task)
        task.add_done_callback(connections.discard)

    try:
        server = await asyncio.start_server(accept, address, port, backlog=1024)
    except OSError as error:
        number = error.errno or errno.EADDRNOTAVAIL
        # The resolver's error numbers are negative, and `strerror` does not know them.
        why = os.strerror(number).lower() if number > 0 else "the address is not valid"
        is_taken = number in (errno.EADDRINUSE, errno.EACCES)
        advice = "choose another local port, or 0 for any free one" if is_taken else "use an address of this machine"
        raise FailedPrecondition(f"cannot listen on port {port} of {address}", why, advice) from error
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for task in connections:
            task.cancel()
        await asyncio.gather(*connections, return_exceptions=True)


async def _copy(stream: NodeStream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        while data := await reader.read(65536):
            yield data

    # Make `drain` flush everything, so that no data is still buffered when the stream ends.
    writer.transport.set_write_buffer_limits(0)
    stream.upload(chunks())
    async for output in stream:
        if output.end_of_data:
            writer.write_eof()
        elif data := output.data:
            writer.write(data)
            await writer.drain()
