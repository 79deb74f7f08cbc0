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
    """Applies committed log entries to the state machine in order, and resolves their proposals.

    Args:
        state_machine: Receives the data of each command entry.
        proposals: This member's pending proposals, whose callers wait for their entries to be applied.
        index: Index of the last entry that the state machine already contains.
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
        """Queues committed entries for `apply_some` to apply."""
        self._waiting.extend(entries)

    def drop_waiting(self) -> None:
        """Drops the queued entries because a snapshot supersedes them."""
        self._waiting.clear()

    def restored(self, meta: SnapshotMeta) -> None:
        """Records that the state machine was restored from a snapshot."""
        self.index, self.term = meta.index, meta.term
        self.bytes_since_snapshot = 0

    def apply_some(self) -> bool:
        """Applies queued entries for one short time slice, and returns whether any were applied.

        The time limit keeps a large backlog from blocking the event loop.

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
