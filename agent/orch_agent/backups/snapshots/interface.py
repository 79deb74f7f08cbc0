"""What a backup needs from any way of taking snapshots."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from orch_proto.node_pb2 import Progress


@dataclass(frozen=True, slots=True)
class VolumeSnapshot:
    """The files of a group of volumes at one moment."""

    #: By volume. They are only for reading, and their paths, inode numbers and ctimes differ between snapshots.
    #: A mapped file can differ from the last snapshot's although its size and mtime are equal, so read every file.
    directories: Mapping[str, Path]
    #: The apparent size of each volume's files, in bytes.
    sizes: Mapping[str, int]
    #: All that was written before this `time.monotonic()` is included.
    taken_at_monotonic_s: float
    #: How long the tasks that mount the volumes were frozen.
    pause_ms: int


class Snapshotter(Protocol):
    """Takes snapshots of this node's volumes."""

    def take(
        self, volumes: Sequence[str], *, max_pause_ms: int, progress: Progress
    ) -> AbstractAsyncContextManager[VolumeSnapshot]:
        """Yields a snapshot, which lasts until the block ends. The tasks are running again before it begins.

        Args:
            volumes: the names of the volumes.
            max_pause_ms: the longest time for which the tasks that mount them may be frozen. 0 is the default.
            progress: kept up to date until the snapshot is complete.

        Raises:
            VolumeNotFound: a volume does not exist.
            NoSpace: the node has no room for the snapshot.
            VolumeError: it needs a longer pause, or has failed for another reason.
        """
        ...
