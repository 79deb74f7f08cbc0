"""Manages the streams of one volume transfer: to the client, and to the nodes that read and write the data."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager, closing, suppress
from typing import Any, Final

from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.relay.broker import Relay, RelayBroker
from orch_manager.relay.reader import RelayReader, connection_lost
from orch_manager.state.volumes.copies import node_name
from orch_proto import defaults
from orch_proto.node_pb2 import Progress, RelayCall, RelayInput, RelayOutput, VolumeReport
from orch_rpc.errors import FailedPrecondition, OrchError, Unavailable
from orch_support.cancellation import TaskGroup

_QUEUE_FRAMES: Final = 16
_WATCH_S: Final = 0.5
_IDLE_S: Final = defaults.VOLUME_TRANSFER_IDLE_MS / 1000


class NodeEnd:
    """The leader's handle on one node's side of a volume transfer: sends the node data, and receives its reports."""

    def __init__(self, relay: Relay) -> None:
        self.relay = relay
        #: The node's reports, in order. An empty report means that the node's call has finished.
        self.reports: asyncio.Queue[VolumeReport] = asyncio.Queue(_QUEUE_FRAMES)
        #: Called with each part of the archive that the node sends.
        self.on_data: Callable[[bytes], Awaitable[None]] | None = None
        #: If set, the node's progress is forwarded to the client, with the names and the total from this message.
        self.shown: Progress | None = None

    async def write(self, data: bytes) -> None:
        """Sends a part of the volume's archive to the node."""
        await self.relay.send(RelayInput(data=data))

    async def step(self, *, end_of_data: bool = False) -> VolumeReport:
        """Tells the node to take the next step of the transfer, and waits for its report.

        With `end_of_data`, the message tells the node that the archive is complete instead.
        """
        await self.relay.send(RelayInput(end_of_data=True) if end_of_data else RelayInput(proceed=True))
        return await self.reports.get()


class TransferStreams:
    """Runs one volume transfer, with its relayed streams to nodes and its queue of output for the client.

    The transfer runs in its own asyncio task, so that a client that stops reading does not stall a move.
    """

    def __init__(self, registry: SessionRegistry, broker: RelayBroker) -> None:
        self.registry = registry
        self._broker = broker
        self._outputs: asyncio.Queue[RelayOutput] = asyncio.Queue(_QUEUE_FRAMES)
        self._group = TaskGroup()
        self._active_s = 0.0
        #: The name of the node that has refused the transfer or become unreachable, or an empty string.
        self.failed_node = ""

    async def run(self, work: Coroutine[Any, Any, None]) -> AsyncGenerator[RelayOutput]:
        """Runs the transfer `work` in the background, and yields the messages that it sends to the client.

        `work` is cancelled when the caller stops iterating or a node fails. The first error is raised at the end.
        """

        async def supervise() -> BaseException | None:
            failure = None
            try:
                async with self._group:
                    await work
            except ExceptionGroup as errors:
                failure = errors.exceptions[0]
            self._outputs.shutdown()
            return failure

        task = asyncio.create_task(supervise(), name="volume-transfer")
        try:
            with suppress(asyncio.QueueShutDown):
                while True:
                    yield await self._outputs.get()
            if failure := await task:
                raise failure
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            work.close()

    async def run_unattended[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Runs the transfer `work` without a client, discards its messages, and returns its result."""
        results = []

        async def keep_result() -> None:
            results.append(await work)

        with closing(work):
            async with aclosing(self.run(keep_result())) as outputs:
                async for _ in outputs:
                    pass
        return results[0]

    async def send(self, output: RelayOutput) -> None:
        """Queues a message for the transfer's client, and waits if the client is slow and the queue is full."""
        await self._outputs.put(output)

    def say(self, text: str) -> None:
        """Queues a line of progress text for the transfer's client, or drops it if the client's queue is full."""
        with suppress(asyncio.QueueFull, asyncio.QueueShutDown):
            self._outputs.put_nowait(RelayOutput(progress=Progress(text=text)))

    @asynccontextmanager
    async def open(self, what: str, node_id: str, call: RelayCall) -> AsyncIterator[tuple[NodeEnd, VolumeReport]]:
        """Starts a node's side of the transfer, and yields a `NodeEnd` for it with the node's first report.

        `what` is the first part of any error message.

        Raises:
            OrchError: the node is unreachable or refuses the call. Later failures end the whole transfer.
        """
        await self._broker.wait_for(node_id)
        name = node_name(self.registry.store, node_id)
        session = self.registry.sessions.get(node_id)
        if session is None:
            self.failed_node = name
            raise Unavailable(what, f"node {name} is unreachable", "repeat the command when it is ready: orch node ls")
        async with self._broker.open(node_id, call) as relay:
            end = NodeEnd(relay)
            reader = RelayReader(relay, what, name)
            try:
                async with asyncio.timeout(_IDLE_S):
                    first = await self._next(reader)
            except TimeoutError:
                raise _stalled(what, name) from None
            watching = self._group.create_task(self._watch(what, node_id, session))
            pumping = self._group.create_task(self._pump(reader, end, watching))
            try:
                yield end, first.volume
            finally:
                watching.cancel()
                pumping.cancel()

    async def _next(self, reader: RelayReader) -> RelayOutput:
        try:
            output = await reader.next()
        except OrchError:
            self.failed_node = self.failed_node or reader.node
            raise
        self._active_s = self.registry.clock.monotonic_s()
        return output

    async def _pump(self, reader: RelayReader, end: NodeEnd, watching: asyncio.Task[None]) -> None:
        while not (output := await self._next(reader)).HasField("result"):
            if output.HasField("volume"):
                await end.reports.put(output.volume)
            elif output.data and end.on_data:
                await end.on_data(output.data)
            elif output.HasField("progress") and end.shown is not None:
                if self._outputs.qsize() >= _QUEUE_FRAMES // 2:
                    continue  # progress must not fill the queue of a slow client
                counts = Progress(phase=output.progress.phase, done_bytes=output.progress.done_bytes)
                counts.MergeFrom(end.shown)
                # the node's count is an estimate, and the total is exact
                if counts.phase == Progress.PHASE_RESTORING:
                    counts.done_bytes = min(counts.done_bytes, counts.total_bytes)
                elif counts.total_bytes:
                    counts.total_bytes = max(counts.total_bytes, counts.done_bytes)
                self._outputs.put_nowait(RelayOutput(progress=counts))
        watching.cancel()
        await end.reports.put(VolumeReport())

    async def _watch(self, what: str, node_id: str, session: object) -> None:
        """Watches a node during a transfer, and raises an error when its session ends or the transfer stalls.

        Watching the session is necessary because a node that loses power does not close its streams.
        """
        name = node_name(self.registry.store, node_id)
        while self.registry.sessions.get(node_id) is session:
            if self.registry.clock.monotonic_s() - self._active_s > _IDLE_S:
                raise _stalled(what, name)
            await asyncio.sleep(_WATCH_S)
        raise connection_lost(what, name)


def _stalled(what: str, node: str) -> FailedPrecondition:
    """Returns the error for a volume transfer that has copied nothing for too long.

    It is not `Unavailable`, because a client would then retry, and keep the volume's tasks down for as long again.
    """
    return FailedPrecondition(what, f"nothing was copied for {_IDLE_S:g} s", f"check the disk of node {node}")
