"""Forwards one TCP connection between a client's stream and a port of a task (`orch port-forward`)."""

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
#: The largest frame that is sent. The leader buffers a number of frames for each connection whose client is not
#: reading.
_READ_BYTES = 65536


async def forward_connection(connect: Connector, port: int, client: ClientStream) -> None:
    """Connects to a task's TCP port, and copies data between that connection and the client.

    Returns once both sides have closed or one has failed.

    Raises:
        RelayFailed: the connection cannot be made, or the task has stopped reading from it.
    """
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
                # Close with a TCP reset, so that the task does not mistake an interruption for the end of its input.
                reset_on_close(connection)
            listening.cancel()
            copying.cancel()
            await asyncio.gather(listening, copying, return_exceptions=True)


async def _copy_input(client: ClientStream, connection: socket.socket, ended: asyncio.Event) -> None:
    """Copies the client's data to the task's connection, until the client disconnects.

    Sets `ended` once no more data can be sent: the client has ended its input, or a write has failed.
    """
    while (frame := await client.next_input()) is not None:
        try:
            if not frame.end_of_data:
                # The write needs a timeout, because a client's disconnect is not noticed until this frame has been
                # written.
                async with asyncio.timeout(defaults.STALLED_STREAM_MS / 1000):
                    await asyncio.get_running_loop().sock_sendall(connection, frame.data)
                continue
            connection.shutdown(socket.SHUT_WR)
        except TimeoutError as error:
            raise RelayFailed(
                "CANCELLED", "the task has stopped reading from the connection; check its logs"
            ) from error
        except OSError:
            pass  # `_copy_output` reports the failure.
        ended.set()


async def _copy_output(
    client: ClientStream, connection: socket.socket, input_ended: asyncio.Event, port: int
) -> calls.RelayOutput:
    """Copies data from the task's connection to the client, until the task closes the connection or it fails.

    Returns the final message for the caller to send: an error, or an empty result once the client's input has ended
    too.
    """
    try:
        while data := await asyncio.get_running_loop().sock_recv(connection, _READ_BYTES):
            await client.send(calls.RelayOutput(data=data))
    except OSError as error:
        return calls.RelayOutput(error=calls.CallError(code="CANCELLED", message=describe_failure(error, port)))
    await client.send(calls.RelayOutput(end_of_data=True))
    await input_ended.wait()
    return calls.RelayOutput(result=calls.RelayResult())
