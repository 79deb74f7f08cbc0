"""Joins a client's stream to one TCP connection to a task (`orch port-forward`)."""

from __future__ import annotations

import asyncio
import socket

from orch_agent.client_stream import ClientStream
from orch_agent.errors import RelayFailed
from orch_agent.task.connections import describe_failure
from orch_agent.task.port_probes import Connector
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_support.sockets import reset_on_close

_CONNECT_WAIT_S = 10.0
#: The leader buffers a number of frames for each connection that is not being read.
_READ_BYTES = 65536


async def forward_connection(connect: Connector, port: int, client: ClientStream) -> None:
    """Copies data until both sides have closed or one fails. Raises `RelayFailed` if it cannot connect, or stalls."""
    try:
        async with asyncio.timeout(_CONNECT_WAIT_S):
            connection = await connect(port)
    except TimeoutError as error:
        raise RelayFailed("FAILED_PRECONDITION", f"port {port} does not answer; check the task's logs") from error
    except OSError as error:
        advice = "check the port, and the task's logs"
        raise RelayFailed("FAILED_PRECONDITION", f"{describe_failure(error, port)}; {advice}") from error
    with connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await client.send(calls.RelayOutput(ready=True))
        input_ended = asyncio.Event()
        listening = asyncio.create_task(_copy_input(client, connection, input_ended), name="forward-input")
        copying = asyncio.create_task(_copy_output(client, connection, input_ended, port), name="forward-output")
        try:
            await asyncio.wait({listening, copying}, return_when=asyncio.FIRST_COMPLETED)
            if copying.done():
                await client.send(copying.result())
                await client.finish(listening)
            else:
                listening.result()
        finally:
            if not input_ended.is_set():
                reset_on_close(connection)  # The task must not mistake an interruption for the end of its input.
            listening.cancel()
            copying.cancel()
            await asyncio.gather(listening, copying, return_exceptions=True)


async def _copy_input(client: ClientStream, connection: socket.socket, ended: asyncio.Event) -> None:
    """Returns when the client has disconnected. Sets `ended` when no more data can follow."""
    while (frame := await client.next_input()) is not None:
        try:
            if not frame.end_of_data:
                async with asyncio.timeout(defaults.STALLED_STREAM_MS / 1000):  # a disconnect waits behind this frame
                    await asyncio.get_running_loop().sock_sendall(connection, frame.data)
                continue
            connection.shutdown(socket.SHUT_WR)
        except TimeoutError as error:
            raise RelayFailed(
                "CANCELLED", "the task has stopped reading from the connection; check its logs"
            ) from error
        except OSError:
            pass  # `_copy_output` reports it
        ended.set()


async def _copy_output(
    client: ClientStream, connection: socket.socket, input_ended: asyncio.Event, port: int
) -> calls.RelayOutput:
    """Returns the call's last message."""
    try:
        while data := await asyncio.get_running_loop().sock_recv(connection, _READ_BYTES):
            await client.send(calls.RelayOutput(data=data))
    except OSError as error:
        return calls.RelayOutput(error=calls.CallError(code="CANCELLED", message=describe_failure(error, port)))
    await client.send(calls.RelayOutput(end_of_data=True))
    await input_ended.wait()
    return calls.RelayOutput(result=calls.RelayResult())
