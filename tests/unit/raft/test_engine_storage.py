"""The embedded engine and its own disk. What both engines promise is in tests/integration/consensus."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from orch_consensus.engine import Member, Observer, Role
from orch_consensus.errors import (
    AlreadyInitialised,
    DataKeyError,
    DurabilityLost,
    EngineStopped,
    NotInitialised,
    ProposalOutcomeUnknown,
    SnapshotCorrupt,
)
from orch_raft.driver import ReplicatedEngine
from orch_raft.limits import EngineOptions
from orch_raft.storage import bootstrap_cluster, is_initialised, open_storage
from support.raft.counting_machine import CountingMachine
from support.raft.engine_harness import TIMEOUT_S, EngineHarness

MEMBER = Member(0x5EED, "node-1", "192.0.2.1:2377")


@pytest.fixture
def harness(tmp_path: Path) -> EngineHarness:
    bootstrap_cluster(tmp_path / "raft", MEMBER)
    return EngineHarness(tmp_path / "raft")


def run(body: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(50):
            await body()

    asyncio.run(bounded())


def test_a_failed_sync_stops_the_engine(harness: EngineHarness) -> None:
    """A failed sync is fatal: the current write has an unknown outcome and later ones are refused."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        await engine.propose(b"kept", timeout_s=TIMEOUT_S)
        harness.files.hold()
        in_flight = asyncio.create_task(engine.propose(b"lost?", timeout_s=TIMEOUT_S))
        await harness.files.wait_syncing()
        waiting = asyncio.create_task(engine.propose(b"never", timeout_s=TIMEOUT_S))
        await asyncio.sleep(0)
        harness.files.broken = True
        harness.files.gate.set()
        with pytest.raises(ProposalOutcomeUnknown):
            await in_flight
        with pytest.raises(EngineStopped):
            await waiting
        with pytest.raises(EngineStopped, match="Input/output error"):
            await engine.propose(b"never", timeout_s=TIMEOUT_S)
        with pytest.raises(EngineStopped):
            await engine.read_barrier()
        with pytest.raises(DurabilityLost):
            await engine.wait_stopped()
        assert engine.status().role is Role.FAILED
        assert harness.machine.commands == [b"kept"]
        await engine.stop()
        harness.files.broken = False
        engine = harness.engine()
        await engine.start()
        assert harness.machine.commands[0] == b"kept"
        assert b"never" not in harness.machine.commands
        await engine.stop()

    run(body)


def test_snapshots_compact_log(harness: EngineHarness) -> None:
    """Snapshots remove old segments, and a restart restores the same state."""
    options = EngineOptions(
        max_proposal_bytes=4096,
        max_batch_bytes=8192,
        max_batch_entries=64,
        segment_bytes=32 * 1024,
        snapshot_every_entries=100,
        keep_entries=20,
    )

    async def body() -> None:
        engine = harness.engine(options)
        await engine.start()
        for number in range(1000):
            await engine.propose(b"%d" % number + b"x" * 500, timeout_s=TIMEOUT_S)
        status = engine.status()
        await engine.stop()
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
        engine = harness.engine(options)
        await engine.start()
        assert harness.machine.restored == 1
        assert harness.machine.commands == commands
        assert engine.status().members == (MEMBER,)
        await engine.stop()

    run(body)


def test_failed_snapshot_loses_nothing(harness: EngineHarness) -> None:
    """If a snapshot cannot be written, the engine keeps its log and continues."""

    async def body() -> None:
        engine = harness.engine(EngineOptions(snapshot_every_entries=10))
        await engine.start()
        (harness.directory / "snapshots").rename(harness.directory / "elsewhere")
        for number in range(25):
            await engine.propose(b"%d" % number, timeout_s=TIMEOUT_S)
        await engine.stop()
        assert harness.recorder.snapshot_failures >= 1
        (harness.directory / "elsewhere").rename(harness.directory / "snapshots")
        engine = harness.engine()
        await engine.start()
        assert len(harness.machine.commands) == 25
        await engine.stop()

    run(body)


def test_bootstrap_is_explicit(tmp_path: Path) -> None:
    """An empty directory is not treated as a new cluster, and a bootstrap cannot be repeated."""
    directory = tmp_path / "raft"

    async def body() -> None:
        with pytest.raises(NotInitialised):
            await ReplicatedEngine(directory, CountingMachine()).start()

    run(body)
    assert not is_initialised(directory)
    bootstrap_cluster(directory, MEMBER)
    assert is_initialised(directory)
    with pytest.raises(AlreadyInitialised):
        bootstrap_cluster(directory, MEMBER)


def test_missing_snapshot_is_corruption(harness: EngineHarness) -> None:
    """A directory with a log but no snapshot is reported as corrupt."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        await engine.stop()
        for path in (harness.directory / "snapshots").iterdir():
            path.unlink()
        with pytest.raises(SnapshotCorrupt, match="had a snapshot, but it is missing"):
            await harness.engine().start()

    run(body)


def test_key_file_is_validated(harness: EngineHarness) -> None:
    """The key file is owner-only. An exposed, malformed, missing or empty one is refused."""
    key = harness.directory / "data.key"
    assert key.stat().st_mode & 0o777 == 0o600

    async def refused(match: str) -> None:
        with pytest.raises(DataKeyError, match=match):
            await harness.engine().start()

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
        engine = harness.engine()
        await engine.start()
        await engine.stop()

    run(works)


def test_invalid_options_are_refused() -> None:
    """Inconsistent or out-of-range options raise ValueError."""
    with pytest.raises(ValueError, match="segment_bytes must be at least"):
        EngineOptions(segment_bytes=1024 * 1024)
    with pytest.raises(ValueError, match="max_batch_bytes must be at least"):
        EngineOptions(max_batch_bytes=1024)
    with pytest.raises(ValueError, match="must be at least 1"):
        EngineOptions(max_waiting_proposals=0)
