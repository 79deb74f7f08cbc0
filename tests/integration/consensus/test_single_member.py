"""What every datastore promises with one member (orch_consensus/datastore.py)."""

import asyncio

import pytest

from orch_consensus.datastore import Applied, LeadershipChange, MembershipAction, MembershipChange, Role
from orch_consensus.errors import (
    ApplyFailed,
    DatastoreStopped,
    DirectoryInUse,
    MembershipError,
    NotInitialised,
    ProposalOutcomeUnknown,
    ProposalQueueFull,
    ProposalTooLarge,
    StateLocked,
)
from orch_proto.defaults import ENTRY_BYTES, MIB
from support.consensus.clusters import TIMEOUT_S, Cluster, member, numbered, propose, running, write
from support.polling import until


async def held_write(cluster: Cluster, data: bytes) -> asyncio.Task[Applied]:
    """Proposes an entry, and returns once it is held on its way to the disk."""
    cluster.hold_writes(1)
    proposal = propose(cluster.datastores[1], data)
    await cluster.write_is_held(1)
    return proposal


@running
async def test_an_acknowledged_proposal_is_applied_and_survives_a_restart(cluster: Cluster) -> None:
    """A proposal returns its index, term and result, and is replayed after a restart."""
    datastore = await cluster.grow(1)
    first, second = await propose(datastore, b"one"), await propose(datastore, b"two")
    assert (first.result, second.result) == (1, 2)
    assert second.index == first.index + 1
    status = datastore.status()
    assert (status.member_id, status.role, status.leader_id) == (1, Role.LEADER, 1)
    assert first.term == second.term == status.term
    assert status.applied_index == status.commit_index == status.last_index == second.index
    assert (status.waiting_proposals, status.failure, status.problem) == (0, "", None)
    assert cluster.recorders[1].commits == 2
    datastore = await cluster.restart()
    assert cluster.machines[1].commands == [b"one", b"two"]
    assert cluster.machines[1].indexes == [first.index, second.index]
    third = await propose(datastore, b"three")
    assert third.index > second.index
    assert third.term > second.term


@running
async def test_an_empty_proposal_is_an_entry(cluster: Cluster) -> None:
    """An entry without data is applied and replayed like any other."""
    await write(await cluster.grow(1), [b"", b"x", b""])
    await cluster.restart()
    assert cluster.machines[1].commands == [b"", b"x", b""]


@running
async def test_many_writers_share_a_sync(cluster: Cluster) -> None:
    """Proposals that arrive during a write are written as one batch, in order."""
    datastore = await cluster.grow(1)
    first = await held_write(cluster, b"first")
    rest = [propose(datastore, data) for data in numbered(200)]
    await asyncio.sleep(0)
    assert datastore.status().waiting_proposals >= 200
    cluster.recorders[1].batches.clear()
    cluster.heal()
    await asyncio.gather(first, *rest)
    assert cluster.recorders[1].batches == [1, 200]
    assert cluster.machines[1].commands == [b"first", *numbered(200)]


@running
async def test_nothing_is_acknowledged_before_it_is_durable(cluster: Cluster) -> None:
    """A proposal is neither acknowledged nor applied until it is on disk."""
    await cluster.grow(1)
    proposal = await held_write(cluster, b"one")
    assert not proposal.done()
    assert cluster.machines[1].commands == []
    cluster.heal()
    await proposal
    assert cluster.machines[1].commands == [b"one"]


@running
async def test_timeout_has_unknown_outcome(cluster: Cluster) -> None:
    """A proposal that times out has an unknown outcome and may still be applied."""
    datastore = await cluster.grow(1)
    cluster.hold_writes(1)
    with pytest.raises(ProposalOutcomeUnknown, match="it may still take effect"):
        await datastore.propose(b"slow", timeout_s=0.1)
    cluster.heal()
    await propose(datastore, b"next")
    assert cluster.machines[1].commands in ([b"slow", b"next"], [b"next"])
    assert cluster.recorders[1].failures == ["ProposalOutcomeUnknown"]


@running
async def test_cancelled_proposal_is_dropped(cluster: Cluster) -> None:
    """A proposal cancelled while it is queued is never written. One cancelled on its way harms no other."""
    datastore = await cluster.grow(1)
    first = await held_write(cluster, b"first")
    second = propose(datastore, b"second")
    await asyncio.sleep(0)
    first.cancel()
    second.cancel()
    cluster.heal()
    assert (await propose(datastore, b"third")).result == 2
    assert cluster.machines[1].commands == [b"first", b"third"]


@running
async def test_the_size_of_a_proposal_is_limited(cluster: Cluster) -> None:
    """Proposals up to the limit are written, however many wait. A larger one is refused."""
    datastore = await cluster.grow(1)
    with pytest.raises(ProposalTooLarge, match=f"the limit is {ENTRY_BYTES} bytes"):
        await propose(datastore, bytes(ENTRY_BYTES + 1))
    commands = [b"small", bytes(ENTRY_BYTES), bytes(ENTRY_BYTES), bytes(MIB // 2), bytes(MIB), b"small"]
    await write(datastore, commands)
    await cluster.restart()
    assert cluster.machines[1].commands == commands


@running
async def test_the_queue_is_limited(cluster: Cluster) -> None:
    """A proposal that finds the queue full is refused, and never written."""
    cluster.configure(max_waiting_proposals=3)
    datastore = await cluster.grow(1)
    tasks = [await held_write(cluster, b"x"), *(propose(datastore, b"x") for _ in range(3))]
    with pytest.raises(ProposalQueueFull):
        await propose(datastore, b"refused")
    cluster.heal()
    await asyncio.gather(*tasks)
    assert (await propose(datastore, b"x")).result == 5


@running
async def test_a_state_machine_that_raises_stops_the_datastore(cluster: Cluster) -> None:
    """An entry that cannot be applied is fatal, also on replay, because skipping it would make members diverge."""
    datastore = await cluster.grow(1)
    index = (await propose(datastore, b"fine")).index + 1
    with pytest.raises(ProposalOutcomeUnknown):
        await propose(datastore, b"poison")
    with pytest.raises(ApplyFailed, match=f"cannot apply log entry {index}"):
        await datastore.wait_stopped()
    assert datastore.status().role is Role.FAILED
    assert "poison" in datastore.status().failure
    with pytest.raises(DatastoreStopped):
        await propose(datastore, b"never")
    await datastore.stop()
    with pytest.raises(ApplyFailed):
        await (await cluster.start(1)).wait_stopped()


@running
async def test_leadership_is_announced_after_every_entry_was_applied(cluster: Cluster) -> None:
    """Watchers are notified once the whole log is applied, and again when leadership ends."""
    datastore = await cluster.grow(1)
    for data in numbered(100):
        await propose(datastore, data)
    await datastore.stop()
    datastore = cluster.create(1)
    changes: list[tuple[LeadershipChange, int]] = []

    async def watch() -> None:
        async for change in datastore.leadership():
            changes.append((change, len(cluster.machines[1].commands)))  # noqa: PERF401  # sampled at each change

    watcher = asyncio.create_task(watch())
    await asyncio.sleep(0)
    await datastore.start()
    await cluster.leader()
    term = (await propose(datastore, b"last")).term
    assert await anext(datastore.leadership()) == LeadershipChange(term, is_leader=True, leader_id=1)
    await datastore.stop()
    await watcher
    leads_first = next(pair for pair in changes if pair[0].is_leader)
    assert leads_first == (LeadershipChange(term, is_leader=True, leader_id=1), 100)
    assert changes[-1] == (LeadershipChange(term, is_leader=False, leader_id=None), 101)


@running
async def test_term_increases_on_restart(cluster: Cluster) -> None:
    """Every restart starts a new term, even if nothing was proposed."""
    terms = [(await cluster.grow(1)).status().term]
    terms += [(await cluster.restart()).status().term for _ in range(3)]
    assert terms == sorted(set(terms))


@running
async def test_a_restart_begins_at_the_latest_snapshot(cluster: Cluster) -> None:
    """Snapshots limit the replay, and a restart restores the same state and members."""
    cluster.configure(snapshot_every_entries=100, keep_entries=20)
    datastore = await cluster.grow(1)
    await write(datastore, numbered(1000))
    await until(lambda: datastore.status().last_snapshot_index > 500)
    assert cluster.recorders[1].snapshots >= 1
    datastore = await cluster.restart()
    assert cluster.machines[1].restored == 1
    assert len(cluster.machines[1].indexes) < 510
    assert cluster.machines[1].commands == numbered(1000)
    assert datastore.status().members == (member(1),)


@running
async def test_large_entries_trigger_snapshot(cluster: Cluster) -> None:
    """The byte threshold triggers a snapshot regardless of the number of entries. It may exceed any entry's size."""
    cluster.configure(snapshot_every_bytes=3 * MIB, keep_entries=1)
    commands = [data * MIB for data in numbered(5)]
    await write(await cluster.grow(1), commands)
    await until(lambda: cluster.recorders[1].snapshots)
    await cluster.restart()
    assert cluster.machines[1].commands == commands


@running
async def test_a_cluster_continues_from_a_given_state(cluster: Cluster) -> None:
    """A cluster created from a backup has its state, and continues its indexes and terms."""
    await cluster.bootstrap(write_state=lambda stream: stream.writelines([b"one\ntwo\n"]), index=700, term=12)
    await cluster.start(1)
    applied = await propose(await cluster.leader(), b"three")
    assert applied.index > 700
    assert applied.term > 12
    await cluster.restart()
    assert cluster.machines[1].commands == [b"one", b"two", b"three"]


@running
async def test_read_barrier_covers_acknowledged_writes(cluster: Cluster) -> None:
    """The index of a read barrier covers every acknowledged proposal."""
    datastore = await cluster.grow(1)
    applied = await propose(datastore, b"one")
    assert await datastore.read_barrier() >= applied.index


@running
async def test_a_datastore_that_does_not_run_refuses_everything(cluster: Cluster) -> None:
    """Before `start` and after `stop`, every call raises `DatastoreStopped`."""
    stopped = await cluster.grow(1)
    await stopped.stop()
    for datastore in (stopped, cluster.create(1)):
        assert datastore.status().role is Role.STOPPED
        for call in (
            datastore.propose(b"x", timeout_s=TIMEOUT_S),
            datastore.read_barrier(),
            datastore.change_membership(MembershipChange(MembershipAction.ADD_LEARNER, member(2)), timeout_s=TIMEOUT_S),
            datastore.transfer_leadership(2, timeout_s=TIMEOUT_S),
            datastore.set_unlock_key(None),
        ):
            with pytest.raises(DatastoreStopped):
                await call


@running
async def test_directory_is_locked(cluster: Cluster) -> None:
    """A second datastore cannot open the directory until the first has stopped, and does not disturb it."""
    datastore = await cluster.grow(1)
    term = datastore.status().term
    with pytest.raises(DirectoryInUse, match="another process has locked it"):
        await cluster.start(1)
    cluster.datastores[1] = datastore
    assert (await propose(datastore, b"x")).term == term
    await cluster.restart()


@running
async def test_an_empty_directory_is_not_a_new_cluster(cluster: Cluster) -> None:
    """A datastore does not start in a directory that was not prepared."""
    with pytest.raises(NotInitialised):
        await cluster.start(1)


@running
async def test_a_locked_directory_needs_its_unlock_key(cluster: Cluster) -> None:
    """A locked directory opens only with its current unlock key, until autolock is turned off."""
    first, second = b"1" * 32, b"2" * 32
    datastore = await cluster.grow(1)
    await propose(datastore, b"one")
    await datastore.set_unlock_key(first)
    await datastore.set_unlock_key(second)
    await datastore.stop()
    for wrong, reason in ((None, "requires the unlock key"), (first, "the unlock key is incorrect")):
        with pytest.raises(StateLocked, match=reason):
            await cluster.create(1, unlock_key=wrong).start()
    await cluster.create(1, unlock_key=second).start()
    await (await cluster.leader()).set_unlock_key(None)
    await cluster.restart()
    assert cluster.machines[1].commands == [b"one"]


@running
async def test_the_only_voter_stays(cluster: Cluster) -> None:
    """Removing or demoting the only voter is refused, as is a transfer to an unknown member."""
    datastore = await cluster.grow(1)
    for action in (MembershipAction.REMOVE, MembershipAction.DEMOTE):
        with pytest.raises(MembershipError, match="it is the only voter; nothing was changed") as refused:
            await cluster.change(action, 1)
        assert not refused.value.is_transient
    with pytest.raises(MembershipError, match="it is not a voter"):
        await datastore.transfer_leadership(2, timeout_s=TIMEOUT_S)
    assert datastore.status().members == (member(1),)


@running
async def test_stop_finishes_current_write(cluster: Cluster) -> None:
    """Stopping completes the current write and refuses the queued ones. It may be repeated."""
    datastore = await cluster.grow(1)
    first = await held_write(cluster, b"first")
    second = propose(datastore, b"second")
    await asyncio.sleep(0)
    stopping = asyncio.gather(datastore.stop(), datastore.stop())
    await asyncio.sleep(0)
    cluster.heal()
    await stopping
    await datastore.stop()
    assert (await first).result == 1
    with pytest.raises(DatastoreStopped):
        await second
    await datastore.wait_stopped()
    await cluster.restart()
    assert cluster.machines[1].commands == [b"first"]
