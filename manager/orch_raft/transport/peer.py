"""The outgoing connection to one member: a bounded queue and the stream that drains it.

Messages are dropped when the queue is full or the stream breaks. Raft retransmits what it needs.
"""

import asyncio
import contextlib
import random
import time
from collections import deque
from collections.abc import Callable
from typing import Any, cast

import grpc
import grpc.aio

from orch_proto import defaults, raft_pb2
from orch_proto.raft_pb2_grpc import RaftStub
from orch_raft.core.messages import Message, MessageKind
from orch_raft.transport.wire import Encoder
from orch_support import loggers
from orch_support.cancellation import CancellationGuard

_log = loggers.get("raft")
#: Maximum batch size. Leaves room for one more entry within gRPC's message size limit.
_BATCH_BYTES = 1024 * 1024
_BACKOFF_FIRST_S = 0.05
_BACKOFF_LAST_S = 1.0
#: How long to wait for the peer to accept a batch.
_WRITE_TIMEOUT_S = 5.0
#: The most batches that are sent between two acknowledgements.
_MAX_WINDOW = 16
#: An acknowledgement that takes longer than this shows that the peer is falling behind.
_SLOW_ACK_S = 0.25
_ACK_TIMEOUT_S = defaults.RPC_TIMEOUT_MS / 1000
#: Estimated overhead per message.
_MESSAGE_BYTES = 64
_ENTRY_BYTES = 32


class _StreamEnded(Exception):  # noqa: N818  # not necessarily an error
    """The peer closed the stream, or the connection failed."""

    def __init__(self, code: grpc.StatusCode) -> None:
        super().__init__(code.name)
        self._code = code

    def code(self) -> grpc.StatusCode:
        """Returns the stream's status code."""
        return self._code


class _FlowControl:
    """Writes batches to a stream no faster than the peer reads them.

    A manager needs several iterations of its event loop to read a batch, however small the batch is. gRPC's own flow
    control counts only bytes, so it would let minutes of small batches pile up before an overloaded manager. This class
    therefore waits for an acknowledgement after each window of batches, and the messages that are queued meanwhile form
    one batch. The window doubles after a prompt acknowledgement, and shrinks to one batch after a slow one.
    """

    def __init__(self, call: Any) -> None:
        self._call = call
        self._window = 1
        self._unacknowledged = 0
        #: The task that reads the most recently requested acknowledgement.
        self._ack: asyncio.Task[None] | None = None

    async def write(self, batch: raft_pb2.RaftMessageBatch) -> None:
        """Writes a batch, and returns when the next one may be written.

        Raises:
            TimeoutError: The peer did not accept or acknowledge the batch in time.
        """
        self._unacknowledged += 1
        if self._unacknowledged < self._window:
            await self._write(batch)
            return
        batch.wants_ack = True
        # Start the read before the write. If this manager's own event loop is slow, their delays then overlap.
        self._ack = asyncio.create_task(self._read_ack(), name="raft-ack")
        await self._write(batch)
        written_s = time.monotonic()
        async with asyncio.timeout(_ACK_TIMEOUT_S):
            await self._ack
        is_slow = time.monotonic() - written_s > _SLOW_ACK_S
        self._window = 1 if is_slow else min(2 * self._window, _MAX_WINDOW)
        self._unacknowledged = 0

    def close(self) -> None:
        """Stops waiting for an acknowledgement."""
        if self._ack is not None:
            self._ack.cancel()

    async def _write(self, batch: raft_pb2.RaftMessageBatch) -> None:
        async with asyncio.timeout(_WRITE_TIMEOUT_S):
            await self._call.write(batch)

    async def _read_ack(self) -> None:
        with contextlib.suppress(grpc.aio.AioRpcError):  # `Peer` notices that the stream has ended.
            await self._call.read()


class Peer:
    """The outgoing connection to one other member at a fixed address, with a bounded queue of messages.

    Args:
        raft_id: The peer's ID.
        address: The peer's `host:port`.
        open_channel: Opens a channel to an address.
        encoder: Shared by all peers so that entries are encoded once.
        own_address: The address to advertise to the peer.
        unreachable: Called with the peer's ID when messages were dropped.
        removed: Called with the peer's ID when the peer reports that this member was removed.
    """

    def __init__(
        self,
        raft_id: int,
        address: str,
        open_channel: Callable[[str], grpc.aio.Channel],
        *,
        encoder: Encoder,
        own_address: str,
        unreachable: Callable[[int], None],
        removed: Callable[[int], None],
    ) -> None:
        self.raft_id = raft_id
        self.address = address
        self._open_channel = open_channel
        self._encoder = encoder
        self._own_address = own_address
        self._unreachable = unreachable
        self._removed = removed
        self._queue: deque[Message] = deque()
        self._queue_bytes = 0
        self._wake = asyncio.Event()
        self._backoff_s = _BACKOFF_FIRST_S
        self._channel: grpc.aio.Channel | None = None
        self._task = asyncio.get_running_loop().create_task(self._run(), name=f"raft-peer-{raft_id:x}")

    @property
    def channel(self) -> grpc.aio.Channel:
        """The channel to the peer, opened on first use. Raises OrchError if it cannot be opened."""
        if self._channel is None:
            self._channel = self._open_channel(self.address)
        return self._channel

    def send(self, message: Message) -> bool:
        """Queues a message for the peer and returns True, or drops it and returns False if the queue is full."""
        queue = self._queue
        if queue and _replaces(message, queue[-1]):
            queue[-1] = message
            return True
        size_bytes = _size_bytes(message)
        full = len(queue) >= defaults.RAFT_QUEUE_MESSAGES or self._queue_bytes + size_bytes > defaults.RAFT_QUEUE_BYTES
        if full and queue:  # an empty queue takes a message of any size
            return False
        queue.append(message)
        self._queue_bytes += size_bytes
        self._wake.set()
        return True

    async def close(self) -> None:
        """Drops the queued messages and closes the stream."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        if self._channel is not None:
            await self._channel.close(None)

    async def _run(self) -> None:
        """Opens a stream whenever there are messages to send, retrying with exponential backoff."""
        while True:
            await self._wake.wait()
            try:
                with CancellationGuard():
                    await self._stream()
            except Exception as error:
                # No failure of one peer may stop replication to the others.
                code = error.code() if isinstance(error, _StreamEnded | grpc.aio.AioRpcError) else None
                reason = code.name if code is not None else str(error) or type(error).__name__
                # An unreachable peer is reported once, not at every retry.
                log = _log.info if self._backoff_s == _BACKOFF_FIRST_S else _log.debug
                log("raft.stream_ended", member=f"{self.raft_id:x}", address=self.address, reason=reason)
                if code is grpc.StatusCode.NOT_FOUND:  # `RaftService` answers a removed member with this code.
                    self._removed(self.raft_id)
            self._drop()
            await self._drop_channel()
            await asyncio.sleep(self._backoff_s * random.uniform(0.5, 1.0))  # noqa: S311  # spreads retries
            self._backoff_s = min(self._backoff_s * 2, _BACKOFF_LAST_S)
            self._wake.clear()
            if self._queue:
                self._wake.set()

    async def _stream(self) -> None:
        """Opens a stream to the peer and sends the queued messages in batches, until it breaks and this raises."""
        call: Any = cast("Any", RaftStub(self.channel)).Stream()
        call.add_done_callback(lambda _call: self._wake.set())
        flow = _FlowControl(call)
        first = True
        try:
            while True:
                await self._wake.wait()
                self._wake.clear()
                while self._queue and not call.done():
                    batch = self._take_batch()
                    if first:
                        batch.sender_address = self._own_address
                        first = False
                    await flow.write(batch)
                    self._backoff_s = _BACKOFF_FIRST_S
                if call.done():
                    raise _StreamEnded(await call.code())
        except asyncio.InvalidStateError:  # the stream closed during a write
            raise _StreamEnded(await call.code()) from None
        finally:
            flow.close()
            call.cancel()

    def _take_batch(self) -> raft_pb2.RaftMessageBatch:
        messages: list[raft_pb2.RaftMessage] = []
        size_bytes = 0
        queue, encode = self._queue, self._encoder.encode
        while queue:
            cost_bytes = _size_bytes(queue[0])
            if messages and size_bytes + cost_bytes > _BATCH_BYTES:
                break
            size_bytes += cost_bytes
            messages.append(encode(queue.popleft()))
        self._queue_bytes -= size_bytes
        return raft_pb2.RaftMessageBatch(messages=messages)

    def _drop(self) -> None:
        self._queue.clear()
        self._queue_bytes = 0
        self._unreachable(self.raft_id)

    async def _drop_channel(self) -> None:
        """Closes the channel so that the next one resolves the address again and uses the current certificate."""
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close(None)


def _replaces(new: Message, old: Message) -> bool:
    """Returns whether a new message can replace a queued message, because it acknowledges at least as much.

    This only applies to accepting APPEND_RESPONSEs of the same term, whose acknowledgements are cumulative.
    """
    return (
        new.kind is MessageKind.APPEND_RESPONSE
        and old.kind is MessageKind.APPEND_RESPONSE
        and new.term == old.term
        and new.index >= old.index
        and not new.reject
        and not old.reject
    )


def _size_bytes(message: Message) -> int:
    if not message.entries:
        return _MESSAGE_BYTES
    return _MESSAGE_BYTES + sum(_ENTRY_BYTES + len(entry.data) for entry in message.entries)
