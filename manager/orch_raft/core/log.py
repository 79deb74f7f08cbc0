"""The core's in-memory copy of the log."""

from bisect import bisect_right
from collections.abc import Sequence

from orch_consensus.entries import Entry, EntryKind
from orch_consensus.errors import SafetyViolation
from orch_consensus.membership import SnapshotMeta
from orch_raft.core.ready import Recovered


class RaftLog:
    """A member's Raft log in memory, with the indexes up to which it is persisted, committed and applied."""

    def __init__(self, recovered: Recovered, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        #: The latest local snapshot.
        self.snapshot = recovered.snapshot
        self._entries: list[Entry] = []
        #: Cumulative data size in bytes for each element of `_entries`, from an arbitrary origin.
        self._ends: list[int] = []
        #: The index, term and cumulative size of the base, which is the entry just before the first entry in memory.
        self._base_index = recovered.snapshot.index
        self._base_term = recovered.snapshot.term
        self._base_end = 0
        #: Indexes of the unapplied MEMBERSHIP entries, in order.
        self.membership_indexes: list[int] = []
        #: Last index that was applied.
        self.applied = self._applying = self.snapshot.index
        self._load_recovered(recovered.entries)
        #: Last index known to be committed.
        self.commit = max(self.snapshot.index, min(recovered.hard_state.commit, self.last_index))
        #: Last index known to be on this member's disk.
        self.persisted = self._persisting = self.last_index
        self._slice_cache: tuple[int, int, Sequence[Entry]] = (0, 0, ())

    def _load_recovered(self, entries: Sequence[Entry]) -> None:
        """Loads the entries that were read from disk, or raises ValueError if they do not fit the snapshot."""
        snapshot = self.snapshot
        if not entries or entries[-1].index < snapshot.index:
            return
        first_index = entries[0].index
        if first_index > snapshot.index + 1:
            raise ValueError(f"entries {snapshot.index + 1} to {first_index - 1} are missing after the snapshot")
        if first_index <= snapshot.index:
            own_term = entries[snapshot.index - first_index].term
            if own_term != snapshot.term:
                raise ValueError(
                    f"entry {snapshot.index} has term {own_term}, but the snapshot has term {snapshot.term}"
                )
            # The first entry becomes the base, because the term of its predecessor is unknown.
            self._base_index, self._base_term = first_index, entries[0].term
            entries = entries[1:]
        self.append(entries)
        self.membership_indexes = [index for index in self.membership_indexes if index > snapshot.index]

    # ---- reading ---------------------------------------------------------------------------------

    @property
    def last_index(self) -> int:
        """The index of the last entry."""
        return self._base_index + len(self._entries)

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self._entries[-1].term if self._entries else self._base_term

    @property
    def uncommitted_bytes(self) -> int:
        """The data size of the entries after the commit index."""
        return self.end_bytes(self.last_index) - self.end_bytes(self.commit)

    def end_bytes(self, index: int) -> int:
        """Returns the cumulative data size through `index`. Only differences between two results are meaningful."""
        position = index - self._base_index
        if position <= 0:
            return self._base_end
        return self._ends[min(position, len(self._ends)) - 1] if self._ends else self._base_end

    def term(self, index: int) -> int | None:
        """Returns the term of an entry, or None if it does not exist or has been compacted."""
        position = index - self._base_index
        if position > 0:
            return self._entries[position - 1].term if position <= len(self._entries) else None
        if position == 0:
            return self._base_term
        if index == self.snapshot.index:
            return self.snapshot.term
        return None

    def matches(self, index: int, term: int) -> bool:
        """Returns whether the log has an entry with this index and term (Raft paper, section 5.3)."""
        return self.term(index) == term

    def entry(self, index: int) -> Entry:
        """Returns an entry from memory. Unapplied entries are always in memory."""
        return self._entries[index - self._base_index - 1]

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Returns whether another log is at least as up to date as this one (Raft paper, section 5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def slice(self, first_index: int, max_bytes: int) -> Sequence[Entry]:
        """Returns up to `max_bytes` of consecutive entries from `first_index`, but at least one entry.

        The result is empty if `first_index` has been compacted.
        """
        position = first_index - self._base_index - 1
        if position < 0:
            return ()
        end = bisect_right(self._ends, self.end_bytes(first_index - 1) + max_bytes, position)
        end = max(end, position + 1)
        # Followers that need the same entries get the same object, which the transport encodes only once.
        cached_first, cached_last, cached_entries = self._slice_cache
        if cached_first == first_index and cached_last == end + self._base_index:
            return cached_entries
        entries = self._entries[position:end]
        self._slice_cache = (first_index, end + self._base_index, entries)
        return entries

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Returns the index and term of the last entry at or before `index` whose term is at most `term`.

        Another log that has `term` at `index` cannot match this log beyond that entry, so the leader can skip a whole
        term of conflicting entries in one round trip (Raft paper, end of section 5.3). The returned term is 0 if the
        entry has been compacted.
        """
        while index > 0:
            own_term = self.term(index)
            if own_term is None:
                return index, 0
            if own_term <= term:
                return index, own_term
            index -= 1
        return 0, 0

    # ---- writing ---------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> None:
        """Appends entries to the log."""
        self._entries.extend(entries)
        end = self._ends[-1] if self._ends else self._base_end
        for entry in entries:
            end += len(entry.data)
            self._ends.append(end)
            if entry.kind is EntryKind.MEMBERSHIP:
                self.membership_indexes.append(entry.index)

    def merge(self, entries: Sequence[Entry]) -> None:
        """Merges the leader's entries into the log. The entry that precedes them must match.

        Matching entries are kept, because a delayed message may carry fewer entries than are already stored. A
        conflicting entry is removed with everything after it (Raft paper, figure 2, AppendEntries 3 and 4).
        """
        if not entries:
            return
        first_index = entries[0].index
        if first_index > self.last_index:
            self.append(entries)
            return
        for position, entry in enumerate(entries):
            if entry.index > self.last_index:
                self.append(entries[position:])
                return
            if not self.matches(entry.index, entry.term):
                if entry.index <= self.commit:
                    raise SafetyViolation(f"entry {entry.index} from the leader conflicts with a committed entry")
                self._truncate(entry.index)
                self.append(entries[position:])
                return

    def _truncate(self, first_index: int) -> None:
        position = first_index - self._base_index - 1
        del self._entries[position:]
        del self._ends[position:]
        self.membership_indexes = [index for index in self.membership_indexes if index < first_index]
        self.persisted = min(self.persisted, first_index - 1)
        self._persisting = min(self._persisting, first_index - 1)
        self._slice_cache = (0, 0, ())

    def commit_to(self, index: int) -> bool:
        """Advances the commit index, at most to the end of the log, and returns whether it changed."""
        index = min(index, self.last_index)
        if index <= self.commit:
            return False
        self.commit = index
        return True

    def restore(self, meta: SnapshotMeta) -> None:
        """Replaces the whole log with a snapshot."""
        self.snapshot = meta
        self._entries.clear()
        self._ends.clear()
        self._base_index, self._base_term = meta.index, meta.term
        self.membership_indexes = []
        self.commit = self.persisted = self._persisting = self._applying = meta.index
        self._slice_cache = (0, 0, ())

    # ---- output for Ready ------------------------------------------------------------------------

    def take_unwritten(self) -> Sequence[Entry]:
        """Returns the entries that have not been passed to storage yet. Each is returned once."""
        position = self._persisting - self._base_index
        self._persisting = self.last_index
        return self._entries[position:] if position < len(self._entries) else ()

    @property
    def has_unwritten(self) -> bool:
        """Whether `take_unwritten` would return any entries."""
        return self._persisting < self.last_index

    def take_committed(self, max_bytes: int) -> Sequence[Entry]:
        """Returns the next committed entries to apply: up to `max_bytes`, but at least one entry.

        Each entry is returned only once.
        """
        position = self._applying - self._base_index
        end = bisect_right(self._ends, self.end_bytes(self._applying) + max_bytes, position)
        end = min(max(end, position + 1), self.commit - self._base_index)
        self._applying = self._base_index + end
        return self._entries[position:end]

    @property
    def has_committed(self) -> bool:
        """Whether `take_committed` would return any entries."""
        return self._applying < self.commit

    def persisted_to(self, index: int, term: int) -> None:
        """Marks the log as persisted through an entry, unless that entry has since been replaced."""
        if index > self.persisted and self.matches(index, term):
            self.persisted = index

    def applied_to(self, index: int) -> None:
        """Marks the log as applied through `index`, and evicts old entries if it uses too much memory."""
        self.applied = max(self.applied, index)
        if self.membership_indexes and self.membership_indexes[0] <= index:
            self.membership_indexes = [position for position in self.membership_indexes if position > index]
        if self._ends and self._ends[-1] - self._base_end > self._memory_bytes:
            # Evict only what the snapshot covers, because a follower can get evicted entries only through the snapshot.
            self._evict(self.snapshot.index)

    def compacted(self, first_index: int) -> None:
        """Evicts the entries before `first_index` from memory, after they were removed from the log on disk."""
        self._evict(min(first_index - 1, self.snapshot.index))

    def _evict(self, through_index: int) -> None:
        """Evicts the entries up to `through_index` from memory, except any not yet applied or persisted."""
        count = min(through_index, self.applied, self.persisted) - self._base_index
        if count <= 0:
            return
        self._base_term = self._entries[count - 1].term
        self._base_end = self._ends[count - 1]
        self._base_index += count
        del self._entries[:count]
        del self._ends[:count]
        self._slice_cache = (0, 0, ())
