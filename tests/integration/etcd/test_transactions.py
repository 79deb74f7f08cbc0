"""Every transaction may be repeated or arrive late.

Each test needs one of their conditions (see tests/support/mutation).
"""

import asyncio

import pytest

from orch_consensus.entries import Entry, EntryKind
from orch_consensus.errors import ExternalDatastoreError
from orch_consensus.membership import Membership, SnapshotMeta
from orch_etcd.provisioning import create_state, new_access
from orch_etcd.records import Record, SnapshotManifest
from orch_etcd.shared_state import Leader, SharedState
from support.consensus.clusters import member, running
from support.etcd.etcd_cluster import EtcdCluster, check_access

MEMBERSHIP = Membership((member(1),))


async def elect(state: SharedState, raft_id: int) -> Leader:
    """Makes a member the leader of the next term."""
    view = await state.view()
    leader = Leader(raft_id, view.term + 1, (await state.client.grant_lease(120)).id)
    await state.elect(view, leader)
    return leader


async def next_record(state: SharedState, leader: Leader) -> Record:
    """Returns a record that continues the log."""
    view = await state.view()
    return Record([Entry(view.last_index + 1, leader.term, EntryKind.COMMAND, b"x")], view.last_term)


async def parts(state: SharedState, index: int) -> SnapshotManifest:
    """Writes the parts of a snapshot."""
    return await state.write_parts(SnapshotMeta(index, 1, MEMBERSHIP), b"state")


@running
async def test_one_candidate_wins(cluster: EtcdCluster) -> None:
    """An election fails if another has taken place since the candidate looked."""
    await cluster.bootstrap()
    async with cluster.direct() as state:
        view = await state.view()
        winner = await elect(state, 1)
        await state.elect(view, Leader(2, winner.term, winner.lease_id))
        assert (await state.view()).leader == winner


@running
async def test_a_leader_that_answers_a_probe_stays(cluster: EtcdCluster) -> None:
    """A follower only replaces a leader that has left its probe unanswered."""
    await cluster.bootstrap()
    async with cluster.direct() as state:
        leader = await elect(state, 1)
        view, candidate = await state.view(), Leader(2, leader.term + 1, leader.lease_id)
        no_answer_condition = await state.probe(leader, 2)
        await state.answer_probes()
        await state.elect(view, candidate, no_answer_condition)
        assert (await state.view()).leader == leader
        await state.elect(view, candidate, await state.probe(leader, 2))
        assert (await state.view()).leader == candidate


@running
async def test_a_late_probe_does_not_concern_the_next_leader(cluster: EtcdCluster) -> None:
    """A probe is only left for the leader that it was meant for."""
    await cluster.bootstrap()
    async with cluster.direct() as state:
        old = await elect(state, 1)
        await elect(state, 2)
        await state.probe(old, 3)
        assert not (await state.view()).prober_ids


@running
@pytest.mark.parametrize("successor", [1, 2])
async def test_a_former_leader_cannot_append(cluster: EtcdCluster, successor: int) -> None:
    """A record from an earlier term is refused, even if the same member leads again."""
    await cluster.bootstrap()
    async with cluster.direct() as state:
        old = await elect(state, 1)
        record = await next_record(state, old)
        await elect(state, successor)
        assert not await state.append(old, record, b"late")
    assert not await cluster.read(cluster.keys.log)


@running
async def test_a_repeated_append_does_not_shorten_the_log(cluster: EtcdCluster) -> None:
    """A copy of a request that arrives after the next one has no effect."""
    await cluster.bootstrap()
    async with cluster.direct() as state:
        leader = await elect(state, 1)
        first = await next_record(state, leader)
        assert await state.append(leader, first, b"first")
        assert await state.append(leader, await next_record(state, leader), b"second")
        assert not await state.append(leader, first, b"first")
        assert (await state.view()).last_index == first.entries[0].index + 1


@running
async def test_a_former_leader_cannot_replace_the_snapshot(cluster: EtcdCluster) -> None:
    """A snapshot from an earlier term would delete the parts that the next leader is writing."""
    await cluster.bootstrap()
    async with cluster.direct() as state:
        old = await elect(state, 1)
        view, late = await state.view(), await parts(state, 5)
        await elect(state, 2)
        current = await parts(state, 9)
        await state.commit_snapshot(old, view, late)
        assert await state.read_snapshot(current) == b"state"


@running
async def test_a_repeated_snapshot_does_not_replace_a_later_one(cluster: EtcdCluster) -> None:
    """A copy of a request that arrives after the next snapshot has no effect."""
    await cluster.bootstrap()
    async with cluster.direct() as state:
        leader = await elect(state, 1)
        view, first = await state.view(), await parts(state, 5)
        await state.commit_snapshot(leader, view, first)
        second = await parts(state, 9)
        await state.commit_snapshot(leader, await state.view(), second)
        await state.commit_snapshot(leader, view, first)
        assert (await state.view()).snapshot == second
        assert await state.read_snapshot(second) == b"state"


@running
async def test_of_two_simultaneous_creators_one_wins(cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A creator that has found the prefix empty does not replace a state that appears before its own."""
    write_parts, is_waiting, may_continue = SharedState.write_parts, asyncio.Event(), asyncio.Event()

    async def slowly(state: SharedState, meta: SnapshotMeta, data: bytes) -> SnapshotManifest:
        if not is_waiting.is_set():
            is_waiting.set()
            await may_continue.wait()
        return await write_parts(state, meta, data)

    monkeypatch.setattr(SharedState, "write_parts", slowly)
    loser = asyncio.create_task(
        create_state(new_access(cluster.access.spec), MEMBERSHIP, write_state=lambda stream: stream.writelines([b"x"]))
    )
    await is_waiting.wait()
    await cluster.bootstrap()
    may_continue.set()
    with pytest.raises(ExternalDatastoreError, match="another cluster has just taken the prefix"):
        await loser
    await check_access(cluster.access)
    assert not await cluster.read(cluster.keys.snapshots)
