"""What every datastore promises with several members (orch_consensus/datastore.py)."""

import asyncio
from dataclasses import replace

import pytest

from orch_consensus.datastore import LeadershipChange, MembershipAction, MembershipChange, Role, Suffrage
from orch_consensus.errors import (
    ExternalDatastoreError,
    MembershipError,
    NotLeader,
    ProposalError,
    ProposalOutcomeUnknown,
    ReadUnconfirmed,
    Removed,
)
from orch_manager.observability.metrics import ManagerMetrics, RaftObserver
from orch_raft import driver
from orch_support import loggers
from support.consensus.clusters import TIMEOUT_S, Cluster, check_outcomes, member, numbered, propose, running, write
from support.polling import until

pytestmark = pytest.mark.slow


@running
async def test_members_join_and_converge(cluster: Cluster) -> None:
    """Joining members apply all earlier and later commands once and in order, and keep them across a restart."""
    leader = await cluster.grow(1)
    await write(leader, numbered(30))
    for raft_id in (2, 3):
        await cluster.join(raft_id)
    await write(leader, numbered(100))
    for _ in range(2):
        assert await cluster.agree() == numbered(30) + numbered(100)
        for raft_id, datastore in cluster.datastores.items():
            assert set(datastore.status().members) == {member(1), member(2), member(3)}
            assert cluster.machines[raft_id].indexes == sorted(set(cluster.machines[raft_id].indexes))
        await cluster.restart()


@running
async def test_a_follower_refuses_changes_and_names_the_leader(cluster: Cluster) -> None:
    """Only the leader writes. The others know who it is."""
    leader = await cluster.grow(2)
    follower = cluster.datastores[2]
    await follower.read_barrier()
    assert await anext(follower.leadership()) == LeadershipChange(leader.status().term, is_leader=False, leader_id=1)
    for call in (
        follower.propose(b"refused", timeout_s=TIMEOUT_S),
        follower.change_membership(MembershipChange(MembershipAction.REMOVE, member(1)), timeout_s=TIMEOUT_S),
        follower.transfer_leadership(2, timeout_s=TIMEOUT_S),
    ):
        with pytest.raises(NotLeader) as refused:
            await call
        assert refused.value.leader_id == 1
    assert await cluster.agree() == []


@running
async def test_a_new_leader_has_everything_acknowledged(cluster: Cluster) -> None:
    """An isolated leader cannot write or read. It is replaced without loss, and rejoins as a follower."""
    cluster.detect_failures_quickly()
    old = await cluster.grow(3)
    old_id = old.status().member_id
    last = await write(old, numbered(50))
    cluster.cut(old_id)
    lost = propose(old, b"lost")
    new = await cluster.leader()
    assert cluster.machines[new.status().member_id].commands == numbered(50)
    assert (await propose(new, b"after")).term > last.term
    await until(lambda: old.status().role is not Role.LEADER)
    with pytest.raises((ReadUnconfirmed, ExternalDatastoreError)) as caught:
        await old.read_barrier(timeout_s=0.1)
    assert caught.type is ExternalDatastoreError or "cannot guarantee an up-to-date read" in str(caught.value)
    with pytest.raises(ProposalError) as refused:
        await propose(old, b"refused")
    assert not isinstance(refused.value, ProposalOutcomeUnknown)
    cluster.heal()
    with pytest.raises((ProposalOutcomeUnknown, NotLeader)):
        await lost
    assert await cluster.agree() == [*numbered(50), b"after"]


@running
async def test_lagging_member_installs_snapshot(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    """A member whose next entries are gone installs a snapshot, and logs and counts it."""
    caplog.set_level("INFO", loggers.ROOT)
    metrics = ManagerMetrics()
    cluster.configure(snapshot_every_entries=200, keep_entries=20)
    leader = await cluster.grow(3)
    await cluster.datastores[3].stop()
    await cluster.create(3, observer=RaftObserver(metrics)).start()
    await cluster.agree()
    cluster.cut(3)
    commands = [data + b"x" * 300 for data in numbered(1000)]
    await write(leader, commands)
    await until(lambda: leader.status().last_snapshot_index > 500)
    cluster.heal(loses_history=True)
    assert await cluster.agree() == commands
    assert metrics.registry.get_sample_value("orch_raft_snapshots_installed_total") >= 1
    assert ".snapshot_installed" in caplog.text
    await propose(leader, b"last")
    await cluster.join(4)
    await cluster.restart()
    assert await cluster.agree() == [*commands, b"last"]
    assert all(len(datastore.status().members) == 4 for datastore in cluster.datastores.values())


@running
async def test_reads_are_linearizable_on_every_member(cluster: Cluster) -> None:
    """A read barrier on any member covers all acknowledged writes. It fails on an isolated member, leader or not."""
    leader = await cluster.grow(3)
    for count, data in enumerate(numbered(20), 1):
        applied = await propose(leader, data)
        for raft_id in (3, 2, 1):
            assert await cluster.datastores[raft_id].read_barrier() >= applied.index
            assert len(cluster.machines[raft_id].commands) == count
    for raft_id in (3, 1):
        cluster.cut(raft_id)
        with pytest.raises((ReadUnconfirmed, ExternalDatastoreError)):
            await cluster.datastores[raft_id].read_barrier(timeout_s=0.1)


@running
async def test_leadership_transfer(cluster: Cluster) -> None:
    """A transfer makes the target the leader. Each write meanwhile takes effect as its caller was told."""
    leader = await cluster.grow(3)
    writes = {}
    for target in (3, 1, 2):
        term = leader.status().term
        transfer = asyncio.create_task(leader.transfer_leadership(target, timeout_s=TIMEOUT_S))
        for data in numbered(50):
            writes[b"%d " % target + data] = propose(leader, b"%d " % target + data)
            await asyncio.sleep(0)
        await transfer
        leader = await cluster.leader()
        assert leader.status().member_id == target
        assert leader.status().term > term
    await check_outcomes(cluster, writes)


@running
async def test_a_failed_transfer_leaves_a_leader(cluster: Cluster) -> None:
    """A transfer to a member that is down fails, and the cluster continues."""
    cluster.detect_failures_quickly()
    leader = await cluster.grow(3)
    away = leader.status().peers[0].raft_id
    await cluster.datastores.pop(away).stop()
    await until(lambda: not next(peer for peer in leader.status().peers if peer.raft_id == away).reachable)
    with pytest.raises(MembershipError, match="cannot transfer leadership"):
        await leader.transfer_leadership(away, timeout_s=0.5)
    await propose(await cluster.leader(), b"next")


@running
async def test_stopping_leader_transfers_leadership(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader that stops gracefully is replaced although no timeout expires."""
    leader = await cluster.grow(3)
    with monkeypatch.context() as patch:
        patch.setattr(driver, "_STOP_TRANSFER_TIMEOUT_S", TIMEOUT_S)
        await leader.stop()
    await propose(await cluster.leader(), b"next")


@running
async def test_membership_changes_reach_every_member_and_survive_a_restart(cluster: Cluster) -> None:
    """Demotions and new addresses are replicated and durable. Changes that make no sense are refused."""
    leader = await cluster.grow(3)
    moved = replace(member(2), address="127.0.0.1:2")
    await leader.change_membership(MembershipChange(MembershipAction.UPDATE_ADDRESS, moved), timeout_s=TIMEOUT_S)
    await cluster.change(MembershipAction.DEMOTE, 3)
    for action, raft_id, reason in (
        (MembershipAction.ADD_LEARNER, 2, "it is already a member"),
        (MembershipAction.PROMOTE, 2, "it is already a voter"),
        (MembershipAction.DEMOTE, 3, "it is not a voter"),
        (MembershipAction.REMOVE, 9, "it is not a member"),
    ):
        with pytest.raises(MembershipError, match=reason):
            await cluster.change(action, raft_id)
    with pytest.raises(MembershipError, match="it is not a voter"):
        await leader.transfer_leadership(3, timeout_s=TIMEOUT_S)
    cluster.detect_failures_quickly()
    for _ in range(2):
        await cluster.agree()
        for datastore in cluster.datastores.values():
            assert set(datastore.status().members) == {member(1), moved, replace(member(3), suffrage=Suffrage.LEARNER)}
        await cluster.restart()


@running
async def test_concurrent_membership_changes_leave_a_voter(cluster: Cluster) -> None:
    """Of two changes that are only valid one at a time, one is refused."""
    leader = await cluster.grow(2)
    changes = [MembershipChange(MembershipAction.DEMOTE, member(raft_id)) for raft_id in (2, 1)]
    first, second = await asyncio.gather(
        *(leader.change_membership(change, timeout_s=TIMEOUT_S) for change in changes), return_exceptions=True
    )
    assert not isinstance(first, BaseException)
    assert isinstance(second, MembershipError)
    assert second.is_transient
    await propose(leader, b"next")


@running
async def test_a_demoted_leader_steps_down(cluster: Cluster) -> None:
    """A leader that becomes a learner follows the voter that takes over."""
    cluster.detect_failures_quickly()
    old = await cluster.grow(3)
    await cluster.change(MembershipAction.DEMOTE, old.status().member_id)
    await until(lambda: old.status().leader_id not in {None, old.status().member_id})
    await propose(await cluster.leader(), b"next")
    assert await cluster.agree() == [b"next"]


@running
async def test_removed_member_stops(cluster: Cluster) -> None:
    """A removed member stops with an explanation, the others continue, and its ID cannot be reused."""
    leader = await cluster.grow(3)
    await cluster.change(MembershipAction.REMOVE, 3)
    with pytest.raises(Removed, match="was removed from the cluster"):
        await cluster.datastores[3].wait_stopped()
    await propose(leader, b"x")
    assert leader.status().removed_ids == {3}
    with pytest.raises(MembershipError, match="cannot be reused"):
        await cluster.change(MembershipAction.ADD_LEARNER, 3)


@running
async def test_a_member_that_was_removed_while_down_stops(cluster: Cluster) -> None:
    """A member learns of its removal when it returns, even if a snapshot has replaced that entry."""
    cluster.configure(snapshot_every_entries=50, keep_entries=1)
    leader = await cluster.grow(3)
    await cluster.datastores[3].stop()
    removal = await cluster.change(MembershipAction.REMOVE, 3)
    await write(leader, numbered(200))
    await until(lambda: leader.status().last_snapshot_index > removal.index)
    cluster.detect_failures_quickly()
    with pytest.raises(Removed):
        await (await cluster.start(3)).wait_stopped()


@running
async def test_a_leader_can_remove_itself(cluster: Cluster) -> None:
    """A leader commits its own removal and stops, and another member takes over."""
    cluster.detect_failures_quickly()
    leader = await cluster.grow(3)
    await cluster.change(MembershipAction.REMOVE, leader.status().member_id)
    with pytest.raises(Removed):
        await leader.wait_stopped()
    new = await cluster.leader()
    assert len(new.status().members) == 2
    await propose(new, b"x")


@running
async def test_only_voters_lead(cluster: Cluster) -> None:
    """Neither a learner nor a member that was never added leads, even when they are alone and after a restart."""
    cluster.detect_failures_quickly()
    await cluster.grow(2)
    await cluster.change(MembershipAction.DEMOTE, 2)
    await cluster.agree()
    await cluster.datastores[1].stop()
    cluster.prepare_joiner(3)
    for _ in range(2):
        await cluster.datastores[2].stop()
        others = [await cluster.start(raft_id) for raft_id in (2, 3)]
        await asyncio.sleep(0.4)  # nothing is to happen
        for datastore in others:
            assert datastore.status().role is Role.FOLLOWER
            with pytest.raises(NotLeader):
                await propose(datastore, b"x")
            await datastore.stop()
