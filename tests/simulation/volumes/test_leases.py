"""The old node has stopped answering before a volume fails over automatically. See decision 108."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from orch_agent.errors import TaskFailure
from orch_consensus.datastore import Member
from orch_consensus.errors import ConsensusError, ExternalDatastoreError
from orch_manager.state.volumes.copies import CURRENT, DIVERGED
from orch_manager.state.volumes.copy_changes import new_copy
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.groups import VolumeGroup
from orch_manager.volumes.standbys.groups import group_of
from orch_proto import defaults
from orch_proto.control_pb2 import UpdateRequest
from orch_proto.dispatcher_pb2 import LeaseRequest
from orch_proto.objects_pb2 import NODE_STATE_DOWN, Node, Volume, VolumeCopy
from orch_proto.specs_pb2 import NODE_ROLE_WORKER, ContainerSpec, ServiceSpec, StackSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, ObjectKind
from orch_rpc.callers import LOCAL
from orch_rpc.errors import OrchError, Unavailable
from support.simulation.cluster import stack
from support.simulation.lease_harness import OLD, STANDBY, VOLUME, LeaseHarness, leased, new_controller, now_s
from support.simulation.node_harness import running_cluster
from support.simulation.team_harness import call_as
from support.simulation.virtual_time import run
from support.simulation.volume_harness import database

LEASE_S = defaults.LEASE_MS / 1000
MARGIN_S = defaults.LEASE_MARGIN_MS / 1000
RENEWAL_S = LEASE_S / defaults.LEASE_RENEWALS


def simulated(scenario: Callable[[LeaseHarness], Awaitable[None]]) -> Callable[[Path], None]:
    async def whole(folder: Path) -> None:
        async with leased(folder) as harness:
            await scenario(harness)

    def test(tmp_path: Path) -> None:
        run(whole(tmp_path))

    return test


async def mark_down(harness: LeaseHarness, node_id: str) -> None:
    await harness.edit(Node, node_id, lambda node: setattr(node.status, "state", NODE_STATE_DOWN))


def trouble(harness: LeaseHarness) -> str:
    return "".join(each.why for each in harness.failovers.troubles)


@simulated
async def test_a_silent_node_is_replaced_after_the_lease_and_the_margin(harness: LeaseHarness) -> None:
    """When the node returns, its tasks stay fenced, and its mark goes with the last of them."""
    harness.cut()
    await asyncio.sleep(LEASE_S - RENEWAL_S)
    assert harness.answers()
    await asyncio.sleep(RENEWAL_S + 0.5)
    assert (harness.answers(), harness.copy.state) == (False, CURRENT)
    assert "fenced: the lease of volume data" in harness.controllers[0].tracker.status.notice
    await asyncio.sleep(20)
    assert harness.copy.state == DIVERGED
    harness.connect()
    await asyncio.sleep(20)
    harness.controllers.clear()
    await asyncio.sleep(20)
    requests = harness.requests
    await asyncio.sleep(60)
    assert (harness.requests, harness.copy.is_leased) == (requests, False)


@simulated
async def test_a_new_leader_counts_from_its_election(harness: LeaseHarness) -> None:
    """It cannot know when its predecessor last renewed the lease."""
    harness.cut()
    await asyncio.sleep(LEASE_S)
    harness.elect()
    elected_s = now_s()
    await asyncio.sleep(90)
    assert (harness.failed_over_s or 0) >= elected_s + LEASE_S + MARGIN_S


@simulated
async def test_a_node_whose_pool_has_failed_is_replaced_within_30_s(harness: LeaseHarness) -> None:
    """It still has its session. Once the disk works again, the node learns that its copy was replaced."""
    harness.pool_works = False
    await asyncio.sleep(30)
    assert harness.failover_started_s
    await asyncio.sleep(10)
    assert (harness.answers(), harness.copy.state) == (False, DIVERGED)
    harness.controllers.clear()
    harness.pool_works = True
    await asyncio.sleep(10)
    assert (harness.copy.is_leased, harness.marks()) == (False, [])


@simulated
async def test_a_leader_that_was_suspended_lets_the_node_renew_first(harness: LeaseHarness) -> None:
    """Its virtual machine stood still and nobody replaced it, so the lease has expired through no fault of the node."""
    harness.cut()
    asyncio.get_running_loop()._jumping.now_s += 2 * LEASE_S  # type: ignore[attr-defined]
    await asyncio.sleep(LEASE_S / 2)
    harness.connect()
    await asyncio.sleep(LEASE_S)
    assert (harness.failover_started_s, harness.answers()) == (None, True)


@simulated
async def test_a_pool_that_recovers_in_time_keeps_its_lease(harness: LeaseHarness) -> None:
    """One failed write does not silence the tasks."""
    harness.pool_works = False
    await asyncio.sleep(LEASE_S / 2)
    harness.pool_works = True
    await asyncio.sleep(LEASE_S / 2)
    assert harness.answers()


@simulated
async def test_a_daemon_with_a_failed_pool_keeps_its_fences_when_it_exits(harness: LeaseHarness) -> None:
    """Otherwise, an administrator who restarts it would prevent the failover."""
    harness.pool_works = False
    await harness.node.hand_back()
    harness.kill_daemon()
    await asyncio.sleep(40)
    assert harness.copy.state == DIVERGED


@simulated
async def test_fences_are_renewed_while_no_file_can_be_written(harness: LeaseHarness) -> None:
    """A saturated disk can block all of the daemon's threads."""
    with patch("orch_agent.task.leases.asyncio.to_thread", lambda *_, **__: asyncio.Event().wait()):
        await asyncio.sleep(3 * LEASE_S)
        assert harness.answers()


@pytest.mark.parametrize("is_leader_new", [False, True])
def test_a_failover_waits_out_a_lease_from_before_the_setting_was_lowered(
    tmp_path: Path, *, is_leader_new: bool
) -> None:
    """The answer with the shorter lease never arrives. `leased` fails the test if both sides answer."""

    async def scenario() -> None:
        async with leased(tmp_path) as harness:
            await harness.set_policy(10**9)
            await harness.set_lease(120_000)
            await asyncio.sleep(130)
            harness.cut()
            await harness.set_lease(0)
            await harness.leases.answer(harness.attach(OLD), LeaseRequest(marked=[VOLUME], fenced=[VOLUME]))
            if is_leader_new:
                harness.elect()
            await asyncio.sleep(100)
            assert harness.answers()
            await asyncio.sleep(40)
            assert harness.copy.state == DIVERGED

    run(scenario())


@simulated
async def test_the_record_follows_the_setting(harness: LeaseHarness) -> None:
    """A longer lease is granted only once it is on record, and stays on record until it has run out."""
    await harness.set_lease(120_000)
    harness.datastore.problem = ExternalDatastoreError("etcd is full", "free some space")
    await asyncio.sleep(30)
    assert now_s() < harness.fences["first"] <= now_s() + LEASE_S
    harness.datastore.problem = None
    await asyncio.sleep(120)
    assert harness.fences["first"] > now_s() + 100
    await harness.set_lease(0)
    await asyncio.sleep(60)
    assert harness.copy.lease_ms == 120_000
    await asyncio.sleep(60)
    assert harness.copy.lease_ms == defaults.LEASE_MS


@simulated
async def test_a_leader_without_a_quorum_renews_nothing(harness: LeaseHarness) -> None:
    """The next renewal resumes the service. Health checks do not count the time between."""
    harness.datastore.has_quorum = False
    await asyncio.sleep(LEASE_S + 0.5)
    assert not harness.answers()
    harness.datastore.has_quorum = True
    await asyncio.sleep(2)
    tracker = harness.controllers[0].tracker
    assert (harness.answers(), tracker.status.notice) == (True, "")
    assert tracker.frozen_s() > 0


@simulated
async def test_a_deposed_leader_neither_renews_nor_promotes(harness: LeaseHarness) -> None:
    """Its read barrier succeeds, as that of any follower does."""
    harness.log.term += 1
    await asyncio.sleep(120)
    assert (harness.answers(), harness.copy.state) == (False, CURRENT)


@simulated
async def test_a_late_answer_does_not_extend_the_lease(harness: LeaseHarness) -> None:
    """The node counts from when it asked."""
    harness.delay_s = 8
    harness.connect()
    asked_s = now_s()
    await asyncio.sleep(18)
    assert harness.fences["first"] == pytest.approx(asked_s + LEASE_S, abs=0.1)


@simulated
async def test_a_standby_that_is_too_old_is_not_promoted(harness: LeaseHarness) -> None:
    """The time until the lease's end counts, and the node can still come back."""
    await asyncio.sleep(300 - LEASE_S / 2)
    harness.cut()
    await asyncio.sleep(100)
    assert harness.copy.state == CURRENT
    assert "max_loss is 5m" in trouble(harness)
    harness.connect()
    await asyncio.sleep(3)
    assert harness.answers()
    assert not any(each.is_due for each in harness.failovers.troubles)


@pytest.mark.long
@simulated
async def test_a_standby_that_is_down_is_not_promoted(harness: LeaseHarness) -> None:
    """The status says so."""
    await mark_down(harness, STANDBY)
    harness.cut()
    await asyncio.sleep(100)
    assert (harness.copy.state, trouble(harness)) == (CURRENT, "its standby is on node1, which is down")


@pytest.mark.long
@simulated
async def test_renewals_resume_after_a_failed_failover(harness: LeaseHarness) -> None:
    """The reason is shown until then."""
    harness.failure = Unavailable("cannot fail over", "the pool is full")
    harness.cut()
    await asyncio.sleep(100)
    assert trouble(harness) == "the pool is full"
    harness.connect()
    await asyncio.sleep(30)
    assert (harness.answers(), harness.copy.state, trouble(harness)) == (True, CURRENT, "")


@simulated
async def test_a_manual_failover_waits_for_a_node_that_still_asks(harness: LeaseHarness) -> None:
    """After that, its lock alone keeps the renewals away, even from another leader."""
    async with harness.leases.end([VOLUME]):
        assert not harness.answers()
        await harness.edit(VolumeCopy, harness.copy.id, lambda copy: setattr(copy.lock, "is_failover", True))
    harness.elect()
    harness.connect()
    await asyncio.sleep(20)
    assert not harness.answers()


@pytest.mark.long
@simulated
async def test_a_restart_of_the_daemon_may_take_minutes(harness: LeaseHarness) -> None:
    """Nothing fails over meanwhile, and the next daemon gets the lease back."""
    await harness.node.hand_back()
    harness.kill_daemon()
    await mark_down(harness, OLD)
    await asyncio.sleep(200)
    assert (harness.answers(), harness.copy.state) == (True, CURRENT)
    assert "may still be serving" in trouble(harness)
    harness.start_daemon()
    harness.connect()
    await asyncio.sleep(3)
    assert harness.copy.is_leased


@simulated
async def test_a_daemon_that_was_killed_neither_ends_nor_extends_the_lease(harness: LeaseHarness) -> None:
    """A task that it starts without a leader has the same deadline, and none if the deadline is unknown."""
    deadline_s = harness.fences["first"]
    harness.start_daemon()
    harness.controllers.append(new_controller("second"))
    await harness.node.fence_before_start(harness.controllers[-1])
    await asyncio.sleep(1)
    assert harness.fences == {"first": deadline_s, "second": deadline_s}
    (harness._folder / "saved").unlink()
    harness.start_daemon()
    await asyncio.sleep(1)
    assert not harness.answers()


@pytest.mark.long
@simulated
async def test_a_pause_outlasts_the_quorum_and_ends_with_its_leader(harness: LeaseHarness) -> None:
    """A migration may take minutes, and may never get to end its pause."""
    pause = harness.leases.paused("cannot migrate")
    await pause.__aenter__()
    harness.datastore.has_quorum = False
    await asyncio.sleep(300)
    assert (harness.fences["first"], harness.copy.is_leased) == (math.inf, False)
    harness.datastore.has_quorum = True
    harness.elect()
    harness.connect()
    await asyncio.sleep(3)
    assert harness.copy.is_leased
    await pause.__aexit__(None, None, None)


@simulated
async def test_the_successor_of_an_exiting_leader_does_not_bring_the_fences_back(harness: LeaseHarness) -> None:
    """One manager is down, and the leader's daemon is stopped.

    It transfers the leadership just before the quorum goes with it.
    """
    async with harness.leases.paused("cannot stop"):
        status = harness.datastore.status
        others = (Member(98, STANDBY, ""), Member(99, "node2", ""))
        harness.datastore.status = lambda: replace(status(), members=(*status().members, *others))  # type: ignore[method-assign]
        harness.elect()
    harness.connect()
    await asyncio.sleep(60)  # the exit is slow
    assert harness.fences["first"] == math.inf
    session = harness.attach(STANDBY)
    session.expects_restart = True
    await asyncio.sleep(5)
    assert harness.fences["first"] == math.inf
    harness.attach(STANDBY)
    await asyncio.sleep(5)
    assert harness.copy.is_leased


@simulated
async def test_a_pause_waits_for_a_node_that_has_yet_to_find_the_new_leader(harness: LeaseHarness) -> None:
    """The manager that an upgrade stops may be the second in a row."""
    harness.elect()
    asyncio.get_running_loop().call_later(2, harness.connect)
    async with harness.leases.paused("cannot migrate"):
        assert harness.fences["first"] == math.inf


@pytest.mark.long
@simulated
async def test_a_datastore_that_cannot_write_keeps_the_leases(harness: LeaseHarness) -> None:
    """A fence is not lifted while its record says that it exists, so a pause is refused."""
    harness.datastore.problem = ExternalDatastoreError("etcd is full", "free some space")
    with pytest.raises(Unavailable, match="node0 did not confirm"):
        async with harness.leases.paused("cannot migrate"):
            pass
    await asyncio.sleep(120)
    assert now_s() < harness.fences["first"] < math.inf


@pytest.mark.long
@simulated
async def test_the_lease_follows_the_policy_and_the_managers(harness: LeaseHarness) -> None:
    """A node without a lease sends nothing."""
    await harness.set_policy(0)
    await asyncio.sleep(7)
    requests = harness.requests
    await asyncio.sleep(60)
    assert (harness.fences["first"], harness.copy.is_leased, harness.requests) == (math.inf, False, requests)
    await harness.set_policy(300_000)
    await asyncio.sleep(3)
    assert harness.copy.is_leased
    await harness.edit(Node, "node2", lambda node: setattr(node.spec, "desired_role", NODE_ROLE_WORKER))
    await asyncio.sleep(7)
    assert (harness.fences["first"], trouble(harness)) == (math.inf, "the cluster has fewer than 3 managers")


@pytest.mark.long
@simulated
async def test_a_task_that_could_lift_its_fence_is_refused(harness: LeaseHarness) -> None:
    """If it runs already, for example in an old revision, the copy does not count as leased."""
    controller = new_controller("second")
    controller.task.spec.container.cap_add.append("NET_ADMIN")
    harness.controllers.append(controller)
    with pytest.raises(TaskFailure, match="db has cap_add NET_ADMIN"):
        await harness.node.fence_before_start(controller)
    harness.start_daemon()
    harness.connect()
    await asyncio.sleep(70)
    assert (harness.copy.is_leased, trouble(harness)) == (False, "node0 has not set up its lease")


@simulated
async def test_a_pod_has_one_fence(harness: LeaseHarness) -> None:
    """It is in the namespace of the main task, even for the sidecar of a sidecar."""
    for name, target in (("second", "first"), ("third", "second")):
        harness.controllers.append(new_controller(name))
        harness.controllers[-1].task.target_task_id = target
        await harness.node.fence_before_start(harness.controllers[-1])
    assert list(harness.fences) == ["first"]


async def disturb(harness: LeaseHarness) -> None:
    """Does one thing that can race with a renewal or a failover."""

    async def pause() -> None:
        async with harness.leases.paused("cannot migrate"):
            await asyncio.sleep(harness.rng.choice((0, 0.02, 3)))

    async def restart() -> None:
        await harness.node.hand_back()
        harness.start_daemon()

    async def start_task() -> None:
        harness.controllers[1:] = [new_controller(f"task{now_s()}")]
        harness.fences[harness.controllers[1].task.id] = 0  # it has no process yet
        await harness.node.fence_before_start(harness.controllers[1])
        if not harness.node._until_ms:
            harness.fences[harness.controllers[1].task.id] = math.inf

    def set_link() -> None:
        harness.delay_s = harness.rng.choice((0.01, 0.01, 2, 40))
        harness.datastore.has_quorum = harness.rng.random() < 0.8
        harness.pool_works = harness.rng.random() < 0.8

    steps = [
        harness.cut,
        harness.connect,
        harness.connect,
        harness.elect,
        harness.start_daemon,
        set_link,
        pause,
        restart,
        start_task,
    ]
    steps += [lambda: harness.set_policy(0), lambda: harness.set_policy(10**9), lambda: harness.set_policy(10**9)]
    steps += [lambda: harness.set_lease(0), lambda: harness.set_lease(70_000)]
    with suppress(ConsensusError, Unavailable):
        if waiting := harness.rng.choice(steps)():
            await waiting


@pytest.mark.guarantee("failover has no split brain")
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 300), marks=pytest.mark.long)], ids=["few", "many"])
def test_no_order_of_faults_lets_both_sides_answer(tmp_path: Path, seeds: range) -> None:
    """Partitions, elections, restarts, pauses, failed disks and changed settings, with many unknown outcomes."""

    async def scenario(seed: int) -> bool:
        (tmp_path / str(seed)).mkdir()
        async with leased(tmp_path / str(seed), seed) as harness:
            await harness.set_policy(10**9)
            harness.datastore.lost_outcomes = 0.3
            for _ in range(40):
                await disturb(harness)
                await asyncio.sleep(harness.rng.choice((0, 0.005, 0.015, 0.03, 1, 6, 26, 30, 80)))
            return harness.copy.state == DIVERGED

    outcomes = [run(scenario(seed)) for seed in seeds]
    assert any(outcomes)


# ---- admission ---------------------------------------------------------------------------------------


def with_failover(*services: ServiceSpec, standby_ms: int = 60_000, max_loss_ms: int = 180_000) -> StackSpec:
    spec = stack(*services)
    spec.volumes.add(annotations={"name": VOLUME}, standby_ms=standby_ms, failover={"max_loss_ms": max_loss_ms})
    return spec


def database_with(**container: Any) -> ServiceSpec:
    spec = database()
    spec.task.container.MergeFrom(ContainerSpec(**container))
    return spec


def test_failover_is_refused_where_it_would_not_be_safe() -> None:
    """Each refusal names its cause."""
    socket = {"type": MOUNT_TYPE_BIND, "source": "/srv/sockets", "target": "/run/postgresql"}
    refused = {
        "needs a standby": with_failover(database(), standby_ms=0),
        "at least 3m": with_failover(database(), max_loss_ms=179_000),
        "is privileged": with_failover(database_with(privileges={"privileged": True})),
        "has cap_add NET_ADMIN": with_failover(database_with(cap_add=["net_admin"])),
        "privileged hook": with_failover(database_with(post_start=[{"command": ["true"], "privileged": True}])),
        "writable bind mount /srv/sockets": with_failover(database_with(mounts=[socket])),
    }

    async def scenario() -> None:
        cluster = await running_cluster(1, stack(), nodes=2)
        with pytest.raises(OrchError, match="needs 3 managers"):
            await cluster.apply(with_failover(database()))
        await cluster.finish()
        cluster = await running_cluster(1, stack(), nodes=3)
        for message, spec in refused.items():
            with pytest.raises(OrchError, match=message):
                await cluster.apply(spec)
        await cluster.apply(with_failover(database_with(mounts=[socket | {"read_only": True}])))
        await cluster.finish()

    run(scenario())


def test_a_longer_lease_needs_a_larger_max_loss() -> None:
    """The loss counts until the lease ends, so the volume could never fail over. Either change is refused."""

    async def scenario() -> None:
        cluster = await running_cluster(1, stack(), nodes=3)

        async def set_lease(lease_ms: int) -> None:
            stored = cluster_of(cluster.store)
            request = UpdateRequest(kind=ObjectKind.OBJECT_KIND_CLUSTER, id=stored.id)
            request.spec.cluster.CopyFrom(stored.spec)
            request.spec.cluster.dispatcher.failover_lease_ms = lease_ms
            await call_as(cluster, LOCAL, "Update", request)

        await cluster.apply(with_failover(database(), max_loss_ms=300_000))
        with pytest.raises(OrchError, match="max_loss of at least 5m1s"):
            await set_lease(145_000)
        await set_lease(144_000)
        with pytest.raises(OrchError, match="max_loss of at least 5m"):
            await cluster.apply(with_failover(database(), max_loss_ms=299_000))
        await cluster.finish()

    run(scenario())


async def add_slots(harness: LeaseHarness, count: int, *, is_unconfirmed: bool) -> None:
    """Adds volumes with failover on node2, which asks for no leases."""

    def write(transaction: Transaction) -> None:
        volume = Volume(id="slots", spec=transaction.all(Volume)[0].spec)
        volume.spec.annotations.name = "db-{{.Task.Slot}}"
        transaction.create(volume)
        for slot in range(count):
            copy = new_copy(f"db-{slot}", "node2")
            copy.state, copy.is_unconfirmed = CURRENT, is_unconfirmed
            transaction.create(copy)

    await harness.store.update(write, reason="test")


@simulated
async def test_a_claimed_copy_gets_no_lease(harness: LeaseHarness) -> None:
    """A worker can claim thousands, and each would cost the leader's event loop time in every renewal."""
    await add_slots(harness, 1, is_unconfirmed=True)
    assert not (await harness.leases.answer(harness.attach("node2"), LeaseRequest())).renewed


@simulated
async def test_the_cost_of_unleased_copies_is_linear(harness: LeaseHarness) -> None:
    """A team can create them, and every leader would stall on them."""
    await add_slots(harness, 100, is_unconfirmed=False)
    with patch.object(harness.store, "find", wraps=harness.store.find) as find:
        await asyncio.sleep(1)
    assert 100 < find.call_count < 3000


@simulated
async def test_a_renewal_of_many_copies_shares_the_event_loop(harness: LeaseHarness) -> None:
    """With names full of numbers, a team's copies would block it for longer than an election timeout."""
    await add_slots(harness, 100, is_unconfirmed=False)
    harness.stop()
    with patch.object(harness.store, "find", wraps=harness.store.find) as find:
        renewal = asyncio.create_task(harness.leases.answer(harness.attach("node2"), LeaseRequest()))
        await asyncio.sleep(0)
        assert find.call_count < 200
        assert len((await renewal).renewed) == 100
        assert find.call_count < 400


@simulated
async def test_a_failover_searches_its_group_in_a_thread(harness: LeaseHarness) -> None:
    """A team decides how long that takes, and every leader would stall until the node returns."""
    in_thread = []

    def search(reader: StoreReader, volume: str) -> VolumeGroup:
        in_thread.append(harness.store._view.frozen is not None)
        return group_of(reader, volume)

    with patch("orch_manager.volumes.standbys.failovers.group_of", search):
        harness.cut()
        await asyncio.sleep(120)
    assert harness.failed_over_s
    assert set(in_thread) == {True}


@simulated
async def test_a_renewal_during_the_search_for_the_group_prevents_the_failover(harness: LeaseHarness) -> None:
    read = harness.store.read_in_thread

    async def slow_read(owner: str, function: Callable[[], object]) -> object:
        result = await read(owner, function)
        if isinstance(result, VolumeGroup):
            harness.connect()
            await asyncio.sleep(10)
        return result

    with patch.object(harness.store, "read_in_thread", slow_read):
        harness.cut()
        await asyncio.sleep(200)
    assert (harness.failed_over_s, harness.answers()) == (None, True)


@simulated
async def test_a_pause_searches_the_copies_in_a_thread(harness: LeaseHarness) -> None:
    """Each node can claim thousands of them."""
    with patch.object(harness.store, "read_in_thread", side_effect=LookupError), pytest.raises(LookupError):
        await harness.leases._lift_all()


@simulated
async def test_a_node_gets_no_more_leases_than_it_may_report(harness: LeaseHarness) -> None:
    """Its marks survive a reboot, so the leader would refuse each of its sessions from then on."""
    harness.cut()
    session = harness.attach(OLD)
    others = [f"other{number}" for number in range(defaults.FOUND_VOLUME_COPIES)]
    for marked, renewed in ((others, []), (others[1:], [VOLUME]), ([*others[1:], VOLUME], [VOLUME])):
        assert (await harness.leases.answer(session, LeaseRequest(marked=marked))).renewed == renewed
