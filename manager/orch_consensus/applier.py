"""Applies committed entries to the state machine."""

import time
from collections import deque
from collections.abc import Iterable

from orch_consensus.datastore import StateMachine
from orch_consensus.entries import Entry, EntryKind
from orch_consensus.errors import ApplyFailed, StateUnsupported
from orch_consensus.membership import SnapshotMeta
from orch_consensus.proposals import ProposalTracker

#: How long to apply entries before yielding to the event loop.
_APPLY_SLICE_S = 0.01


class Applier:
    """Applies committed entries in order and resolves their proposals.

    Args:
        proposals: The pending proposals.
        index: Index of the last entry already in the state machine.
        term: Term of that entry.
    """

    def __init__(self, state_machine: StateMachine, proposals: ProposalTracker, *, index: int, term: int) -> None:
        self._state_machine = state_machine
        self._proposals = proposals
        self._waiting: deque[Entry] = deque()
        self.index = index
        self.term = term
        #: Size of the entries applied since the last snapshot.
        self.bytes_since_snapshot = 0

    @property
    def has_work(self) -> bool:
        """Whether any entries are waiting to be applied."""
        return bool(self._waiting)

    def add(self, entries: Iterable[Entry]) -> None:
        """Queues committed entries."""
        self._waiting.extend(entries)

    def drop_waiting(self) -> None:
        """Drops the queued entries because a snapshot supersedes them."""
        self._waiting.clear()

    def restored(self, meta: SnapshotMeta) -> None:
        """Records that the state machine was restored from a snapshot."""
        self.index, self.term = meta.index, meta.term
        self.bytes_since_snapshot = 0

    def apply_some(self) -> bool:
        """Applies entries for one time slice and returns whether there were any.

        Raises:
            ApplyFailed, StateUnsupported: The state machine raised an exception.
        """
        waiting = self._waiting
        if not waiting:
            return False
        until_s = time.monotonic() + _APPLY_SLICE_S
        while waiting:
            self._apply(waiting.popleft())
            if time.monotonic() > until_s:
                break
        return True

    def _apply(self, entry: Entry) -> None:
        result: object = None
        if entry.kind is EntryKind.COMMAND:
            try:
                result = self._state_machine.apply(entry.index, entry.term, entry.data)
            except StateUnsupported:
                raise
            except Exception as error:
                raise ApplyFailed(entry.index, error) from error
        self.index, self.term = entry.index, entry.term
        self.bytes_since_snapshot += len(entry.data)
        self._proposals.resolve(entry, result)
