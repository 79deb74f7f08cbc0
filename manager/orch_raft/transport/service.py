"""The receiving half of the gRPC transport: `orch.v1.Raft`."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from orch_consensus.errors import SnapshotRefused
from orch_proto import defaults, raft_pb2
from orch_raft.core.messages import Message, MessageKind
from orch_raft.transport.client import GrpcTransport
from orch_raft.transport.interface import Receiver
from orch_raft.transport.wire import WireFormatError, decode, decode_meta
from orch_rpc.authentication import peer_of
from orch_rpc.callers import CallerKind
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, Unavailable

_CHUNK_TIMEOUT_S = defaults.RAFT_CHUNK_TIMEOUT_MS / 1000


def _peer_node_id(context: Any) -> str:
    """Returns the node ID in the certificate of the directly connected peer, ignoring any forwarded identity.

    Raises:
        PermissionDenied: The peer is not a manager.
    """
    caller = peer_of(context)
    if caller.kind is not CallerKind.MANAGER:
        raise PermissionDenied("cannot accept Raft messages", "the peer did not present a manager certificate")
    return caller.id


class RaftService:
    """The gRPC service (`orch.v1.Raft`) that receives Raft messages and snapshots from other managers.

    The server's credentials and access table restrict its calls to managers.

    Args:
        receiver: The datastore.
        transport: Receives the address that each peer advertises in its first batch.
    """

    def __init__(self, receiver: Receiver, transport: GrpcTransport) -> None:
        self._receiver = receiver
        self._transport = transport

    async def Stream(  # noqa: N802  # gRPC method name
        self, request_iterator: AsyncIterator[raft_pb2.RaftMessageBatch], context: Any
    ) -> AsyncIterator[raft_pb2.RaftStreamAck]:
        """Receives messages from one peer until either side closes the stream."""
        node_id = _peer_node_id(context)
        checked: set[int] = set()
        receiver = self._receiver
        async for batch in request_iterator:
            try:
                messages = [decode(wire) for wire in batch.messages]
            except WireFormatError as error:
                raise InvalidArgument(
                    "cannot decode a Raft message", str(error), "run the same version of orch on all managers"
                ) from error
            for message in messages:
                if message.sender not in checked:
                    self._check_sender(message.sender, node_id)
                    checked.add(message.sender)
                    if batch.sender_address:
                        self._transport.record_address(message.sender, batch.sender_address)
            if any(receiver.was_removed(sender) for sender in checked):
                raise NotFound("cannot accept messages from this member", "it was removed from the cluster")
            receiver.messages_arrived(messages)
            await receiver.wait_for_room()
            if batch.wants_ack:
                yield raft_pb2.RaftStreamAck()

    async def Snapshot(  # noqa: N802  # gRPC method name
        self, request_iterator: AsyncIterator[raft_pb2.RaftSnapshotChunk], context: Any
    ) -> raft_pb2.RaftSnapshotAck:
        """Receives a snapshot from the leader."""
        chunks = request_iterator.__aiter__()
        async with asyncio.timeout(_CHUNK_TIMEOUT_S):
            first = await anext(chunks, None)
        if first is None or not first.HasField("meta"):
            raise InvalidArgument("cannot accept the snapshot", "its first chunk has no metadata")
        sender: int = getattr(first, "from")
        self._check_sender(sender, _peer_node_id(context))
        meta = decode_meta(first.meta)
        message = Message(MessageKind.SNAPSHOT, sender, 0, first.term, snapshot=meta)
        try:
            await self._receiver.receive_snapshot(message, _chunk_data(first, chunks))
        except SnapshotRefused as error:
            raise Unavailable("cannot accept the snapshot", str(error), "send it again later") from error
        return raft_pb2.RaftSnapshotAck()

    def _check_sender(self, sender: int, node_id: str) -> None:
        """Raises an error if a sender's Raft ID was removed, or belongs to another node than its certificate's."""
        if self._receiver.was_removed(sender):
            raise NotFound("cannot accept messages from this member", "it was removed from the cluster")
        member = self._receiver.member(sender)
        if member is not None and member.node_id != node_id:
            raise PermissionDenied(
                f"cannot accept messages from member {sender:x}",
                f"the certificate belongs to a different node ({node_id})",
            )


async def _chunk_data(
    first: raft_pb2.RaftSnapshotChunk, chunks: AsyncIterator[raft_pb2.RaftSnapshotChunk]
) -> AsyncIterator[bytes]:
    """Yields the data of an incoming snapshot's chunks, and raises an error if a chunk is missing or late."""
    chunk: raft_pb2.RaftSnapshotChunk | None = first
    offset = 0
    while True:
        if chunk is None:
            raise FailedPrecondition(
                "cannot accept the snapshot", "the stream ended before the last chunk", "send it again"
            )
        if chunk.offset != offset:
            raise InvalidArgument("cannot accept the snapshot", f"the chunk at byte {offset} is missing")
        yield chunk.data
        offset += len(chunk.data)
        if chunk.last:
            return
        async with asyncio.timeout(_CHUNK_TIMEOUT_S):
            chunk = await anext(chunks, None)
