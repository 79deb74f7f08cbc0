"""Crash consistency of the state directory during joins and snapshot installation."""

import random
from pathlib import Path

import pytest

from orch_consensus.datastore import Member, Observer
from orch_consensus.entries import Entry, EntryKind
from orch_consensus.errors import AlreadyInitialised, MemberFileCorrupt, NotInitialised, SnapshotCorrupt
from orch_consensus.membership import Membership, SnapshotMeta
from orch_raft.limits import RaftOptions
from orch_raft.log.member_file import MemberFile, MemberPhase
from orch_raft.log.records import HardState, ReceivedMark
from orch_raft.storage import (
    RecoveredState,
    Storage,
    bootstrap_cluster,
    is_initialised,
    open_storage,
    prepare_joiner,
)
from support.raft.simulated_disk import PowerLossError, SimulatedDisk

DIRECTORY = Path("/state/raft")
OPTIONS = RaftOptions(
    max_proposal_bytes=2048,
    max_batch_bytes=4096,
    max_batch_entries=8,
    segment_bytes=12 * 1024,
    snapshot_chunk_bytes=256,
)
MEMBERS = Membership((Member(1, "node-1"), Member(2, "node-2")), frozenset({9}))
META = SnapshotMeta(50, 7, MEMBERS)
STATE = random.Random(50).randbytes(1000)


def opened(disk: SimulatedDisk) -> tuple[Storage, RecoveredState]:
    return open_storage(DIRECTORY, files=disk, options=OPTIONS, observer=Observer())


def member_id(disk: SimulatedDisk) -> int | None:
    member = MemberFile.read(disk, DIRECTORY / "member")
    return member.raft_id if member is not None and member.phase is not MemberPhase.BOOTSTRAPPING else None


def receive(storage: Storage, meta: SnapshotMeta = META, state: bytes = STATE) -> None:
    receiver = storage.snapshots.receive(meta)
    for start in range(0, len(state), 300):
        receiver.write(state[start : start + 300])
    receiver.finish()


def entry(index: int, term: int) -> Entry:
    return Entry(index, term, EntryKind.COMMAND, b"%d" % index)


def joiner(disk: SimulatedDisk) -> None:
    prepare_joiner(DIRECTORY, 2, files=disk)


def member_with_a_long_log(disk: SimulatedDisk) -> None:
    """Creates a member whose log is longer than the test snapshot and conflicts with it."""
    bootstrap_cluster(DIRECTORY, Member(2, "node-2"), files=disk)
    storage, _ = opened(disk)
    storage.log.append([entry(index, 3) for index in range(2, 80)], HardState(3, 1, 1))
    storage.close()


@pytest.mark.parametrize("prepare", [joiner, member_with_a_long_log])
def test_snapshot_installation_is_atomic(prepare: object) -> None:
    """A power loss during installation leaves either the old state or the complete snapshot."""
    assert callable(prepare)
    for at in range(1, 200):
        disk = SimulatedDisk()
        prepare(disk)
        storage, before = opened(disk)
        disk.operations.clear()
        disk.power_loss_at = at
        try:
            receive(storage)
            storage.install_received(META, HardState(8, 0, 50), [entry(51, 8)])
        except PowerLossError:
            done = False
        else:
            done = True
        for seed in range(6):
            after = disk.after_power_loss(random.Random(f"{at} {seed}"))
            storage, found = opened(after)
            storage.close()
            if found.snapshot == META:
                assert found.state is not None
                assert found.state.read() == STATE
                assert found.log.entries in ((), (entry(51, 8),)) if not done else found.log.entries == (entry(51, 8),)
                assert found.log.hard_state == HardState(8, 0, 50)
                with pytest.raises(AlreadyInitialised):
                    prepare_joiner(DIRECTORY, 3, files=after)
            else:
                assert not done
                assert (found.snapshot, found.log) == (before.snapshot, before.log)
            assert storage.member.raft_id == 2
            names = after.list(DIRECTORY / "snapshots")
            assert all(name.endswith(".snap") for name in names)
            # A second power loss after the repair changes nothing.
            again, recovered = opened(after.after_power_loss(random.Random(seed)))
            again.close()
            assert (recovered.snapshot, recovered.log) == (found.snapshot, found.log)
        if done:
            return
    pytest.fail("the installation never completed")


def test_prepare_joiner_is_atomic() -> None:
    """After a power loss, the preparation is either complete or can be repeated."""
    for at in range(1, 60):
        disk = SimulatedDisk(power_loss_at=at)
        try:
            prepare_joiner(DIRECTORY, 2, files=disk)
        except PowerLossError:
            done = False
        else:
            done = True
        for seed in range(6):
            after = disk.after_power_loss(random.Random(f"{at} {seed}"))
            if not is_initialised(DIRECTORY, after):
                assert not done
                prepare_joiner(DIRECTORY, 2, files=after)
            assert member_id(after) == 2
            storage, found = opened(after)
            storage.close()
            assert found.snapshot == SnapshotMeta(0, 0, Membership(()))
        if done:
            return
    pytest.fail("the preparation never completed")


def test_unused_snapshot_is_removed() -> None:
    """A staged snapshot that was never installed is removed at the next start."""
    disk = SimulatedDisk()
    member_with_a_long_log(disk)
    storage, before = opened(disk)
    receive(storage)
    assert storage.snapshots.has_received(50, 7)
    storage.close()
    storage, found = opened(disk)
    assert (found.snapshot, found.log) == (before.snapshot, before.log)
    assert disk.list(DIRECTORY / "snapshots") == ["0000000000000001-0000000000000001.snap"]
    receive(storage)
    storage.snapshots.discard_received(50, 7)
    assert not storage.snapshots.has_received(50, 7)
    storage.close()


def test_a_lost_received_snapshot_is_refused() -> None:
    """Recovery fails and names the snapshot if the log refers to one that is missing."""
    disk = SimulatedDisk()
    member_with_a_long_log(disk)
    storage, _ = opened(disk)
    storage.log.append([], HardState(8, 0, 50), ReceivedMark(50, 7))
    storage.close()
    with pytest.raises(SnapshotCorrupt, match="a received snapshot at index 50, which is missing"):
        opened(disk)


def test_wiped_member_is_refused() -> None:
    """A member that lost its snapshots and log is refused, because it has forgotten its vote."""
    disk = SimulatedDisk()
    joiner(disk)
    storage, _ = opened(disk)
    receive(storage)
    storage.install_received(META, HardState(8, 0, 50))
    storage.close()
    for directory in ("log", "snapshots"):
        for name in disk.list(DIRECTORY / directory):
            disk.remove(DIRECTORY / directory / name)
    with pytest.raises(SnapshotCorrupt, match="this member had a snapshot"):
        opened(disk)


def test_corrupt_member_file_is_refused() -> None:
    """A bit flip in the member file never produces a wrong ID."""
    disk = SimulatedDisk()
    joiner(disk)
    whole = bytes(disk.inode(DIRECTORY / "member").content)
    for bit in range((len(whole) - 1) * 8):
        content = bytearray(whole)
        content[bit // 8] ^= 1 << bit % 8
        disk.inode(DIRECTORY / "member").content[:] = content
        try:
            found = member_id(disk)
        except MemberFileCorrupt as error:
            assert "member" in str(error)  # noqa: PT017  # some flips are harmless
        else:
            assert found == 2, "only changes to case or whitespace may be accepted"


def test_directory_without_a_member_file_is_refused() -> None:
    """A member that has lost its Raft ID does not guess it."""
    disk = SimulatedDisk()
    member_with_a_long_log(disk)
    disk.remove(DIRECTORY / "member")
    assert is_initialised(DIRECTORY, disk)
    with pytest.raises(SnapshotCorrupt, match="the member file is missing"):
        opened(disk)


def test_empty_directory_is_refused() -> None:
    """An empty directory is treated as neither a new cluster nor a joining member."""
    disk = SimulatedDisk()
    disk.create_directory(DIRECTORY)
    with pytest.raises(NotInitialised):
        opened(disk)
