"""Shared code for serving the leader's long-running calls to a node, such as volume transfers and backups.

It reads the caller's input frames, sends progress, and ends the call with a result or an error.
"""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc

from orch_agent.client_stream import ClientStream
from orch_agent.errors import RelayFailed
from orch_agent.volumes.errors import NoSpace, VolumeError, VolumeNotFound
from orch_images.errors import ImageError
from orch_proto import defaults
from orch_proto import node_pb2 as calls


class CallerFrames:
    """Reads the frames that the caller of a streaming call sends, and hands them to the call's handler one by one.

    A single background task reads until the stream ends, because cancelling a gRPC read would drop the node's reply.
    """

    def __init__(self, client: ClientStream) -> None:
        self._frames: asyncio.Queue[calls.RelayInput] = asyncio.Queue(1)
        self._is_wanted = True
        self.listening = asyncio.create_task(self._listen(client), name="volume-caller")

    async def _listen(self, client: ClientStream) -> None:
        with suppress(grpc.aio.AioRpcError):
            while (frame := await client.next_input()) is not None:
                if self._is_wanted:
                    await self._frames.put(frame)
        if self._is_wanted:
            await self._frames.put(calls.RelayInput(cancel=True))

    async def next(self, *kinds: str) -> calls.RelayInput:
        """Returns the caller's next frame, which must be one of the given kinds, such as "data" or "proceed".

        Raises:
            RelayFailed: the frame is of another kind, or the caller has hung up.
        """
        frame = await self._frames.get()
        if frame.WhichOneof("input") not in kinds:
            raise RelayFailed("CANCELLED", "the transfer was interrupted")
        return frame

    def discard(self) -> None:
        """Drops the queued frame and all frames that the caller sends from now on."""
        self._is_wanted = False
        with suppress(asyncio.QueueEmpty):
            self._frames.get_nowait()


@asynccontextmanager
async def answering(client: ClientStream, result: calls.RelayResult) -> AsyncIterator[CallerFrames]:
    """Wraps the handler of a streaming call: yields the caller's frames, and sends the call's last message.

    That message is `result` if the block succeeds. If the block raises a volume, image, relay or OS error, the error is
    sent to the caller instead of being raised.
    """
    frames = CallerFrames(client)
    try:
        try:
            yield frames
            last = calls.RelayOutput(result=result)
        except (RelayFailed, VolumeError, ImageError) as error:
            failure = calls.CallError(code=_code(error), message=error.reason, advice=error.advice)
            last = calls.RelayOutput(error=failure)
        except OSError as error:
            last = calls.RelayOutput(error=calls.CallError(code=_code(error), message=str(error)))
        frames.discard()
        await client.send(last)
        await client.finish(frames.listening)
    finally:
        frames.listening.cancel()


async def run_with_progress[T](
    work: Coroutine[Any, Any, T], progress: calls.Progress, client: ClientStream, frames: CallerFrames
) -> T:
    """Runs `work` and returns its result, meanwhile sending the caller the `progress` that `work` keeps updating.

    Raises:
        RelayFailed: the caller has hung up, and the work has been cancelled.
    """
    working = asyncio.create_task(work, name="leader-call")
    interval_s = defaults.TRANSFER_PROGRESS_MS / 1000
    try:
        while True:
            await asyncio.wait({working, frames.listening}, timeout=interval_s, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                return working.result()
            if frames.listening.done():
                raise RelayFailed("CANCELLED", "the transfer was interrupted")
            await client.send(calls.RelayOutput(progress=progress))
    finally:
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)


def _code(error: Exception) -> str:
    if isinstance(error, RelayFailed):
        return error.code
    if isinstance(error, NoSpace):
        return "RESOURCE_EXHAUSTED"
    return "NOT_FOUND" if isinstance(error, VolumeNotFound) else "FAILED_PRECONDITION"
