"""Copies files into and out of a container (`orch cp`) with a helper process."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from orch_agent.client_stream import ClientStream
from orch_agent.containers import copy_worker, pack_worker
from orch_agent.containers.copy_worker import CopyIn, CopyOut
from orch_agent.containers.pack_worker import PackChanges, PackRoot
from orch_agent.errors import HelperDied, RelayFailed
from orch_agent.helper_process import HelperProcess, start_helper
from orch_proto import defaults
from orch_proto import node_pb2 as calls

FRAME_BYTES = 128 * 1024
EXIT_TIMEOUT_S = 5.0


async def send_archive(request: CopyOut | PackRoot | PackChanges, send: Callable[[bytes], Awaitable[object]]) -> None:
    """Runs a helper process that creates a tar archive of a container's files, and streams it to `send`.

    Raises:
        RelayFailed: the helper could not create the archive.
    """
    async with _start(request) as helper:
        while data := await helper.output.read(FRAME_BYTES):
            await send(data)
        await _wait_until_done(helper)


async def receive_archive(request: CopyIn, client: ClientStream) -> None:
    """Receives a tar archive from the client, and has a helper process extract it in a container.

    Raises:
        RelayFailed: the client disconnected or stalled, or the helper could not extract the files.
    """
    async with _start(request) as helper:
        await client.send(calls.RelayOutput(ready=True))
        try:
            await _feed(helper, client)
        except TimeoutError as error:
            raise RelayFailed("CANCELLED", "the copy has stalled; the files received so far were kept") from error
        except (BrokenPipeError, ConnectionResetError):  # The helper has stopped reading. Its result says why.
            await _wait_until_done(helper)


def _start(request: CopyIn | CopyOut | PackRoot | PackChanges) -> AbstractAsyncContextManager[HelperProcess]:
    module = copy_worker if isinstance(request, CopyIn | CopyOut) else pack_worker
    descriptor = request.namespace if isinstance(request, PackRoot) else request.root
    return start_helper(
        module.__name__, request, name="the copy process", kill_wait_s=EXIT_TIMEOUT_S, descriptors=[descriptor]
    )


async def _feed(helper: HelperProcess, client: ClientStream) -> None:
    limit_s = defaults.STALLED_STREAM_MS / 1000
    async with asyncio.timeout(limit_s) as limit:
        while (frame := await client.next_input()) is not None:
            limit.reschedule(asyncio.get_running_loop().time() + limit_s)
            kind = frame.WhichOneof("input")
            if kind == "data":
                helper.input.write(frame.data)
                await helper.input.drain()
            elif kind == "end_of_data":
                helper.input.close()
                await _wait_until_done(helper)
                return
    raise RelayFailed("CANCELLED", "the client disconnected during the copy; the files received so far were kept")


async def _wait_until_done(helper: HelperProcess) -> None:
    try:
        await helper.wait_until_done()
    except HelperDied as error:
        if not error.was_killed:
            raise
        raise RelayFailed(
            "RESOURCE_EXHAUSTED",
            "the copy was killed because the task ran out of memory or exited; files in /dev/shm or a tmpfs "
            "count against the task's memory limit and its quota: copy less, or raise them",
        ) from error
