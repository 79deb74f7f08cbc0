"""The sending half of the gRPC transport: one message stream per member, and separate calls for snapshots."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from typing import Any, BinaryIO, cast

import grpc
import grpc.aio

from orch_consensus.datastore import Member
from orch_consensus.exit_watch import wait_for_exit
from orch_proto import defaults, raft_pb2
from orch_proto.raft_pb2_grpc import RaftStub
from orch_raft.core.messages import Message, MessageKind
from orch_raft.transport.interface import Receiver, SnapshotOpener
from orch_raft.transport.peer import Peer
from orch_raft.transport.wire import Encoder, encode_meta
from orch_rpc.addresses import parse_address
from orch_rpc.errors import InvalidArgument
from orch_support import loggers

_log = loggers.get("raft")
#: Opens a channel to `host:port`, which the transport later closes. May raise OrchError.
type ChannelFactory = Callable[[str], grpc.aio.Channel]
#: How long the stream to a removed member stays open, so that it can be notified of its removal.
_REMOVAL_GRACE_S = 5.0
_CHUNK_TIMEOUT_S = defaults.RAFT_CHUNK_TIMEOUT_MS / 1000

#: Options for channels between managers. They detect a frozen or partitioned peer and reconnect within seconds, and
#: they share no state with other channels.
CHANNEL_OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    # This is the time limit of a connection attempt. An overloaded manager needs seconds for a TLS handshake.
    ("grpc.min_reconnect_backoff_ms", defaults.NODE_CALL_TIMEOUT_MS),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_send_message_length", defaults.MESSAGE_BYTES),
    ("grpc.max_receive_message_length", defaults.MESSAGE_BYTES),
)


class GrpcTransport:
    """The `Transport` that sends Raft messages and snapshots to the other members over gRPC.

    Args:
        open_channel: Opens a channel to an address.
        own_address: The `host:port` to advertise to peers.
    """

    def __init__(self, open_channel: ChannelFactory, own_address: str) -> None:
        self._open_channel = open_channel
        self._own_address = own_address
        self._raft_id = 0
        self._receiver: Receiver | None = None
        self._encoder = Encoder()
        self._peers: dict[int, Peer] = {}
        self._members: dict[int, Member] = {}
        #: The addresses that peers have advertised, by Raft ID. They take precedence over the membership, because a
        #: joining member has no membership yet, and recording a member's new address may need that member's vote.
        self._advertised_addresses: dict[int, str] = {}
        self._snapshots: dict[int, asyncio.Task[None]] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._removal_timers: dict[int, asyncio.TimerHandle] = {}
        self._closed = False

    def start(self, raft_id: int, receiver: Receiver) -> None:
        """Starts the transport for the local member with this Raft ID.

        After `close`, the transport can be started again for another member.
        """
        self._closed = False
        self._encoder = Encoder()
        self._advertised_addresses.clear()
        self._raft_id = raft_id
        self._receiver = receiver

    def set_members(self, members: Mapping[int, Member]) -> None:
        """Updates the membership and disconnects from members that have moved or been removed."""
        loop = asyncio.get_running_loop()
        for raft_id, recorded in members.items():
            if raft_id in self._members and self._members[raft_id].address != recorded.address:
                self._advertised_addresses.pop(raft_id, None)
        self._members = dict(members)
        for raft_id, peer in list(self._peers.items()):
            member = members.get(raft_id)
            is_removed = member is None and bool(members)  # a joiner knows no members yet
            if is_removed and raft_id not in self._removal_timers:
                self._removal_timers[raft_id] = loop.call_later(_REMOVAL_GRACE_S, self._disconnect, raft_id)
            elif member is not None and member.address and self._address_of(raft_id) != peer.address:
                self._disconnect(raft_id)

    def send(self, messages: Sequence[Message]) -> None:
        """Queues each message on the connection to its recipient.

        If a message cannot be queued, it is dropped and the recipient is reported as unreachable.
        """
        for message in messages:
            peer = self._peers.get(message.to) or self._connect(message.to)
            if peer is None or not peer.send(message):
                self._report_unreachable(message.to)

    def send_snapshot(self, message: Message, open_snapshot: SnapshotOpener) -> None:
        """Sends the latest snapshot in the background, at most one per peer at a time."""
        raft_id = message.to
        peer = self._peers.get(raft_id) or self._connect(raft_id)
        if peer is None or raft_id in self._snapshots:
            self._report_snapshot(raft_id, ok=False)
            return
        task = asyncio.get_running_loop().create_task(self._send_snapshot(peer, message, open_snapshot))
        self._snapshots[raft_id] = task

    async def wait_for_exit(self, raft_id: int) -> None:
        """Waits until a member's process seems to have exited, because its port starts to refuse connections.

        Never returns if the member's address is unknown.
        """
        try:
            address = parse_address(self._address_of(raft_id))
        except InvalidArgument:  # the address is unknown
            await asyncio.Event().wait()
        else:
            await wait_for_exit(address.host, address.port)

    def record_address(self, raft_id: int, address: str) -> None:
        """Records the address that a peer advertised. The peer need not be in the membership."""
        if address and self._advertised_addresses.get(raft_id) != address:
            self._advertised_addresses[raft_id] = address
            peer = self._peers.get(raft_id)
            if peer is not None and peer.address != self._address_of(raft_id):
                self._disconnect(raft_id)

    async def close(self) -> None:
        """Cancels snapshot transfers and closes all streams."""
        self._closed = True
        for timer in self._removal_timers.values():
            timer.cancel()
        for task in self._snapshots.values():
            task.cancel()
        await asyncio.gather(*self._snapshots.values(), return_exceptions=True)
        peers, self._peers = self._peers, {}
        await asyncio.gather(*(peer.close() for peer in peers.values()), *self._closing)

    def _address_of(self, raft_id: int) -> str:
        advertised = self._advertised_addresses.get(raft_id, "")
        member = self._members.get(raft_id)
        # A wildcard address says where a member listens, not how to reach it.
        is_usable = bool(advertised) and not advertised.startswith(("0.0.0.0:", "[::]:"))
        if not is_usable and member is not None and member.address:
            return member.address
        return advertised

    def _connect(self, raft_id: int) -> Peer | None:
        address = self._address_of(raft_id)
        if not address or self._closed:
            return None
        peer = self._peers[raft_id] = Peer(
            raft_id,
            address,
            self._open_channel,
            encoder=self._encoder,
            own_address=self._own_address,
            unreachable=self._report_unreachable,
            removed=self._report_removed,
        )
        return peer

    def _disconnect(self, raft_id: int) -> None:
        if (timer := self._removal_timers.pop(raft_id, None)) is not None:
            timer.cancel()
        if (peer := self._peers.pop(raft_id, None)) is not None:
            closing = asyncio.get_running_loop().create_task(peer.close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)

    def _report_unreachable(self, raft_id: int) -> None:
        if self._receiver is not None:
            self._receiver.unreachable(raft_id)

    def _report_removed(self, peer_id: int) -> None:
        """Tells the local datastore that this member was removed, after a peer rejected its stream for that reason."""
        if self._receiver is not None:
            self._receiver.messages_arrived([Message(MessageKind.REMOVED, peer_id, self._raft_id, 0)])

    def _report_snapshot(self, raft_id: int, *, ok: bool) -> None:
        if self._receiver is not None:
            self._receiver.snapshot_sent(raft_id, ok=ok)

    async def _send_snapshot(self, peer: Peer, message: Message, open_snapshot: SnapshotOpener) -> None:
        ok = False
        try:
            # Open a new channel, because the peer's existing channel may predate a certificate renewal and present an
            # expired certificate.
            async with (
                self._open_channel(peer.address) as channel,
                contextlib.aclosing(_chunks(message, open_snapshot)) as chunks,
            ):
                # The type stubs do not cover asynchronous client-streaming calls.
                call: Any = cast("Any", RaftStub(channel)).Snapshot()
                try:
                    async for chunk in chunks:
                        # A stalled receiver must not pin the snapshot and this task forever.
                        async with asyncio.timeout(_CHUNK_TIMEOUT_S):
                            await call.write(chunk)
                    async with asyncio.timeout(_CHUNK_TIMEOUT_S):
                        await call.done_writing()
                        await call
                finally:
                    call.cancel()
            ok = True
        except asyncio.CancelledError:
            raise
        except Exception as error:
            reason = error.code() if isinstance(error, grpc.aio.AioRpcError) else str(error) or type(error).__name__
            _log.warning("raft.snapshot_send_failed", member=f"{peer.raft_id:x}", address=peer.address, error=reason)
        finally:
            del self._snapshots[peer.raft_id]
        self._report_snapshot(peer.raft_id, ok=ok)


async def _chunks(message: Message, open_snapshot: SnapshotOpener) -> AsyncGenerator[raft_pb2.RaftSnapshotChunk]:
    """Yields the latest snapshot in chunks, reading it in a thread."""
    opened = open_snapshot()
    meta, stream = await asyncio.to_thread(opened.__enter__)
    try:
        offset = 0
        first = True
        while True:
            data = await asyncio.to_thread(_read, stream)
            last = len(data) < defaults.RAFT_CHUNK_BYTES
            chunk = raft_pb2.RaftSnapshotChunk(term=message.term, offset=offset, data=data, last=last)
            setattr(chunk, "from", message.sender)  # `from` is a Python keyword
            if first:
                chunk.meta.CopyFrom(encode_meta(meta))
                first = False
            yield chunk
            offset += len(data)
            if last:
                return
    finally:
        await asyncio.to_thread(opened.__exit__, None, None, None)


def _read(stream: BinaryIO) -> bytes:
    """Reads the next chunk of a snapshot from a stream. The chunk has the full size unless it is the last."""
    chunks = []
    missing = defaults.RAFT_CHUNK_BYTES
    while missing and (chunk := stream.read(missing)):
        chunks.append(chunk)
        missing -= len(chunk)
    return b"".join(chunks)
