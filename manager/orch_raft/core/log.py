"""The core's view of the log: recent entries in memory, older ones through `LogView`."""

from bisect import bisect_right
from collections.abc import Sequence

from orch_raft.core.log_view import LogView
from orch_raft.core.ready import Recovered
from orch_raft.errors import SafetyBroken
from orch_raft.log.records import Entry, EntryKind
from orch_raft.membership import SnapshotMeta


class RaftLog:
    """The log entries and the persisted, commit and applied indexes."""

    def __init__(self, recovered: Recovered, view: LogView | None, memory_bytes: int) -> None:
        self._view = view
        self._memory_bytes = memory_bytes
        #: The latest local snapshot.
        self.snapshot = recovered.snapshot
        self._entries: list[Entry] = []
        #: Cumulative data size in bytes for each element of `_entries`, from an arbitrary origin.
        self._ends: list[int] = []
        self._base_index = recovered.snapshot.index
        self._base_term = recovered.snapshot.term
        self._base_end = 0
        #: Indexes of the unapplied MEMBERSHIP entries, in order.
        self.membership_indexes: list[int] = []
        #: Last index that was applied.
        self.applied = self._handed_out = self.snapshot.index
        self._take_recovered(recovered.entries)
        #: Last index known to be committed.
        self.commit = max(self.snapshot.index, min(recovered.hard_state.commit, self.last_index))
        #: Last index known to be on this member's disk.
        self.persisted = self._handed_to_disk = self.last_index
        self._sliced: tuple[int, int, Sequence[Entry]] = (0, 0, ())

    def _take_recovered(self, entries: Sequence[Entry]) -> None:
        """Loads the recovered entries after checking them against the snapshot."""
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
        place = index - self._base_index
        if place <= 0:
            return self._base_end
        return self._ends[min(place, len(self._ends)) - 1] if self._ends else self._base_end

    def term(self, index: int) -> int | None:
        """Returns the term of an entry, or None if it does not exist or has been compacted."""
        place = index - self._base_index
        if place > 0:
            return self._entries[place - 1].term if place <= len(self._entries) else None
        if place == 0:
            return self._base_term
        if index == self.snapshot.index:
            return self.snapshot.term
        return self._view.term(index) if self._view else None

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
        """Returns up to `max_bytes` of entries, but at least one unless `first_index` has been compacted."""
        place = first_index - self._base_index - 1
        if place < 0:
            return self._view.entries(first_index, self._base_index, max_bytes) if self._view else ()
        end = bisect_right(self._ends, self.end_bytes(first_index - 1) + max_bytes, place)
        end = max(end, place + 1)
        if self._sliced[0] == first_index and self._sliced[1] == end + self._base_index:
            return self._sliced[2]
        entries = self._entries[place:end]
        self._sliced = (first_index, end + self._base_index, entries)
        return entries

    def last_possible_match(self, index: int, term: int) -> tuple[int, int]:
        """Returns the index and term of the last entry at or before `index` whose term is at most `term`.

        A log that has `term` at `index` cannot match this one beyond that entry, so one round trip skips a whole term
        (Raft paper, end of section 5.3). The returned term is 0 if the entry has been compacted.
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
        for place, entry in enumerate(entries):
            if entry.index > self.last_index:
                self.append(entries[place:])
                return
            if not self.matches(entry.index, entry.term):
                if entry.index <= self.commit:
                    raise SafetyBroken(f"entry {entry.index} from the leader conflicts with a committed entry")
                self._truncate(entry.index)
                self.append(entries[place:])
                return

    def _truncate(self, first_index: int) -> None:
        place = first_index - self._base_index - 1
        del self._entries[place:]
        del self._ends[place:]
        self.membership_indexes = [index for index in self.membership_indexes if index < first_index]
        self.persisted = min(self.persisted, first_index - 1)
        self._handed_to_disk = min(self._handed_to_disk, first_index - 1)
        self._sliced = (0, 0, ())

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
        self.commit = self.persisted = self._handed_to_disk = self._handed_out = meta.index
        self._sliced = (0, 0, ())

    # ---- output for Ready ------------------------------------------------------------------------

    def take_unwritten(self) -> Sequence[Entry]:
        """Returns the entries that have not been passed to storage yet. Each is returned once."""
        place = self._handed_to_disk - self._base_index
        self._handed_to_disk = self.last_index
        return self._entries[place:] if place < len(self._entries) else ()

    @property
    def has_unwritten(self) -> bool:
        """Whether `take_unwritten` would return any entries."""
        return self._handed_to_disk < self.last_index

    def take_committed(self, max_bytes: int) -> Sequence[Entry]:
        """Returns up to `max_bytes` of newly committed entries, but at least one. Each is returned once."""
        place = self._handed_out - self._base_index
        end = bisect_right(self._ends, self.end_bytes(self._handed_out) + max_bytes, place)
        end = min(max(end, place + 1), self.commit - self._base_index)
        self._handed_out = self._base_index + end
        return self._entries[place:end]

    @property
    def has_committed(self) -> bool:
        """Whether `take_committed` would return any entries."""
        return self._handed_out < self.commit

    def persisted_to(self, index: int, term: int) -> None:
        """Marks the log as persisted through an entry, unless that entry has since been replaced."""
        if index > self.persisted and self.matches(index, term):
            self.persisted = index

    def applied_to(self, index: int) -> None:
        """Marks the log as applied through `index` and evicts old entries from memory."""
        self.applied = max(self.applied, index)
        if self.membership_indexes and self.membership_indexes[0] <= index:
            self.membership_indexes = [place for place in self.membership_indexes if place > index]
        if self._ends and self._ends[-1] - self._base_end > self._memory_bytes:
            keep_from = bisect_right(self._ends, self._ends[-1] - self._memory_bytes // 2)
            # Without a view, evicted entries are only available through the snapshot.
            self._forget(self._base_index + keep_from if self._view else self.snapshot.index)

    def compacted(self, first_index: int) -> None:
        """Records that the log on disk now starts at `first_index`."""
        self._forget(min(first_index - 1, self.snapshot.index))

    def _forget(self, through_index: int) -> None:
        """Evicts entries from memory, provided that they are applied and persisted."""
        count = min(through_index, self.applied, self.persisted) - self._base_index
        if count <= 0:
            return
        self._base_term = self._entries[count - 1].term
        self._base_end = self._ends[count - 1]
        self._base_index += count
        del self._entries[:count]
        del self._ends[:count]
        self._sliced = (0, 0, ())
