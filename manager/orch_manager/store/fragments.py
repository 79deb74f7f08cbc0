"""Splits a large transaction across several log entries while keeping it atomic.

Every member collects the fragments and applies the transaction with the last one. Each fragment names the index of its
predecessor. Any other entry in between, such as a new leader's first write, discards the collected fragments.
"""

import struct
from collections.abc import Sequence

from orch_consensus.datastore import Applied, Datastore
from orch_consensus.errors import ProposalOutcomeUnknown
from orch_proto.defaults import BATCH_BYTES, ENTRY_BYTES, PROPOSAL_TIMEOUT_MS

#: An ordinary entry starts with a length, which is never this large.
_MARKER = b"\xff\xff\xff\xff"
#: The marker, the index of the previous fragment (0 in the first), and whether this is the last.
_HEADER = struct.Struct(">4sQ?")
_TIMEOUT_S = PROPOSAL_TIMEOUT_MS / 1000


async def propose(datastore: Datastore, data: bytes) -> Applied:
    """Commits encoded transactions, in fragments if necessary, and returns the outcome of the last entry.

    Raises:
        ProposalError: see `Datastore.propose`.
    """
    if len(data) <= ENTRY_BYTES:
        return await datastore.propose(data, timeout_s=_TIMEOUT_S)
    previous_index = 0
    for start in range(0, len(data), BATCH_BYTES):
        end = start + BATCH_BYTES
        header = _HEADER.pack(_MARKER, previous_index, end >= len(data))
        applied = await datastore.propose(header + data[start:end], timeout_s=_TIMEOUT_S)
        previous_index = applied.index
    if not applied.result:
        raise ProposalOutcomeUnknown("another leader interrupted the write")
    return applied


class Reassembler:
    """Joins fragments as they are applied."""

    def __init__(self, fragments: Sequence[bytes] = ()) -> None:
        #: The fragments received so far. They are replicated state, so snapshots include them.
        self.fragments = tuple(fragments)

    def add(self, entry: bytes, last_index: int) -> bytes:
        """Returns the encoded transactions that an entry completes; empty if there are none.

        Args:
            entry: the data of a log entry.
            last_index: the index of the entry that the store applied before it.
        """
        collected, self.fragments = self.fragments, ()
        if not entry.startswith(_MARKER):
            return entry
        _, previous_index, is_last = _HEADER.unpack_from(entry)
        if not previous_index:  # the first fragment of a transaction
            collected = ()
        elif previous_index != last_index or not collected:
            return b""  # another entry has interrupted this transaction
        collected += (entry[_HEADER.size :],)
        if is_last:
            return b"".join(collected)
        self.fragments = collected
        return b""
