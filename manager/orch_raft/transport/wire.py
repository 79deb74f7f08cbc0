"""Converts Raft messages to and from their wire format (`raft.proto`)."""

from orch_consensus.entries import Entry
from orch_consensus.membership import SnapshotMeta
from orch_proto import raft_pb2
from orch_raft.core.messages import Message, MessageKind
from orch_raft.log.records import BatchFormatError, WriteBatch, decode_batch, encode_batch
from orch_raft.membership_encoding import membership_from_proto, membership_to_proto


class WireFormatError(ValueError):
    """A message is malformed or comes from a newer version."""


class Encoder:
    """Encodes messages, reusing the encoded entries when consecutive messages share them."""

    def __init__(self) -> None:
        self._entries: object = None
        self._encoded = b""

    def encode(self, message: Message) -> raft_pb2.RaftMessage:
        """Converts a message to its wire format."""
        wire = raft_pb2.RaftMessage(
            type=message.kind,  # type: ignore[arg-type]  # the numbers are the same
            to=message.to,
            term=message.term,
            log_term=message.log_term,
            index=message.index,
            commit=message.commit,
            reject=message.reject,
            hint_index=message.hint_index,
            hint_term=message.hint_term,
            context=message.context,
            leadership_transfer=message.transfer,
            load=message.load,
        )
        setattr(wire, "from", message.sender)  # `from` is a Python keyword
        if message.entries:
            if message.entries is not self._entries:
                self._entries = message.entries
                self._encoded = encode_batch(WriteBatch(None, tuple(message.entries)))
            wire.entries = self._encoded
        if message.snapshot is not None:
            wire.snapshot.CopyFrom(encode_meta(message.snapshot))
        return wire


def decode(wire: raft_pb2.RaftMessage) -> Message:
    """Converts a message from its wire format.

    Raises:
        WireFormatError: The message is invalid.
    """
    entries: tuple[Entry, ...] = ()
    try:
        if wire.entries:
            entries = decode_batch(wire.entries).entries
        return Message(
            MessageKind(wire.type),
            getattr(wire, "from"),
            wire.to,
            wire.term,
            wire.index,
            wire.log_term,
            wire.commit,
            entries,
            wire.reject,
            wire.hint_index,
            wire.hint_term,
            wire.context,
            decode_meta(wire.snapshot) if wire.HasField("snapshot") else None,
            wire.leadership_transfer,
            wire.load,
        )
    except (BatchFormatError, ValueError) as error:
        raise WireFormatError(str(error)) from error


def encode_meta(meta: SnapshotMeta) -> raft_pb2.RaftSnapshotMeta:
    """Converts snapshot metadata to its wire format."""
    return raft_pb2.RaftSnapshotMeta(
        index=meta.index,
        term=meta.term,
        membership=membership_to_proto(meta.membership),
    )


def decode_meta(wire: raft_pb2.RaftSnapshotMeta) -> SnapshotMeta:
    """Converts snapshot metadata from its wire format."""
    return SnapshotMeta(wire.index, wire.term, membership_from_proto(wire.membership))
