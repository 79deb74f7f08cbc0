"""The Raft log continues from the recorded segments of version 1, and never adds a frame to them."""

import contextlib
import random
from dataclasses import dataclass, replace
from itertools import count

import pytest

from compatibility.fixtures import DIRECTORY as FIXTURES
from compatibility.fixtures import Release
from orch_consensus.entries import Entry
from orch_consensus.errors import LogCorrupt, UnknownFormat
from orch_consensus.files import OsFiles
from orch_consensus.key_file import read_key_file
from orch_consensus.keys import Keyring
from orch_manager.state.autolock import parse_key
from orch_raft.log.durable import DurableLog, RecoveredLog
from orch_raft.log.segment import HEADER_BYTES, _read_header
from support.raft.sample_log import DIRECTORY, entry, make_disk, make_log
from support.raft.simulated_disk import SECTOR_BYTES, PowerLossError, SimulatedDisk


@dataclass(frozen=True)
class OldLog:
    """The manager's log that commit 75712514 wrote."""

    keys: Keyring
    snapshot_index: int
    #: The contents of each segment by name, oldest first, without the preallocated space.
    segments: dict[str, bytes]

    def disk(self, lost_bytes: int = 0) -> SimulatedDisk:
        """Returns a disk with the segments. The end of the last frame may be lost, as in a torn write."""
        disk = make_disk()
        for name, content in self.segments.items():
            disk.create(DIRECTORY / name).write(0, content)
        last = disk.inode(DIRECTORY / max(self.segments)).content
        last[len(last) - lost_bytes :] = bytes(lost_bytes + 8 * SECTOR_BYTES)
        return disk.clone()

    def open(self, disk: SimulatedDisk) -> tuple[DurableLog, RecoveredLog]:
        log = make_log(disk, self.keys)
        return log, log.recover(self.snapshot_index)

    def append(self, disk: SimulatedDisk) -> Entry:
        """Starts the log, and appends one entry."""
        log, recovered = self.open(disk)
        added = entry(recovered.entries[-1].index + 1, term=recovered.hard_state.term)
        log.append([added])
        return added


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> OldLog:
    release = Release(FIXTURES / "75712514")
    directory = release.unpack("node-1", tmp_path_factory.mktemp("old-log")) / "state/manager"
    keys = read_key_file(OsFiles(), directory / "data.key", parse_key(release.recorded["unlock_key"]))
    snapshot = max(directory.glob("snapshots/*.snap"))
    segments = {path.name: path.read_bytes().rstrip(b"\0") for path in sorted(directory.glob("log/*.log"))}
    assert [version_of(content) for content in segments.values()] == [1, 1]
    return OldLog(keys, int(snapshot.stem.partition("-")[2], 16), segments)


def version_of(segment: bytes) -> int:
    return int.from_bytes(segment[8:12])


@pytest.mark.parametrize("lost_bytes", [0, 20], ids=["whole", "torn"])
def test_power_loss_during_the_first_start(old: OldLog, lost_bytes: int) -> None:
    """Wherever the first start and its first write end, no entry is lost, and new frames go to a new segment."""
    recorded = old.open(old.disk(lost_bytes))[1].entries
    assert recorded[-1].index > old.snapshot_index
    for at in count(1):
        dying, acknowledged = old.disk(lost_bytes), []
        dying.power_loss_at = at
        with contextlib.suppress(PowerLossError):
            acknowledged.append(old.append(dying))
        for seed in range(3):
            disk = dying.after_power_loss(random.Random(f"{at} {seed}"))
            added = old.append(disk)
            entries = old.open(disk.after_power_loss(random.Random(seed)))[1].entries
            assert entries[: len(recorded) + len(acknowledged)] == (*recorded, *acknowledged)
            assert entries[-1] == added
            for name, content in old.segments.items():
                assert content.startswith(disk.read(DIRECTORY / name).rstrip(b"\0")), "an old segment has a new frame"
            newest = max(name for name in disk.list(DIRECTORY) if name.endswith(".log"))
            assert version_of(disk.read(DIRECTORY / newest)) == 2
        if acknowledged:
            break
    assert {"create", "write", "sync", "rename", "sync directory"} <= set(dying.operations)


def test_a_damaged_frame_is_refused(old: OldLog) -> None:
    """Damage is not mistaken for the end of the log."""
    disk = old.disk()
    disk.inode(DIRECTORY / max(old.segments)).content[HEADER_BYTES + 20] ^= 1
    with pytest.raises(LogCorrupt, match="does not match its checksum"):
        old.open(disk)


def test_a_later_version_is_refused(old: OldLog) -> None:
    """A segment of a later release is not read as one of the known versions."""
    disk, path = old.disk(), DIRECTORY / max(old.segments)
    disk.open(path).write(0, replace(_read_header(disk.read(path), path), version=3).pack())
    with pytest.raises(UnknownFormat, match="it has format 3"):
        old.open(disk)
