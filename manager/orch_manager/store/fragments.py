"""Splits a large transaction across several log entries (fragments) while keeping it atomic.

Every member collects the fragments, and applies the transaction when the last fragment arrives. Each fragment names the
log index of the fragment before it. If any other entry comes in between, such as a new leader's first write, the
collected fragments are discarded.
"""

import struct
from collections.abc import Sequence

from orch_consensus.datastore import Applied, Datastore
from orch_consensus.errors import ProposalOutcomeUnknown
from orch_proto.defaults import BATCH_BYTES, ENTRY_BYTES, PROPOSAL_TIMEOUT_MS

#: The first bytes of a fragment. An ordinary entry starts with a length, which is never this large.
_MARKER = b"\xff\xff\xff\xff"
#: A fragment's header: the marker, the index of the previous fragment (0 in the first), and whether it is the last.
_HEADER = struct.Struct(">4sQ?")
_TIMEOUT_S = PROPOSAL_TIMEOUT_MS / 1000


async def propose(datastore: Datastore, data: bytes) -> Applied:
    """Commits encoded transactions to the log, split into fragments if they are too large for one entry.

    Returns the outcome of the last entry.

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
    """Collects the fragments of a large transaction as their log entries are applied, and joins them."""

    def __init__(self, fragments: Sequence[bytes] = ()) -> None:
        #: The fragments received so far. They are replicated state, so snapshots include them.
        self.fragments = tuple(fragments)

    def add(self, entry: bytes, last_index: int) -> bytes:
        """Takes the next log entry, and returns the encoded transactions that are now ready to be applied.

        An ordinary entry is returned unchanged, and a final fragment returns the joined data. The result is empty for
        any other fragment, and for a transaction that another entry has interrupted.

        Args:
            entry: the data of a log entry.
            last_index: the index of the previous entry that the store applied.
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
