"""The safety properties (Raft paper, figure 3) and client guarantees that are checked after every step."""

from collections.abc import Sequence
from dataclasses import dataclass

from orch_consensus.entries import Entry, EntryKind
from orch_raft.core.node import RaftNode


class InvariantError(AssertionError):
    """An invariant does not hold."""


@dataclass(frozen=True, slots=True)
class _Committed:
    term: int
    kind: EntryKind
    data: bytes
    #: The lowest term of a member that knew it to be committed.
    known_in_term: int


class History:
    """A global record of a run, used to check the invariants."""

    def __init__(self, first_index: int) -> None:
        self._leaders: dict[int, int] = {}
        #: Maps (index, term) to the entry and the previous term, which proves Log Matching by induction.
        self._written: dict[tuple[int, int], tuple[EntryKind, bytes, int]] = {}
        self._first_index = first_index
        self._committed: list[_Committed] = []
        self._acknowledged_floor = first_index
        self.acknowledged: dict[int, tuple[int, bytes]] = {}
        self.elections = 0
        self.reads = 0

    @property
    def last_committed(self) -> int:
        """The last index that some member knows to be committed."""
        return self._first_index + len(self._committed)

    @property
    def floor(self) -> int:
        """The lowest index that a read starting now may return: the highest one acknowledged or read."""
        return self._acknowledged_floor

    def saw_leader(self, node: RaftNode) -> None:
        """Checks Election Safety and Leader Completeness."""
        known = self._leaders.setdefault(node.term, node.raft_id)
        if known != node.raft_id:
            raise InvariantError(f"{known} and {node.raft_id} are both leaders in term {node.term}")
        self.elections += 1
        log = node._state.log
        for position, committed in enumerate(self._committed):
            index = self._first_index + 1 + position
            term = log.term(index)
            if (
                committed.known_in_term < node.term
                and term != committed.term
                and not (term is None and index <= log.applied)
            ):
                raise InvariantError(
                    f"leader {node.raft_id} of term {node.term} lacks entry {index} of term {committed.term}"
                )

    def saw_written(self, entries: Sequence[Entry], previous_term: int | None) -> None:
        """Checks Log Matching: entries with the same index and term are identical, as are their predecessors."""
        for entry in entries:
            if previous_term is not None:
                value = (entry.kind, entry.data, previous_term)
                if self._written.setdefault((entry.index, entry.term), value) != value:
                    raise InvariantError(f"two entries {entry.index} of term {entry.term}")
            previous_term = entry.term

    def saw_committed(self, node: RaftNode, index: int) -> None:
        """Checks State Machine Safety as soon as an entry is committed."""
        log = node._state.log
        if index <= self._first_index or log.term(index) is None or index <= log._base_index:
            return
        entry = log.entry(index)
        position = index - self._first_index - 1
        if position < len(self._committed):
            known = self._committed[position]
            if (known.term, known.kind, known.data) != (entry.term, entry.kind, entry.data):
                raise InvariantError(
                    f"{node.raft_id} committed entry {index} of term {entry.term}, but others have term {known.term}"
                )
            if node.term < known.known_in_term:
                self._committed[position] = _Committed(known.term, known.kind, known.data, node.term)
        elif position == len(self._committed):
            self._committed.append(_Committed(entry.term, entry.kind, entry.data, node.term))
        else:
            raise InvariantError(f"{node.raft_id} committed entry {index} before its predecessor was committed")

    def saw_applied(self, raft_id: int, entry: Entry, expected_index: int) -> None:
        """Checks that all members apply the same entries, once each and in order."""
        if entry.index != expected_index:
            raise InvariantError(f"{raft_id} applied entry {entry.index} instead of {expected_index}")
        if entry.index <= self._first_index:
            return
        known = self._committed[entry.index - self._first_index - 1]
        if (known.term, known.kind, known.data) != (entry.term, entry.kind, entry.data):
            raise InvariantError(f"{raft_id} applied a different entry {entry.index} from the others")

    def saw_acknowledged(self, entry: Entry) -> None:
        """Records that a write was acknowledged to a client."""
        self.acknowledged[entry.index] = (entry.term, entry.data)
        self._acknowledged_floor = max(self._acknowledged_floor, entry.index)

    def saw_read(self, index: int, floor: int) -> None:
        """Checks that a read is linearizable: it must include everything observed before it started."""
        self.reads += 1
        if index < floor:
            raise InvariantError(f"a read at {index} began after {floor} was acknowledged or read")
        if index > self.last_committed:
            raise InvariantError(f"a read at {index}, which nobody knows to be committed")
        self._acknowledged_floor = max(self._acknowledged_floor, index)

    def check_acknowledged_kept(self) -> None:
        """Checks that every acknowledged write is in the committed log."""
        for index, (term, data) in self.acknowledged.items():
            known = self._committed[index - self._first_index - 1]
            if (known.term, known.data) != (term, data):
                raise InvariantError(f"the acknowledged entry {index} is lost")
