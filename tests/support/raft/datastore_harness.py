"""A harness for a single-member datastore that records metrics and can block or fail syncs."""

import asyncio
import errno
import threading
from pathlib import Path

from orch_consensus.datastore import Observer
from orch_consensus.files import OsFiles, WritableFile
from orch_raft.driver import EmbeddedDatastore
from orch_raft.limits import RaftOptions
from support.raft.counting_machine import CountingMachine

TIMEOUT_S = 20.0


class Recorder(Observer):
    """An observer that records its calls."""

    def __init__(self) -> None:
        self.commits = 0
        self.batches: list[int] = []
        self.snapshots = 0
        self.snapshot_failures = 0
        self.failures: list[str] = []

    def committed(self, duration_s: float) -> None:
        """Counts a commit."""
        assert duration_s >= 0
        self.commits += 1

    def synced(self, duration_s: float, entries: int, size_bytes: int) -> None:
        """Records the size of a batch."""
        assert duration_s >= 0
        assert size_bytes > 0
        self.batches.append(entries)

    def snapshot_written(self, duration_s: float, size_bytes: int) -> None:
        """Counts a snapshot."""
        assert duration_s >= 0
        assert size_bytes > 0
        self.snapshots += 1

    def snapshot_failed(self) -> None:
        """Counts a failed snapshot."""
        self.snapshot_failures += 1

    def proposal_failed(self, error_name: str) -> None:
        """Records the error name."""
        self.failures.append(error_name)


class HeldFile:
    """A file whose syncs wait for a gate, and fail on demand."""

    def __init__(self, file: WritableFile, files: HeldFiles) -> None:
        self._file = file
        self._files = files

    def write(self, offset_bytes: int, data: bytes) -> None:
        """Writes to the real file."""
        self._file.write(offset_bytes, data)

    def truncate(self, size_bytes: int) -> None:
        """Truncates the real file."""
        self._file.truncate(size_bytes)

    def sync_data(self) -> None:
        """Waits for the gate to open, then syncs or fails."""
        self._files.syncing.set()
        assert self._files.gate.wait(TIMEOUT_S)
        if self._files.broken:
            raise OSError(errno.EIO, "Input/output error")
        self._file.sync_data()

    def close(self) -> None:
        """Closes the real file."""
        self._file.close()


class HeldFiles(OsFiles):
    """The real file system, with a gate before each sync."""

    def __init__(self) -> None:
        self.gate = threading.Event()
        self.gate.set()
        self.syncing = threading.Event()
        self.broken = False

    def create(self, path: Path, preallocate_bytes: int = 0) -> WritableFile:
        """Creates a file whose syncs wait for the gate."""
        return HeldFile(super().create(path, preallocate_bytes), self)

    async def wait_syncing(self) -> None:
        """Waits until a sync reaches the gate."""
        assert await asyncio.to_thread(self.syncing.wait, TIMEOUT_S)

    def hold(self) -> None:
        """Blocks syncs until `gate` is set."""
        self.syncing.clear()
        self.gate.clear()


class DatastoreHarness:
    """Creates datastores for a bootstrapped directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.files = HeldFiles()
        self.recorder = Recorder()
        self.machine = CountingMachine()

    def datastore(self, options: RaftOptions | None = None) -> EmbeddedDatastore:
        """Returns a new datastore with a new state machine."""
        self.machine = CountingMachine()
        return EmbeddedDatastore(
            self.directory, self.machine, options=options, observer=self.recorder, files=self.files
        )
