"""Copies files into and out of a container (`orch cp`) with a helper process."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from orch_agent.client_stream import ClientStream
from orch_agent.containers.messages import COPY_HELPER, PACK_HELPER, CopyIn, CopyOut, PackChanges, PackRoot
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import Owner
from orch_agent.helpers.process import STREAM_TIMEOUT_S, Helper, start_helper
from orch_proto import defaults
from orch_proto import node_pb2 as calls

FRAME_BYTES = 128 * 1024


async def send_archive(
    request: CopyOut | PackRoot | PackChanges, owner: Owner, send: Callable[[bytes], Awaitable[object]]
) -> None:
    """Runs a helper process that creates a tar archive of a container's files, and streams it to `send`.

    Raises:
        RelayFailed: the helper could not create the archive.
    """
    async with _start(request, owner) as helper:
        while data := await helper.read(FRAME_BYTES):
            await send(data)
        await helper.wait_until_done()


async def receive_archive(request: CopyIn, owner: Owner, client: ClientStream) -> None:
    """Receives a tar archive from the client, and has a helper process extract it in a container.

    Raises:
        RelayFailed: the client disconnected or stalled, or the helper could not extract the files.
    """
    async with _start(request, owner) as helper:
        await client.send(calls.RelayOutput(ready=True))
        try:
            await _feed(helper, client)
        except TimeoutError as error:
            raise RelayFailed("CANCELLED", "the copy has stalled; the files received so far were kept") from error
        except BrokenPipeError, ConnectionResetError:  # The helper has stopped reading. Its result says why.
            await helper.wait_until_done()


def _start(request: CopyIn | CopyOut | PackRoot | PackChanges, owner: Owner) -> AbstractAsyncContextManager[Helper]:
    module = COPY_HELPER if isinstance(request, CopyIn | CopyOut) else PACK_HELPER
    descriptor = request.namespace if isinstance(request, PackRoot) else request.root
    name = "the helper that copies the files"
    return start_helper(module, request, name=name, owner=owner, timeout_s=STREAM_TIMEOUT_S, descriptors=[descriptor])


async def _feed(helper: Helper, client: ClientStream) -> None:
    limit_s = defaults.STALLED_STREAM_MS / 1000
    async with asyncio.timeout(limit_s) as limit:
        while (frame := await client.next_input()) is not None:
            limit.reschedule(asyncio.get_running_loop().time() + limit_s)
            kind = frame.WhichOneof("input")
            if kind == "data":
                await helper.write(frame.data)
            elif kind == "end_of_data":
                helper.close_input()
                await helper.wait_until_done()
                return
    raise RelayFailed("CANCELLED", "the client disconnected during the copy; the files received so far were kept")
