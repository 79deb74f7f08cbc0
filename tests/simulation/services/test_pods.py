"""Pods are placed, started and replaced together, on a whole manager in virtual time."""

import asyncio
import random
from contextlib import suppress

import pytest

from orch_manager.releases.changes import with_new_spec
from orch_manager.state import task_states
from orch_manager.state.objects import copy_spec
from orch_manager.store.transaction import Transaction
from orch_model.services.modes import desired_tasks
from orch_model.services.rollouts import update_state
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_AVAILABILITY_DRAIN, StackSpec
from orch_rpc.callers import LOCAL
from orch_rpc.errors import FailedPrecondition, OrchError
from support.simulation.cluster import stack
from support.simulation.pod_harness import PodCluster, member, simulate, simulated
from support.simulation.team_harness import SERVICE

pytestmark = pytest.mark.slow


@simulated
async def test_a_node_must_suit_all_members(cluster: PodCluster) -> None:
    """Constraints and reservations add up, in the plan too, and a pod without a node says whose fault it is."""
    vpn, app = member("vpn", memory_mib=300), member("app", "vpn", memory_mib=300)
    app.task.placement.constraints.append("node.hostname!=node0")
    plan = await cluster.call(LOCAL, "PlanStack", control.ApplyStackRequest(spec=stack(vpn, app)))
    assert [dict(each.by_node) for each in plan.placements] == [{"node1": 1, "node2": 1}] * 2
    await cluster.settle(vpn, app)
    assert {task.node_id for task in cluster.live("vpn")} == {"node1", "node2"}
    await cluster.scale("shop_vpn", 3)
    await asyncio.sleep(1)
    for name in ("vpn", "app"):
        assert "node.hostname!=node0 not met for shop_app on 1 node; insufficient memory on 2" in (
            cluster.live(name)[2].status.message
        )
    with pytest.raises(FailedPrecondition, match="scale shop_vpn instead"):
        await cluster.scale("shop_app", 5)


@simulated
async def test_a_pod_moves_for_a_new_sidecar_and_stays_with_its_data(cluster: PodCluster) -> None:
    """A sidecar that does not fit beside its target moves the pod, and its volume then holds the pod there."""
    vpn, app = member("vpn", replicas=1), member("app", "vpn", replicas=1)
    await cluster.settle(vpn)
    app.task.placement.constraints.append("node.hostname==node2")
    app.task.container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source="shop_data", target="/data")
    await cluster.settle(vpn, app)
    app.task.ClearField("placement")
    vpn.task.container.env.append("V=2")
    await cluster.settle(vpn, app)
    assert [task.node_id for task in cluster.live("vpn")] == ["node2"]
    vpn.update.order = types.UPDATE_ORDER_START_FIRST
    with pytest.raises(FailedPrecondition, match="two tasks of shop_app would write to volume shop_data"):
        await cluster.deploy(LOCAL, stack(vpn, app))


@simulated
async def test_a_rebalance_moves_whole_pods(cluster: PodCluster) -> None:
    """Only to nodes that are eligible for the sidecar, and only once."""
    vpn, app = member("vpn"), member("app", "vpn")
    app.task.placement.constraints.append("node.hostname!=node1")
    await cluster.set_availability("node2", NODE_AVAILABILITY_DRAIN)
    await cluster.settle(vpn, app)
    await cluster.set_availability("node2", NODE_AVAILABILITY_ACTIVE)
    for expected in (["shop_vpn"], []):
        plan = await cluster.call(LOCAL, "Rebalance", control.RebalanceRequest())
        assert [move.service_name for move in plan.moves] == expected
        await asyncio.sleep(3)
        await cluster.converge()
    assert {task.node_id for task in cluster.live("app")} == {"node0", "node2"}


@simulated
async def test_whose_failure_replaces_whom(cluster: PodCluster) -> None:
    """A failure replaces the task and those that share its network, along a chain too, and no others."""
    await cluster.settle(member("vpn"), member("app", "vpn"), member("log", "app"), member("other", "vpn"))
    names = ("vpn", "app", "log", "other")
    for failing, replaced in (("log", {"log"}), ("app", {"app", "log"}), ("vpn", set(names))):
        before = {name: cluster.ids(name) for name in names}
        for agent in cluster.agents:
            agent.end_programs(task_states.FAILED, service_name=f"shop_{failing}")
        await cluster.converge()
        assert {name for name in names if cluster.ids(name) != before[name]} == replaced


@pytest.mark.parametrize("updated", ["app", "vpn", "app vpn"])
@pytest.mark.parametrize(("order", "memory_mib", "fewest"), [("STOP", 0, 2), ("START", 0, 3), ("START", 400, 2)])
def test_updates_take_one_pod_after_another(updated: str, order: str, memory_mib: int, fewest: int) -> None:
    """Start-first loses no pod, unless there is no room for another."""

    async def scenario(cluster: PodCluster) -> None:
        specs = {
            "vpn": member("vpn", replicas=3, memory_mib=memory_mib),
            "app": member("app", "vpn", replicas=3, memory_mib=memory_mib),
        }
        specs["vpn"].update.order = types.UpdateOrder.Value(f"UPDATE_ORDER_{order}_FIRST")
        await cluster.settle(*specs.values())
        before = cluster.ids("vpn") | cluster.ids("app")
        for name in updated.split():
            specs[name].task.container.env.append("V=2")
        assert await cluster.settle(*specs.values()) == fewest
        assert not before & (cluster.ids("vpn") | cluster.ids("app"))

    simulate(scenario)


@pytest.mark.parametrize("action", [types.FAILURE_ACTION_PAUSE, types.FAILURE_ACTION_ROLLBACK])
def test_a_broken_sidecar_costs_no_start_first_pod(action: types.FailureAction.ValueType) -> None:
    """The old pods keep running, and a rollback drops the new one. Only the sidecar has a failure action."""

    async def scenario(cluster: PodCluster) -> None:
        vpn, app = member("vpn"), member("app", "vpn")
        vpn.update.order = types.UPDATE_ORDER_START_FIRST
        vpn.update.ClearField("failure_action")
        vpn.update.ClearField("max_failure_ratio")
        app.update.failure_action, app.update.max_failure_ratio = action, 0
        await cluster.settle(vpn, app)
        before = cluster.ids("vpn") | cluster.ids("app")
        app.task.container.env.append("BROKEN=1")
        cluster.behaviour.broken_env = "BROKEN=1"
        await cluster.deploy(LOCAL, stack(vpn, app))
        await asyncio.sleep(5)
        assert {task.id for task in cluster.store.all(Task) if task_states.is_serving(task)} == before
        assert len(cluster.ids("vpn")) == (3 if action == types.FAILURE_ACTION_PAUSE else 2)
        (state,) = (update_state(each) for each in cluster.store.find(Service, name="shop_app"))
        assert state in (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_COMPLETED)

    simulate(scenario)


@simulated
async def test_new_limits_of_a_sidecar_replace_no_pod(cluster: PodCluster) -> None:
    """They are sent to its running task."""
    vpn, app = member("vpn", replicas=1), member("app", "vpn", replicas=1)
    await cluster.settle(vpn, app)
    (before,) = cluster.ids("app")
    app.task.resources.limits.nano_cpus = 10**8
    await cluster.deploy(LOCAL, stack(vpn, app))
    await asyncio.sleep(2)
    assert [(task.id, task.spec.resources.limits.nano_cpus) for task in cluster.live("app")] == [(before, 10**8)]


@simulated
async def test_a_sidecar_finishes_an_update_of_its_own(cluster: PodCluster) -> None:
    """Each pod is replaced once."""
    vpn = member("vpn")
    vpn.update.order = types.UPDATE_ORDER_START_FIRST
    await cluster.settle(vpn, member("app", "vpn"))

    def write(transaction: Transaction) -> None:
        (app,) = transaction.find(Service, name="shop_app")
        spec = copy_spec(app.spec)
        spec.task.container.env.append("V=2")
        edited = with_new_spec(app, spec, transaction.now_unix_ms)
        edited.rollout.rolls_with_pod = False
        transaction.update(edited)

    await cluster.store.update(write, reason="test")
    await asyncio.sleep(5)
    assert [task.spec_version for task in cluster.live("app")] == [2, 2]
    assert len(cluster.store.all(Task)) == 8


@simulated
async def test_a_sidecar_sleeps_with_its_target(cluster: PodCluster) -> None:
    """An idle target leaves no sidecar running, and none counts as missing."""
    await cluster.settle(member("vpn"), member("app", "vpn"))
    for since_ms, count in ((1, 0), (0, 2)):

        def write(transaction: Transaction, since_ms: int = since_ms) -> None:
            vpn = transaction.edit(Service, transaction.find(Service, name="shop_vpn")[0].id)
            vpn.idle_since_unix_ms = since_ms
            transaction.update(vpn)

        await cluster.store.update(write, reason="test")
        await asyncio.sleep(2)
        assert cluster.whole_pods() == len(cluster.live("app")) == count
        assert [desired_tasks(each) for each in cluster.store.all(Service)] == [count, count]


@simulated
async def test_members_come_and_go(cluster: PodCluster) -> None:
    """A service can join and leave a global pod. Without its target, a sidecar stops and says why."""
    vpn, app, alone = member("vpn"), member("app", "vpn"), member("app")
    for spec in (vpn, app, alone):
        getattr(spec.mode, "global").SetInParent()
    for specs in ((vpn, alone), (vpn, app), (vpn, alone), (vpn,), (vpn, app)):
        await cluster.settle(*specs)
    await cluster.call(LOCAL, "Remove", control.RemoveRequest(kind=SERVICE, reference="shop_vpn"))
    await asyncio.sleep(2)
    assert not any(agent.running() for agent in cluster.agents)
    assert "shop_vpn, which was removed" in cluster.store.all(Service)[0].rollout.wait.message
    await cluster.settle(vpn, app)
    await cluster.remove("shop")
    await cluster.converge()
    assert not cluster.store.all(Task)


def random_stack(rng: random.Random, is_global: bool) -> StackSpec:  # noqa: FBT001
    replicas = rng.randint(1, 3)
    chosen = [("vpn", ""), ("app", "vpn"), *rng.choice([[], [("log", "app")], [("log", "vpn")], [("log", "")]])]
    specs = [member(name, target, replicas=replicas, memory_mib=rng.choice([0, 60])) for name, target in chosen]
    for spec in specs:
        spec.task.container.env.append(f"V={rng.randint(1, 2)}")
        spec.update.order = spec.rollback.order = types.UPDATE_ORDER_START_FIRST
        spec.update.order = rng.choice([types.UPDATE_ORDER_START_FIRST, types.UPDATE_ORDER_STOP_FIRST])
        if is_global:
            getattr(spec.mode, "global").SetInParent()
    return stack(*specs)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 14))])
def test_pods_converge_under_faults(seed: int) -> None:
    """Deploys, scaling, crashes, drains, lost nodes and leader kills leave each target with exactly its sidecars."""

    async def scenario(cluster: PodCluster) -> None:
        rng, is_global = cluster.rng, seed % 4 == 3
        cluster.behaviour.crash_each_s, cluster.behaviour.fail_starting = 15, 0.02
        await cluster.deploy(LOCAL, random_stack(rng, is_global))
        for _ in range(14):
            agent, fault = rng.choice(cluster.agents), rng.randrange(6)
            with suppress(OrchError):
                if fault < 2:
                    await cluster.deploy(LOCAL, random_stack(rng, is_global), prune=True)
                elif fault == 2:
                    await cluster.scale("shop_vpn", rng.randint(0, 4))
            if fault == 3:
                await cluster.set_availability(agent.node_id, NODE_AVAILABILITY_DRAIN)
                await asyncio.sleep(rng.uniform(0, 2))
                await cluster.set_availability(agent.node_id, NODE_AVAILABILITY_ACTIVE)
            elif fault == 4:
                agent.connected = False
                await asyncio.sleep(rng.choice([2, 20]))
                agent.connected = True
            elif fault == 5:
                await cluster.stop()
                await asyncio.sleep(rng.choice([0.1, 8]))
                await cluster.start()
            await asyncio.sleep(rng.uniform(0, 1))
        cluster.behaviour.crash_each_s = cluster.behaviour.fail_starting = 0
        await cluster.converge()

    simulate(scenario, seed)


@simulated
async def test_a_sidecar_that_loses_its_target_leaves_the_wait_of_its_pod(cluster: PodCluster) -> None:
    """Otherwise the two waits would overwrite each other until the target has stopped."""
    vpn, proxy, app, db = member("vpn"), member("proxy", "vpn"), member("app", "proxy"), member("db")
    await cluster.settle(vpn, proxy, app)
    cluster.behaviour.stop_s = 2
    db.task.placement.constraints.append("node.hostname==none")
    vpn.depends_on.add(service="shop_db", condition=types.DEPENDENCY_CONDITION_STARTED, required=True)
    vpn.task.container.env.append("V=2")
    await cluster.deploy(LOCAL, stack(vpn, proxy, app, db))
    await asyncio.sleep(1)
    await cluster.call(LOCAL, "Remove", control.RemoveRequest(kind=types.OBJECT_KIND_SERVICE, reference="shop_proxy"))
    await asyncio.sleep(0.5)
    (waiting,) = cluster.store.find(Service, name="shop_app")
    assert "which was removed" in waiting.rollout.wait.message
    await asyncio.sleep(0.5)
    assert cluster.store.get(Service, waiting.id) == waiting
