"""Snapshot files are written atomically, and corruption is detected."""

import errno
import random
from pathlib import Path
from typing import BinaryIO

import pytest

from orch_consensus.datastore import Member, SnapshotWriter, Suffrage
from orch_consensus.errors import DurabilityLost, EncryptionKeyError, SnapshotCorrupt
from orch_consensus.keys import Keyring
from orch_consensus.membership import Membership, SnapshotMeta
from orch_raft.log.snapshots import SnapshotStore
from support.raft.simulated_disk import PowerLossError, SimulatedDisk

DIRECTORY = Path("/snapshots")
KEYS = Keyring.generate()
MEMBERSHIP = Membership((Member(1, "a", "192.0.2.1:1"), Member(2, "b", "", Suffrage.LEARNER)), frozenset({9}))


def make_disk(power_loss_at: int | None = None, fail_at: int | None = None) -> SimulatedDisk:
    disk = SimulatedDisk(power_loss_at, fail_at)
    disk.create_directory(DIRECTORY)
    return disk


def snapshots(disk: SimulatedDisk, keys: Keyring = KEYS) -> SnapshotStore:
    return SnapshotStore(disk, DIRECTORY, keys, chunk_bytes=256)


def state(index: int) -> bytes:
    return random.Random(index).randbytes(1000)


def writes(data: bytes) -> SnapshotWriter:
    def write(stream: BinaryIO) -> None:
        stream.write(data)

    return write


def save(disk: SimulatedDisk, index: int) -> None:
    def write(stream: BinaryIO) -> None:
        stream.writelines(state(index)[start : start + 90] for start in range(0, 1000, 90))

    snapshots(disk).save(SnapshotMeta(index, 3, MEMBERSHIP), write)


def load(disk: SimulatedDisk, keys: Keyring = KEYS) -> tuple[SnapshotMeta, bytes]:
    meta, stream = snapshots(disk, keys).open_latest()
    return meta, stream.read()


def test_a_snapshot_reads_back_as_written() -> None:
    """The state and metadata read back unchanged, and only the latest snapshot is kept."""
    disk = make_disk()
    save(disk, 10)
    save(disk, 300)
    assert load(disk) == (SnapshotMeta(300, 3, MEMBERSHIP), state(300))
    assert len(disk.list(DIRECTORY)) == 1


@pytest.mark.parametrize("size", [0, 1, 255, 256, 257, 512])
def test_any_size_of_state_reads_back(size: int) -> None:
    """States of around the chunk size read back intact, one byte at a time."""
    disk = make_disk()
    data = random.Random(size).randbytes(size)
    snapshots(disk).save(SnapshotMeta(5, 1, MEMBERSHIP), writes(data))
    _, stream = snapshots(disk).open_latest()
    assert b"".join(iter(lambda: stream.read(1), b"")) == data


def test_a_failed_save_frees_its_space() -> None:
    """A snapshot that fills the disk is removed. Each attempt has a new name, so they would pile up."""

    def fill(stream: BinaryIO) -> None:
        stream.write(state(1))
        raise OSError(errno.ENOSPC, "No space left on device")

    disk = make_disk()
    with pytest.raises(DurabilityLost):
        snapshots(disk).save(SnapshotMeta(5, 1, MEMBERSHIP), fill)
    assert disk.list(DIRECTORY) == []


def test_save_is_atomic() -> None:
    """A power loss during a save leaves either the old snapshot or the complete new one."""
    for at in range(1, 200):
        disk = make_disk()
        save(disk, 10)
        disk.operations.clear()
        disk.power_loss_at = at
        try:
            save(disk, 300)
        except PowerLossError:
            done = False
        else:
            done = True
        for seed in range(5):
            after = disk.after_power_loss(random.Random(f"{at} {seed}"))
            snapshots(after).remove_leftovers()
            meta, data = load(after)
            assert data == state(meta.index)
            assert meta.index in ({300} if done else {10, 300})
            save(after, 400)
            assert load(after)[0].index == 400
        if done:
            return
    pytest.fail("the save never completed")


def test_failed_save_can_be_retried() -> None:
    """A failed save raises an error, leaves a valid snapshot and can be retried."""
    for at in range(1, 200):
        disk = make_disk()
        save(disk, 10)
        disk.operations.clear()
        disk.fail_at = at
        try:
            save(disk, 300)
        except DurabilityLost:
            assert load(disk)[0].index in (10, 300)
            save(disk, 400)
            assert load(disk) == (SnapshotMeta(400, 3, MEMBERSHIP), state(400))
        else:
            return
    pytest.fail("the save never completed")


@pytest.mark.slow
def test_every_flipped_bit_is_refused() -> None:
    """Any bit flip in a snapshot is reported with the file name."""
    disk = make_disk()
    save(disk, 10)
    (name,) = disk.list(DIRECTORY)
    size = len(disk.inode(DIRECTORY / name).content)
    for bit in range(size * 8):
        damaged = disk.clone()
        damaged.inode(DIRECTORY / name).content[bit // 8] ^= 1 << bit % 8
        with pytest.raises((SnapshotCorrupt, EncryptionKeyError), match=name):
            load(damaged)


def test_every_truncation_is_refused() -> None:
    """A truncated snapshot is refused, even if it ends at a chunk boundary."""
    disk = make_disk()
    save(disk, 10)
    (name,) = disk.list(DIRECTORY)
    size = len(disk.inode(DIRECTORY / name).content)
    for cut in range(size):
        damaged = disk.clone()
        del damaged.inode(DIRECTORY / name).content[cut:]
        with pytest.raises(SnapshotCorrupt, match=name):
            load(damaged)


def test_renamed_snapshot_is_refused() -> None:
    """A snapshot whose name does not match its index is refused."""
    disk = make_disk()
    save(disk, 10)
    (name,) = disk.list(DIRECTORY)
    disk.rename(DIRECTORY / name, DIRECTORY / name.replace("a.snap", "b.snap"))
    with pytest.raises(SnapshotCorrupt, match="does not match its file name"):
        load(disk)


def test_a_snapshot_needs_its_key() -> None:
    """A snapshot cannot be read with another key."""
    disk = make_disk()
    save(disk, 10)
    with pytest.raises(EncryptionKeyError):
        load(disk, Keyring.generate())


def test_snapshot_is_encrypted() -> None:
    """Neither the state nor the membership appears in plaintext."""
    disk = make_disk()
    snapshots(disk).save(SnapshotMeta(5, 1, MEMBERSHIP), writes(b"secret " * 99))
    (name,) = disk.list(DIRECTORY)
    raw = disk.read(DIRECTORY / name)
    assert b"secret " not in raw
    assert b"192.0.2.1" not in raw
