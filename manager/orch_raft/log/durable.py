"""The write-ahead log, stored as a sequence of segments.

`recover` reads the log, `append` persists entries, and `release` removes segments that a snapshot covers.

An entry at an existing index replaces the log from that index onwards. This is how a follower drops a conflicting
suffix (Raft paper, figure 2, AppendEntries 3). A `ReceivedMark` discards all earlier entries. Recovery replays both.

The log is not thread-safe. The datastore serialises access through a `LogWorker`.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from orch_consensus.datastore import Observer
from orch_consensus.entries import Entry
from orch_consensus.errors import DurabilityLost, LogCorrupt
from orch_consensus.files import Files
from orch_consensus.keys import Keyring
from orch_raft.limits import RaftOptions
from orch_raft.log.records import HardState, ReceivedMark, WriteBatch, encoded_bytes
from orch_raft.log.segment import (
    HEADER_BYTES,
    TEMP_SUFFIX,
    SegmentContents,
    SegmentWriter,
    keep_reserve,
    read_segment,
    segment_name,
    segment_number,
)
from orch_raft.log.snapshots import BOOTSTRAP_INDEX


@dataclass(frozen=True, slots=True)
class RecoveredLog:
    """The result of replaying the write-ahead log at start-up: the hard state and the surviving entries."""

    #: The latest hard state.
    hard_state: HardState
    #: Consecutive entries. They may overlap the snapshot.
    entries: tuple[Entry, ...]
    #: The latest received snapshot that reset the log.
    received: ReceivedMark | None = None


@dataclass(slots=True)
class _SegmentInfo:
    """What the log keeps in memory about one of its segment files."""

    path: Path
    number: int
    key_id: bytes
    last_index: int


@dataclass(frozen=True, slots=True)
class LogContents:
    """The log's segment files as they were read from disk, before any replay or repair."""

    #: Names of all files in the directory.
    names: tuple[str, ...]
    segments: tuple[SegmentContents, ...]
    #: The latest received snapshot that reset the log.
    received: ReceivedMark | None


class DurableLog:
    """Raft's write-ahead log on disk, stored as a sequence of encrypted segment files in one directory."""

    def __init__(
        self, files: Files, directory: Path, keyring: Keyring, options: RaftOptions, observer: Observer | None = None
    ) -> None:
        self._files = files
        self._directory = directory
        self._keyring = keyring
        self._options = options
        self._observer = observer or Observer()
        self._hard_state = HardState()
        self._segments: list[_SegmentInfo] = []
        self._writer: SegmentWriter | None = None
        self._next_number = 1
        self._next_sequence = 1
        self._failed: DurabilityLost | None = None

    @property
    def last_index(self) -> int:
        """An upper bound on the entry indexes in the segments."""
        return max((info.last_index for info in self._segments), default=0)

    @property
    def key_ids(self) -> frozenset[bytes]:
        """The IDs of the encryption keys that the log's segments use."""
        return frozenset(info.key_id for info in self._segments)

    def read(self) -> LogContents:
        """Reads all segments and checks that none is missing, without modifying them.

        Raises:
            LogCorrupt: An acknowledged record cannot be read.
            EncryptionKeyError: A key is missing.
            DurabilityLost: A disk operation failed.
        """
        try:
            names = self._files.list(self._directory)
            numbers = sorted(number for name in names if (number := segment_number(name)) is not None)
            segments = tuple(
                read_segment(self._files, self._directory / segment_name(number), self._keyring) for number in numbers
            )
        except OSError as error:
            raise DurabilityLost(f"read the log in {self._directory}", error) from error
        self._check_chain(segments)
        marks = [batch.received for segment in segments for batch in segment.batches if batch.received is not None]
        return LogContents(tuple(names), segments, marks[-1] if marks else None)

    def recover(self, snapshot_index: int, contents: LogContents | None = None) -> RecoveredLog:
        """Recovers the log at start-up: validates and replays the segments, then erases a torn last write.

        Args:
            snapshot_index: Index of the latest snapshot, or 0 if a joining member has none yet.
            contents: The result of `read`, if it was already called.

        Returns:
            The latest hard state and the entries of the log.

        Raises:
            LogCorrupt: An acknowledged record cannot be read, or entries are missing.
            EncryptionKeyError: A key is missing.
            DurabilityLost: A disk operation failed.
        """
        contents = contents or self.read()
        if not contents.segments and snapshot_index > BOOTSTRAP_INDEX:
            raise LogCorrupt(self._directory, 0, f"there is a snapshot at index {snapshot_index}, but no segment")
        entries = self._replay(contents.segments, snapshot_index)
        try:
            self._repair(contents.segments, contents.names)
        except OSError as error:
            raise DurabilityLost(f"repair the log in {self._directory}", error) from error
        return RecoveredLog(self._hard_state, entries, contents.received)

    def append(
        self, entries: Sequence[Entry], hard_state: HardState | None = None, received: ReceivedMark | None = None
    ) -> None:
        """Writes entries and the hard state durably to the log, with one write and one sync per batch.

        An entry at an existing index replaces the log from there onwards. If the entries need several batches, a crash
        may leave only the first batches on disk.

        Args:
            entries: Consecutive entries.
            hard_state: The hard state, if it changed. It is written before the entries.
            received: Marks a snapshot that supersedes all earlier entries. `entries` follow the snapshot.

        Raises:
            DurabilityLost: A disk operation failed. The log accepts no further writes.
        """
        if self._failed is not None:
            raise self._failed
        if hard_state is not None:
            self._hard_state = hard_state
        first, rest = self._split(entries)
        self._write(WriteBatch(hard_state, first, received))
        while rest:
            first, rest = self._split(rest)
            self._write(WriteBatch(None, first))

    def _split(self, entries: Sequence[Entry]) -> tuple[tuple[Entry, ...], Sequence[Entry]]:
        """Splits entries into as many as fit into one write batch, and the remainder."""
        if len(entries) == 1:
            return tuple(entries), ()
        size_bytes = 0
        for position, entry in enumerate(entries[: self._options.max_batch_entries]):
            size_bytes += len(entry.data)
            if position and size_bytes > self._options.max_batch_bytes:
                return tuple(entries[:position]), entries[position:]
        return tuple(entries[: self._options.max_batch_entries]), entries[self._options.max_batch_entries :]

    def _write(self, batch: WriteBatch) -> None:
        started_s = time.monotonic()
        try:
            if self._writer is None or not self._writer.has_room(encoded_bytes(batch)):
                self._roll()
                # Repeat the hard state, because earlier segments may be removed.
                batch = WriteBatch(self._hard_state, batch.entries, batch.received)
            assert self._writer is not None
            size_bytes = self._writer.append(batch)
        except OSError as error:
            self._failed = DurabilityLost(f"write to the log in {self._directory}", error)
            raise self._failed from error
        if batch.received is not None:
            # The snapshot supersedes all earlier entries, so they must not keep their segments from being released.
            for info in self._segments:
                info.last_index = 0
            self._segments[-1].last_index = batch.received.index
        if batch.entries:
            self._segments[-1].last_index = max(self._segments[-1].last_index, batch.entries[-1].index)
        self._observer.synced(time.monotonic() - started_s, len(batch.entries), size_bytes)

    def change_key(self, keyring: Keyring) -> None:
        """Switches the log to the current key of `keyring`, by starting a new segment encrypted with it.

        The keyring must also contain the old keys.

        Raises:
            DurabilityLost: A disk operation failed. The log accepts no further writes.
        """
        if self._failed is not None:
            raise self._failed
        self._keyring = keyring
        try:
            self._roll()
        except OSError as error:
            self._failed = DurabilityLost(f"write to the log in {self._directory}", error)
            raise self._failed from error
        self._write(WriteBatch(self._hard_state, ()))

    def release(self, through_index: int) -> None:
        """Deletes the oldest segment files that contain no entry after `through_index`, to compact the log.

        The newest segment is always kept.

        Raises:
            DurabilityLost: A disk operation failed.
        """
        if self._failed is not None:
            raise self._failed
        try:
            while len(self._segments) > 1 and self._segments[0].last_index <= through_index:
                self._files.remove(self._segments[0].path)
                # Sync after each removal so that a power loss cannot leave a gap.
                self._files.sync_directory(self._directory)
                del self._segments[0]
        except OSError as error:
            self._failed = DurabilityLost(f"remove old segments in {self._directory}", error)
            raise self._failed from error

    def close(self) -> None:
        """Closes the current segment."""
        if self._writer is not None:
            self._writer.close()
        self._writer = None

    def _roll(self) -> None:
        if self._writer is not None:
            self._next_sequence = self._writer.sequence
            self._writer.finish()
        self._writer = SegmentWriter.create(
            self._files,
            self._directory,
            self._keyring,
            number=self._next_number,
            sequence=self._next_sequence,
            size_bytes=self._options.segment_bytes,
        )
        self._segments.append(_SegmentInfo(self._writer.path, self._next_number, self._keyring.current_id, 0))
        self._next_number += 1
        keep_reserve(self._files, self._directory, self._options.largest_frame_bytes)
        self._observer.log_rolled(len(self._segments))

    def _check_chain(self, segments: Sequence[SegmentContents]) -> None:
        """Raises `LogCorrupt` if a segment is missing or any but the last is truncated."""
        for earlier, later in pairwise(segments):
            if earlier.torn:
                raise LogCorrupt(earlier.path, earlier.end_offset, "the record is truncated, but later segments exist")
            if later.number != earlier.number + 1:
                missing = segment_name(earlier.number + 1)
                raise LogCorrupt(later.path, 0, f"the preceding segment {missing} is missing")
            if later.first_sequence != earlier.next_sequence:
                lost = later.first_sequence - earlier.next_sequence
                raise LogCorrupt(earlier.path, earlier.end_offset, f"the last {lost} records are missing")

    def _replay(self, segments: Sequence[SegmentContents], snapshot_index: int) -> tuple[Entry, ...]:
        """Replays the batches to restore the hard state, and returns the surviving entries."""
        entries: list[Entry] = []
        for segment in segments:
            last_index = 0
            for batch in segment.batches:
                self._hard_state = batch.hard_state or self._hard_state
                if batch.received is not None:
                    entries.clear()
                    last_index = batch.received.index
                    for info in self._segments:
                        info.last_index = 0
                for entry in batch.entries:
                    _replay_entry(entries, entry, segment)
                    last_index = max(last_index, entry.index)
            self._segments.append(_SegmentInfo(segment.path, segment.number, segment.key_id, last_index))
        if entries and entries[0].index > snapshot_index + 1:
            raise LogCorrupt(
                segments[0].path,
                HEADER_BYTES,
                f"entries {snapshot_index + 1} to {entries[0].index - 1} are missing after the snapshot",
            )
        if entries and entries[-1].term > self._hard_state.term:
            raise LogCorrupt(segments[-1].path, HEADER_BYTES, "an entry has a later term than the hard state")
        return tuple(entries)

    def _repair(self, segments: Sequence[SegmentContents], names: Sequence[str]) -> None:
        """Cleans up the log's directory after a restart, and reopens the last segment for writing.

        Temporary files are removed. If the last segment is empty, it is removed instead of being reopened.
        """
        for name in names:
            if name.endswith(TEMP_SUFFIX):
                self._files.remove(self._directory / name)
        if not segments:
            return
        last = segments[-1]
        self._next_number = last.number + 1
        self._next_sequence = last.next_sequence
        if not last.batches:
            self._files.remove(last.path)
            self._files.sync_directory(self._directory)
            self._segments.pop()
            self._next_number = last.number
            return
        self._writer = SegmentWriter.resume(self._files, last)
        # The next write must start a new segment if a key rotation was interrupted, or if this one has version 1.
        if last.key_id != self._keyring.current_id or last.codec.has_offset_nonces:
            self.close()
        keep_reserve(self._files, self._directory, self._options.largest_frame_bytes)


def _replay_entry(entries: list[Entry], entry: Entry, segment: SegmentContents) -> None:
    """Appends an entry during replay, replacing any entries at or after its index."""
    if entries and entry.index <= entries[-1].index:
        del entries[max(0, entry.index - entries[0].index) :]
    elif entries and entry.index > entries[-1].index + 1:
        raise LogCorrupt(
            segment.path, HEADER_BYTES, f"entries {entries[-1].index + 1} to {entry.index - 1} are missing"
        )
    entries.append(entry)
