"""Tests for a single-member engine."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from orch_consensus.engine import LeadershipChange, Member, MembershipAction, MembershipChange, Observer, Role
from orch_consensus.errors import (
    AlreadyInitialised,
    ApplyFailed,
    DataKeyError,
    DirectoryInUse,
    DurabilityLost,
    EngineStopped,
    MembershipError,
    NotInitialised,
    ProposalOutcomeUnknown,
    ProposalQueueFull,
    ProposalTooLarge,
    SnapshotCorrupt,
)
from orch_raft.driver import ReplicatedEngine
from orch_raft.limits import EngineOptions
from orch_raft.storage import bootstrap_cluster, is_initialised, open_storage
from unit.raft.counting_machine import CountingMachine
from unit.raft.engine_harness import TIMEOUT_S, EngineHarness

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


def test_an_acknowledged_proposal_is_applied_and_survives_a_restart(harness: EngineHarness) -> None:
    """A proposal returns its index, term and result, and is replayed after a restart."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        first = await engine.propose(b"one", timeout_s=TIMEOUT_S)
        second = await engine.propose(b"two", timeout_s=TIMEOUT_S)
        assert (first.result, second.result) == (1, 2)
        assert second.index == first.index + 1
        assert first.term == second.term == engine.status().term
        await engine.stop()
        engine = harness.engine()
        await engine.start()
        assert harness.machine.commands == [b"one", b"two"]
        assert harness.machine.indexes == [first.index, second.index]
        assert engine.status().term > first.term
        third = await engine.propose(b"three", timeout_s=TIMEOUT_S)
        assert third.index > second.index
        await engine.stop()

    run(body)


def test_many_writers_share_a_sync(harness: EngineHarness) -> None:
    """Proposals that arrive during a sync are written as one batch, in order."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        harness.files.hold()
        first = asyncio.create_task(engine.propose(b"first", timeout_s=TIMEOUT_S))
        await harness.files.wait_syncing()
        rest = [asyncio.create_task(engine.propose(b"%d" % n, timeout_s=TIMEOUT_S)) for n in range(200)]
        await asyncio.sleep(0)
        harness.recorder.batches.clear()
        harness.files.gate.set()
        await asyncio.gather(first, *rest)
        assert harness.recorder.batches == [1, 200]
        assert harness.machine.commands == [b"first", *(b"%d" % n for n in range(200))]
        await engine.stop()

    run(body)


def test_nothing_is_acknowledged_before_its_sync(harness: EngineHarness) -> None:
    """A proposal is neither acknowledged nor applied until its sync completes."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        harness.files.hold()
        proposal = asyncio.create_task(engine.propose(b"one", timeout_s=TIMEOUT_S))
        await harness.files.wait_syncing()
        assert not proposal.done()
        assert harness.machine.commands == []
        harness.files.gate.set()
        await proposal
        assert harness.machine.commands == [b"one"]
        await engine.stop()

    run(body)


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


def test_timeout_has_unknown_outcome(harness: EngineHarness) -> None:
    """A proposal that times out has an unknown outcome and may still be applied."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        harness.files.hold()
        with pytest.raises(ProposalOutcomeUnknown, match="check the state before retrying"):
            await engine.propose(b"slow", timeout_s=0.05)
        harness.files.gate.set()
        await engine.propose(b"next", timeout_s=TIMEOUT_S)
        assert harness.machine.commands == [b"slow", b"next"]
        assert harness.recorder.failures == ["ProposalOutcomeUnknown"]
        await engine.stop()

    run(body)


def test_cancelled_proposal_is_dropped(harness: EngineHarness) -> None:
    """A proposal cancelled while it is queued is never written."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        harness.files.hold()
        first = asyncio.create_task(engine.propose(b"first", timeout_s=TIMEOUT_S))
        await harness.files.wait_syncing()
        second = asyncio.create_task(engine.propose(b"second", timeout_s=TIMEOUT_S))
        await asyncio.sleep(0)
        second.cancel()
        harness.files.gate.set()
        await first
        await engine.propose(b"third", timeout_s=TIMEOUT_S)
        assert harness.machine.commands == [b"first", b"third"]
        await engine.stop()

    run(body)


def test_proposal_limits(harness: EngineHarness) -> None:
    """Proposals beyond the size or queue limit are refused."""

    async def body() -> None:
        engine = harness.engine(EngineOptions(max_waiting_proposals=3))
        await engine.start()
        with pytest.raises(ProposalTooLarge, match="the limit is 1310720 bytes"):
            await engine.propose(bytes(1_310_721), timeout_s=TIMEOUT_S)
        assert (await engine.propose(bytes(1_310_720), timeout_s=TIMEOUT_S)).result == 1
        harness.files.hold()
        tasks = [asyncio.create_task(engine.propose(b"x", timeout_s=TIMEOUT_S))]
        await harness.files.wait_syncing()
        tasks += [asyncio.create_task(engine.propose(b"x", timeout_s=TIMEOUT_S)) for _ in range(3)]
        await asyncio.sleep(0)
        with pytest.raises(ProposalQueueFull):
            await engine.propose(b"x", timeout_s=TIMEOUT_S)
        harness.files.gate.set()
        await asyncio.gather(*tasks)
        await engine.stop()

    run(body)


def test_a_state_machine_that_raises_stops_the_engine(harness: EngineHarness) -> None:
    """An entry that cannot be applied is fatal, because skipping it would make members diverge."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        with pytest.raises(ProposalOutcomeUnknown):
            await engine.propose(b"poison", timeout_s=TIMEOUT_S)
        with pytest.raises(ApplyFailed, match="cannot apply log entry 3"):
            await engine.wait_stopped()
        await engine.stop()
        with pytest.raises(ApplyFailed):
            await harness.engine().start()

    run(body)


def test_leadership_is_announced_after_every_entry_was_applied(harness: EngineHarness) -> None:
    """Watchers are notified once the whole log is applied, and again when leadership ends."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        for number in range(50):
            await engine.propose(b"%d" % number, timeout_s=TIMEOUT_S)
        await engine.stop()
        engine = harness.engine()
        changes: list[tuple[LeadershipChange, int]] = []

        async def watch() -> None:
            async for change in engine.leadership():
                changes.append((change, len(harness.machine.commands)))  # noqa: PERF401  # sampled at each change

        watcher = asyncio.create_task(watch())
        await asyncio.sleep(0)
        await engine.start()
        term = engine.status().term
        await engine.propose(b"last", timeout_s=TIMEOUT_S)
        await engine.stop()
        await watcher
        leads_first = next(pair for pair in changes if pair[0].is_leader)
        assert leads_first == (LeadershipChange(term, is_leader=True, leader_id=MEMBER.raft_id), 50)
        assert changes[-1] == (LeadershipChange(term, is_leader=False, leader_id=None), 51)

    run(body)


def test_term_increases_on_restart(harness: EngineHarness) -> None:
    """Every restart starts a new term, even if nothing was proposed."""

    async def body() -> None:
        terms = []
        for _ in range(4):
            engine = harness.engine()
            await engine.start()
            terms.append(engine.status().term)
            await engine.stop()
        assert terms == sorted(set(terms))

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


def test_large_entries_trigger_snapshot(harness: EngineHarness) -> None:
    """The byte threshold triggers a snapshot regardless of the number of entries."""

    async def body() -> None:
        engine = harness.engine(EngineOptions(snapshot_every_bytes=4 * 1024 * 1024))
        await engine.start()
        for _ in range(9):
            await engine.propose(bytes(1024 * 1024), timeout_s=TIMEOUT_S)
        await engine.stop()
        assert harness.recorder.snapshots >= 1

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


def test_read_barrier_covers_acknowledged_writes(harness: EngineHarness) -> None:
    """The index of a read barrier covers every acknowledged proposal."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        applied = await engine.propose(b"one", timeout_s=TIMEOUT_S)
        assert await engine.read_barrier() >= applied.index
        await engine.stop()
        with pytest.raises(EngineStopped):
            await engine.read_barrier()

    run(body)


def test_directory_is_locked(harness: EngineHarness) -> None:
    """A second engine cannot open the directory until the first has stopped."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        with pytest.raises(DirectoryInUse, match="another process has locked it"):
            await harness.engine().start()
        await engine.stop()
        engine = harness.engine()
        await engine.start()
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


def test_the_only_voter_stays(harness: EngineHarness) -> None:
    """Removing or demoting the only voter is refused, as is a transfer to an unknown member."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        for action in (MembershipAction.REMOVE, MembershipAction.DEMOTE):
            with pytest.raises(MembershipError, match="it is the only voter; nothing was changed"):
                await engine.change_membership(MembershipChange(action, MEMBER), timeout_s=TIMEOUT_S)
        with pytest.raises(MembershipError, match="it is not a voter"):
            await engine.transfer_leadership(1, timeout_s=TIMEOUT_S)
        assert engine.status().members == (MEMBER,)
        await engine.stop()

    run(body)


def test_stop_finishes_current_write(harness: EngineHarness) -> None:
    """Stopping completes the current write and refuses the queued ones."""

    async def body() -> None:
        engine = harness.engine()
        await engine.start()
        harness.files.hold()
        first = asyncio.create_task(engine.propose(b"first", timeout_s=TIMEOUT_S))
        await harness.files.wait_syncing()
        second = asyncio.create_task(engine.propose(b"second", timeout_s=TIMEOUT_S))
        await asyncio.sleep(0)
        stopping = asyncio.create_task(engine.stop())
        await asyncio.sleep(0)
        harness.files.gate.set()
        await stopping
        await engine.stop()
        assert (await first).result == 1
        with pytest.raises(EngineStopped):
            await second
        await engine.wait_stopped()
        engine = harness.engine()
        await engine.start()
        assert harness.machine.commands == [b"first"]
        await engine.stop()

    run(body)


def test_invalid_options_are_refused() -> None:
    """Inconsistent or out-of-range options raise ValueError."""
    with pytest.raises(ValueError, match="segment_bytes must be at least"):
        EngineOptions(segment_bytes=1024 * 1024)
    with pytest.raises(ValueError, match="max_batch_bytes must be at least"):
        EngineOptions(max_batch_bytes=1024)
    with pytest.raises(ValueError, match="must be at least 1"):
        EngineOptions(max_waiting_proposals=0)
