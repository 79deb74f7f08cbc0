"""The log's record types and their binary encoding.

A batch holds the hard state, a mark for a received snapshot and entries, in that order. The hard state comes first so
that no prefix of the log contains an entry from an unknown term.
"""

import struct
from dataclasses import dataclass

from orch_consensus.entries import Entry, EntryKind

_HARD_STATE = struct.Struct(">BQQQ")
_ENTRY = struct.Struct(">BQQBI")
_RECEIVED = struct.Struct(">BQQ")
_TAG_HARD_STATE = 1
_TAG_ENTRY = 2
_TAG_RECEIVED = 3


@dataclass(frozen=True, slots=True)
class HardState:
    """The state that a Raft member must persist besides its entries (Raft paper, figure 2)."""

    #: The latest term that the member has seen.
    term: int = 0
    #: The Raft ID of the member that it voted for in that term, or 0 if it has not voted.
    vote: int = 0
    #: A lower bound on the commit index.
    commit: int = 0


@dataclass(frozen=True, slots=True)
class ReceivedMark:
    """A log record that discards all earlier entries in favour of a snapshot received from the leader.

    Writing this record is the commit point of the snapshot's installation. The snapshot file is synced before the
    record is written, and renamed into place afterwards.
    """

    index: int
    term: int


@dataclass(frozen=True, slots=True)
class WriteBatch:
    """The hard state, entries and snapshot mark that are written to the log together, with one sync."""

    hard_state: HardState | None
    entries: tuple[Entry, ...]
    received: ReceivedMark | None = None


class BatchFormatError(ValueError):
    """Data cannot be decoded as a batch of log records."""


def encode_batch(batch: WriteBatch) -> bytes:
    """Encodes a batch, without encrypting it."""
    parts: list[bytes] = []
    if (state := batch.hard_state) is not None:
        parts.append(_HARD_STATE.pack(_TAG_HARD_STATE, state.term, state.vote, state.commit))
    if (mark := batch.received) is not None:
        parts.append(_RECEIVED.pack(_TAG_RECEIVED, mark.index, mark.term))
    for entry in batch.entries:
        parts.append(_ENTRY.pack(_TAG_ENTRY, entry.index, entry.term, entry.kind, len(entry.data)))
        parts.append(entry.data)
    return b"".join(parts)


def decode_batch(plain: bytes) -> WriteBatch:
    """Decodes a batch.

    Raises:
        BatchFormatError: The data is malformed.
    """
    hard_state: HardState | None = None
    received: ReceivedMark | None = None
    entries: list[Entry] = []
    offset = 0
    try:
        while offset < len(plain):
            tag = plain[offset]
            if tag == _TAG_HARD_STATE and hard_state is None and received is None and not entries:
                _, term, vote, commit = _HARD_STATE.unpack_from(plain, offset)
                hard_state = HardState(term, vote, commit)
                offset += _HARD_STATE.size
            elif tag == _TAG_RECEIVED and received is None and not entries:
                _, index, term = _RECEIVED.unpack_from(plain, offset)
                received = ReceivedMark(index, term)
                offset += _RECEIVED.size
            elif tag == _TAG_ENTRY:
                _, index, term, kind, size = _ENTRY.unpack_from(plain, offset)
                offset += _ENTRY.size
                data = plain[offset : offset + size]
                if len(data) != size:
                    raise BatchFormatError(f"entry {index} is truncated")
                entries.append(Entry(index, term, EntryKind(kind), data))
                offset += size
            else:
                raise BatchFormatError(f"unexpected record of type {tag}")
    except (struct.error, ValueError) as error:
        raise BatchFormatError(str(error)) from error
    return WriteBatch(hard_state, tuple(entries), received)


def encoded_bytes(batch: WriteBatch) -> int:
    """Returns an upper bound on a batch's encoded size, which always allows for a hard state and a mark."""
    return _HARD_STATE.size + _RECEIVED.size + sum(_ENTRY.size + len(entry.data) for entry in batch.entries)
