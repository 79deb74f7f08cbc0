"""A model of the durable log: batches become durable in order, and a crash keeps a prefix of the unsynced ones."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field

from orch_consensus.entries import Entry
from orch_consensus.membership import SnapshotMeta
from orch_raft.core.ready import NO_SNAPSHOT, Ready, Recovered
from orch_raft.log.records import HardState


@dataclass(slots=True)
class Image:
    """The contents of a disk."""

    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta = NO_SNAPSHOT
    entries: list[Entry] = field(default_factory=list)

    def copy(self) -> Image:
        """Returns an independent copy."""
        return Image(self.hard_state, self.snapshot, list(self.entries))

    def install(self, meta: SnapshotMeta) -> None:
        """Replaces the log with a received snapshot."""
        self.snapshot = meta
        self.entries = []

    def append(self, entry: Entry) -> None:
        """Appends an entry, replacing any entries at or after its index."""
        if self.entries and entry.index <= self.entries[-1].index:
            del self.entries[max(0, entry.index - self.entries[0].index) :]
        elif self.entries:
            assert entry.index == self.entries[-1].index + 1, "a gap in the log"
        if not self.entries:
            assert entry.index <= self.snapshot.index + 1, "a gap after the snapshot"
        self.entries.append(entry)


Record = HardState | SnapshotMeta | Entry


def records_of(ready: Ready) -> list[Record]:
    """Returns the records of a Ready in write order."""
    records: list[Record] = []
    if ready.snapshot is not None:
        records.append(ready.snapshot)
    if ready.hard_state is not None:
        records.append(ready.hard_state)
    records.extend(ready.entries)
    return records


class Disk:
    """A member's disk, which survives restarts."""

    def __init__(self, rng: random.Random, image: Image) -> None:
        self._rng = rng
        self._durable = image
        #: Batches that were written and not synced.
        self._written: list[list[Record]] = []

    def write(self, records: list[Record]) -> None:
        """Writes a batch without syncing it."""
        self._written.append(records)

    def sync(self, batches: int) -> None:
        """Makes the oldest batches durable."""
        for batch in self._written[:batches]:
            _replay(self._durable, batch)
        del self._written[:batches]

    def save_snapshot(self, meta: SnapshotMeta, keep_from: int) -> None:
        """Persists a local snapshot and drops the entries before `keep_from`."""
        assert meta.index > self._durable.snapshot.index
        self._durable.snapshot = meta
        entries = self._durable.entries
        while entries and entries[0].index < keep_from:
            del entries[0]

    def lose_power(self, *, torn_batches: bool) -> None:
        """Keeps a random prefix of the unsynced batches and, with `torn_batches`, part of the next one."""
        survivors = self._rng.randint(0, len(self._written))
        for batch in self._written[:survivors]:
            _replay(self._durable, batch)
        if torn_batches and survivors < len(self._written):
            torn = self._written[survivors]
            _replay(self._durable, torn[: self._rng.randint(0, len(torn))])
        self._written.clear()

    def recover(self) -> Recovered:
        """Returns the durable state."""
        image = self._durable.copy()
        return Recovered(image.hard_state, image.snapshot, image.entries)


def _replay(image: Image, records: Sequence[Record]) -> None:
    for record in records:
        if isinstance(record, HardState):
            image.hard_state = record
        elif isinstance(record, SnapshotMeta):
            if record.index > image.snapshot.index:
                image.install(record)
        else:
            image.append(record)
