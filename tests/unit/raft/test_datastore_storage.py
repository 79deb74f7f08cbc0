"""The embedded datastore and its own disk. What both datastores promise is in tests/integration/consensus."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from orch_consensus.datastore import Member, Observer, Role
from orch_consensus.errors import (
    AlreadyInitialised,
    DatastoreStopped,
    DurabilityLost,
    EncryptionKeyError,
    NotInitialised,
    ProposalOutcomeUnknown,
    SnapshotCorrupt,
)
from orch_raft.driver import EmbeddedDatastore
from orch_raft.limits import RaftOptions
from orch_raft.storage import bootstrap_cluster, is_initialised, open_storage
from support.raft.counting_machine import CountingMachine
from support.raft.datastore_harness import TIMEOUT_S, DatastoreHarness

MEMBER = Member(0x5EED, "node-1", "192.0.2.1:2377")


@pytest.fixture
def harness(tmp_path: Path) -> DatastoreHarness:
    bootstrap_cluster(tmp_path / "raft", MEMBER)
    return DatastoreHarness(tmp_path / "raft")


def run(body: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(50):
            await body()

    asyncio.run(bounded())


def test_a_failed_sync_stops_the_datastore(harness: DatastoreHarness) -> None:
    """A failed sync is fatal: the current write has an unknown outcome and later ones are refused."""

    async def body() -> None:
        datastore = harness.datastore()
        await datastore.start()
        await datastore.propose(b"kept", timeout_s=TIMEOUT_S)
        harness.files.hold()
        in_flight = asyncio.create_task(datastore.propose(b"lost?", timeout_s=TIMEOUT_S))
        await harness.files.wait_syncing()
        waiting = asyncio.create_task(datastore.propose(b"never", timeout_s=TIMEOUT_S))
        await asyncio.sleep(0)
        harness.files.broken = True
        harness.files.gate.set()
        with pytest.raises(ProposalOutcomeUnknown):
            await in_flight
        with pytest.raises(DatastoreStopped):
            await waiting
        with pytest.raises(DatastoreStopped, match="Input/output error"):
            await datastore.propose(b"never", timeout_s=TIMEOUT_S)
        with pytest.raises(DatastoreStopped):
            await datastore.read_barrier()
        with pytest.raises(DurabilityLost):
            await datastore.wait_stopped()
        assert datastore.status().role is Role.FAILED
        assert harness.machine.commands == [b"kept"]
        await datastore.stop()
        harness.files.broken = False
        datastore = harness.datastore()
        await datastore.start()
        assert harness.machine.commands[0] == b"kept"
        assert b"never" not in harness.machine.commands
        await datastore.stop()

    run(body)


def test_snapshots_compact_log(harness: DatastoreHarness) -> None:
    """Snapshots remove old segments, and a restart restores the same state."""
    options = RaftOptions(
        max_proposal_bytes=4096,
        max_batch_bytes=8192,
        max_batch_entries=64,
        segment_bytes=32 * 1024,
        snapshot_every_entries=100,
        keep_entries=20,
    )

    async def body() -> None:
        datastore = harness.datastore(options)
        await datastore.start()
        for number in range(1000):
            await datastore.propose(b"%d" % number + b"x" * 500, timeout_s=TIMEOUT_S)
        status = datastore.status()
        await datastore.stop()
        assert harness.recorder.snapshots >= 5
        assert status.applied_index - status.last_snapshot_index <= 100
        segments = sorted((harness.directory / "log").iterdir())
        assert len(segments) <= 8
        assert len(list((harness.directory / "snapshots").iterdir())) == 1
        storage, recovered = open_storage(harness.directory, options=options, observer=Observer())
        storage.close()
        kept = recovered.snapshot.index + 1 - recovered.log.entries[0].index
        assert kept >= options.keep_entries, "a slow follower would need a snapshot"
        commands = harness.machine.commands
        datastore = harness.datastore(options)
        await datastore.start()
        assert harness.machine.restored == 1
        assert harness.machine.commands == commands
        assert datastore.status().members == (MEMBER,)
        await datastore.stop()

    run(body)


def test_failed_snapshot_loses_nothing(harness: DatastoreHarness) -> None:
    """If a snapshot cannot be written, the datastore keeps its log and continues."""

    async def body() -> None:
        datastore = harness.datastore(RaftOptions(snapshot_every_entries=10))
        await datastore.start()
        (harness.directory / "snapshots").rename(harness.directory / "elsewhere")
        for number in range(25):
            await datastore.propose(b"%d" % number, timeout_s=TIMEOUT_S)
        await datastore.stop()
        assert harness.recorder.snapshot_failures >= 1
        (harness.directory / "elsewhere").rename(harness.directory / "snapshots")
        datastore = harness.datastore()
        await datastore.start()
        assert len(harness.machine.commands) == 25
        await datastore.stop()

    run(body)


def test_bootstrap_is_explicit(tmp_path: Path) -> None:
    """An empty directory is not treated as a new cluster, and a bootstrap cannot be repeated."""
    directory = tmp_path / "raft"

    async def body() -> None:
        with pytest.raises(NotInitialised):
            await EmbeddedDatastore(directory, CountingMachine()).start()

    run(body)
    assert not is_initialised(directory)
    bootstrap_cluster(directory, MEMBER)
    assert is_initialised(directory)
    with pytest.raises(AlreadyInitialised):
        bootstrap_cluster(directory, MEMBER)


def test_missing_snapshot_is_corruption(harness: DatastoreHarness) -> None:
    """A directory with a log but no snapshot is reported as corrupt."""

    async def body() -> None:
        datastore = harness.datastore()
        await datastore.start()
        await datastore.stop()
        for path in (harness.directory / "snapshots").iterdir():
            path.unlink()
        with pytest.raises(SnapshotCorrupt, match="had a snapshot, but it is missing"):
            await harness.datastore().start()

    run(body)


def test_key_file_is_validated(harness: DatastoreHarness) -> None:
    """The key file is owner-only. An exposed, malformed, missing or empty one is refused."""
    key = harness.directory / "data.key"
    assert key.stat().st_mode & 0o777 == 0o600

    async def refused(match: str) -> None:
        with pytest.raises(EncryptionKeyError, match=match):
            await harness.datastore().start()

    key.chmod(0o640)
    run(lambda: refused("chmod 600"))
    key.chmod(0o600)
    text = key.read_text()
    key.write_text("garbage\n")
    run(lambda: refused("line 1"))
    key.unlink()
    run(lambda: refused("is missing"))
    key.touch(0o600)
    run(lambda: refused("is empty"))
    key.write_text(text)

    async def works() -> None:
        datastore = harness.datastore()
        await datastore.start()
        await datastore.stop()

    run(works)


def test_invalid_options_are_refused() -> None:
    """Inconsistent or out-of-range options raise ValueError."""
    with pytest.raises(ValueError, match="segment_bytes must be at least"):
        RaftOptions(segment_bytes=1024 * 1024)
    with pytest.raises(ValueError, match="max_batch_bytes must be at least"):
        RaftOptions(max_batch_bytes=1024)
    with pytest.raises(ValueError, match="must be at least 1"):
        RaftOptions(max_waiting_proposals=0)
