"""A manager with unreliable agents converges to the desired state after any sequence of requests."""

import asyncio
import random
from contextlib import suppress

import pytest

from orch_consensus.errors import ProposalError
from orch_manager.state import task_states
from orch_manager.store.errors import StoreError
from orch_manager.store.transaction import Transaction
from orch_model.services.rollouts import update_state
from orch_proto.objects_pb2 import Cluster, Config, Node, NodeState, Service, Stack, Task
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import UpdateState
from orch_rpc.errors import FailedPrecondition, OrchError
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.random_events import random_event, set_drained
from support.simulation.virtual_time import run


async def storm(seed: int) -> None:
    """Applies twenty random events, then checks that the cluster converges."""
    # The largest possible workload fits on three nodes but not on two.
    cluster = SimulatedCluster(seed, memory_mib=576)
    rng = random.Random(seed)
    cluster.lost_outcomes = rng.choice((0.0, 0.0, 0.02))
    cluster.behaviour.fail_starting = rng.choice((0.0, 0.02, 0.1))
    cluster.behaviour.crash_each_s = rng.choice((0.0, 20.0, 5.0))
    await cluster.start()
    for _ in range(20):
        await asyncio.sleep(rng.choice((0.01, 0.3, 2.0, 20.0)))
        with suppress(OrchError, StoreError, ProposalError):
            await random_event(cluster, rng)
    cluster.lost_outcomes = 0.0
    assert cluster.datastore is not None
    cluster.datastore.lost_outcomes = 0.0
    cluster.behaviour.fail_starting = cluster.behaviour.crash_each_s = 0.0
    for agent in cluster.agents:
        agent.connected = True
    await set_drained(cluster, drained=False)
    await cluster.converge(within_s=200)
    await cluster.finish()


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 12))])
def test_random_events_converge(seed: int) -> None:
    """The cluster converges after deploys, scaling, removals, crashes, node losses, drains and manager restarts."""
    run(storm(seed))


def test_lost_node_tasks_are_replaced() -> None:
    """A silent node is marked DOWN and its tasks move. It stops the old ones when it returns."""

    async def scenario() -> None:
        cluster = SimulatedCluster(1, nodes=2)
        await cluster.start()
        await cluster.apply(stack(service("web", 4)))
        await cluster.converge()
        cluster.agents[0].connected = False
        await asyncio.sleep(40)
        node = cluster.store.get(Node, "node0")
        assert node is not None
        assert node.status.state == NodeState.NODE_STATE_DOWN
        assert cluster.agents[0].running(), "programs continue while the agent is away"
        assert len(cluster.agents[1].running()) == 4
        cluster.agents[0].connected = True
        await cluster.converge()
        assert not cluster.agents[0].running()
        await cluster.finish()

    run(scenario())


def test_dependent_service_restarts() -> None:
    """With ``restart: true``, updating `db` restarts `web` afterwards. An unchanged deploy restarts nothing."""

    async def scenario() -> None:
        cluster = SimulatedCluster(3)
        await cluster.start()

        def desired(version: str) -> StackSpec:
            database, web, other = service("db", 1), service("web", 2), service("other", 1)
            database.task.container.env.append(f"VERSION={version}")
            web.depends_on.add(service="shop_db", condition=2, required=True, restart=True)  # type: ignore[arg-type]
            other.depends_on.add(service="shop_db", condition=2, required=True)  # type: ignore[arg-type]
            return stack(database, web, other)

        def running() -> dict[str, set[str]]:
            tasks = [task for task in cluster.store.all(Task) if task.desired_state == task_states.RUNNING]
            return {name: {t.id for t in tasks if t.service_name == f"shop_{name}"} for name in ("web", "other")}

        await cluster.apply(desired("1"))
        await cluster.converge()
        before = running()
        await cluster.apply(desired("1"))
        await cluster.converge()
        assert running() == before
        await cluster.apply(desired("2"))
        await cluster.converge()
        after = running()
        assert after["other"] == before["other"]
        assert not after["web"] & before["web"]
        await cluster.apply(desired("2"))
        await cluster.converge()
        assert running() == after
        await cluster.finish()

    run(scenario())


def test_a_short_absence_moves_nothing() -> None:
    """A node that returns within its grace period keeps its tasks."""

    async def scenario() -> None:
        cluster = SimulatedCluster(2, nodes=2)
        await cluster.start()
        await cluster.apply(stack(service("web", 4)))
        await cluster.converge()
        before = {task.id for task in cluster.store.all(Task)}
        cluster.agents[0].connected = False
        await asyncio.sleep(8)
        cluster.agents[0].connected = True
        await asyncio.sleep(30)
        assert {task.id for task in cluster.store.all(Task)} == before
        await cluster.finish()

    run(scenario())


def test_manager_restart_moves_nothing() -> None:
    """The same tasks keep running when the manager is killed and restarted."""

    async def scenario() -> None:
        cluster = SimulatedCluster(3, nodes=2)
        await cluster.start()
        await cluster.apply(stack(service("web", 5)))
        await cluster.converge()
        before = {task.id for task in cluster.store.all(Task)}
        for _ in range(3):
            await cluster.stop()
            await cluster.start()
            await asyncio.sleep(60)
        assert {task.id for task in cluster.store.all(Task)} == before
        await cluster.converge()
        await cluster.finish()

    run(scenario())


def test_failing_update_pauses_or_rolls_back() -> None:
    """A failing update stops after one task with `pause`, and restores the old revision with `rollback`."""

    async def scenario(action: int, state: int) -> Service:
        cluster = SimulatedCluster(4, nodes=2)
        await cluster.start()
        desired = service("web", 4)
        desired.update.parallelism, desired.update.max_failure_ratio = 1, 0.0
        desired.update.failure_action = action  # type: ignore[assignment]  # an enum's number
        desired.rollback.monitor_ms = 100
        await cluster.apply(stack(desired))
        await cluster.converge()
        first = {task.id for task in cluster.store.all(Task)}
        cluster.behaviour.broken_env = "BROKEN=yes"
        desired.task.container.env.append("BROKEN=yes")
        await cluster.apply(stack(desired))
        await asyncio.sleep(5)
        current = cluster.store.all(Service)[0]
        assert update_state(current) in (state, 6), current.rollout.update
        retained = [task for task in cluster.store.all(Task) if task.id in first and task.status.state == 512]
        assert len(retained) == 3, "only the first slot was touched"
        await asyncio.sleep(30)
        current = cluster.store.all(Service)[0]
        await cluster.finish()
        return current

    paused = run(scenario(1, 2))
    assert list(paused.spec.task.container.env) == ["BROKEN=yes"]
    rolled_back = run(scenario(3, 4))
    assert not rolled_back.spec.task.container.env
    assert update_state(rolled_back) == 6


def test_redeploy_resumes_paused_update() -> None:
    """Once the cause of the failure is fixed, redeploying resumes the update under the same revision."""

    async def scenario() -> None:
        cluster = SimulatedCluster(5, nodes=2)
        await cluster.start()
        desired = service("web", 4)
        desired.update.parallelism, desired.update.max_failure_ratio = 1, 0.0
        desired.update.monitor_ms = 100
        await cluster.apply(stack(desired))
        await cluster.converge()
        cluster.behaviour.broken_env = "NEW=yes"
        desired.task.container.env.append("NEW=yes")
        await cluster.apply(stack(desired))
        await asyncio.sleep(5)
        assert update_state(cluster.store.all(Service)[0]) == UpdateState.UPDATE_STATE_PAUSED
        release = cluster.store.all(Stack)[0].current.number
        cluster.behaviour.broken_env = ""
        await cluster.apply(stack(desired))
        assert update_state(cluster.store.all(Service)[0]) == UpdateState.UPDATE_STATE_UPDATING
        assert cluster.store.all(Stack)[0].current.number == release
        await cluster.converge()
        await asyncio.sleep(7)  # the evaluation waits for a heartbeat, and looks for it once a second
        assert update_state(cluster.store.all(Service)[0]) == UpdateState.UPDATE_STATE_COMPLETED
        await cluster.finish()

    run(scenario())


def test_config_change_updates_the_services_that_use_it() -> None:
    """A changed config keeps its name and updates its services. The old content is deleted once unused."""

    async def scenario() -> None:
        cluster = SimulatedCluster(5, nodes=1)
        await cluster.start()

        def desired(content: bytes) -> StackSpec:
            web = service("web", 2)
            web.task.container.configs.add(config_name="shop_settings")
            spec = stack(web)
            spec.configs.add(data=content).annotations.name = "shop_settings"
            return spec

        for number in range(4):
            await cluster.apply(desired(b"content %d" % number))
            await cluster.converge()
            await asyncio.sleep(2)
        assert cluster.store.all(Service)[0].spec_version == 4
        named = [config for config in cluster.store.all(Config) if config.spec.annotations.name == "shop_settings"]
        assert [config.spec.data for config in named] == [b"content 3"]
        # Each release in the history keeps its content, for rollbacks.
        assert len(cluster.store.all(Config)) == 4
        await cluster.finish()

    run(scenario())


def test_a_removed_stack_leaves_nothing_and_frees_its_name() -> None:
    """After a removal no object of the stack is left, and the same stack can be deployed again."""

    async def scenario() -> None:
        cluster = SimulatedCluster(6, nodes=2)
        await cluster.start()
        for _ in range(2):
            await cluster.apply(stack(service("web", 3), service("db", 1)))
            await cluster.converge()
            await cluster.remove("shop")
            with pytest.raises(OrchError, match="being removed"):
                await cluster.apply(stack(service("web", 3)))
            await asyncio.sleep(5)
            assert not cluster.store.all(Stack)
            assert {kind.__name__ for kind, count in cluster.store.counts().items() if count} == {"Cluster", "Node"}
        await cluster.finish()

    run(scenario())


def test_tasks_wait_for_free_addresses() -> None:
    """Tasks that get no address report why, and start when another task releases one."""

    async def scenario() -> None:
        cluster = SimulatedCluster(8, nodes=2)
        await cluster.start()
        spec = stack(service("web", 8))
        spec.networks[0].ipam.pools.add(subnet="10.77.0.0/29")
        await cluster.apply(spec)
        await asyncio.sleep(5)
        waiting = [task for task in cluster.store.all(Task) if task.status.state == 0]
        assert len(waiting) == 4, "six addresses, less the gateway and the service's own"
        assert "no free address in 10.77.0.0/29" in waiting[0].status.message
        await cluster.scale("shop_web", 4)
        await cluster.converge()
        await cluster.finish()

    run(scenario())


def test_network_waits_for_released_subnet() -> None:
    """A stack is rejected if no subnet is free, but waits for one that a removed stack is about to release."""

    async def scenario() -> None:
        cluster = SimulatedCluster(9, nodes=1)
        await cluster.start()

        def write(transaction: Transaction) -> None:
            item = transaction.edit(Cluster, "cluster")
            item.spec.network.address_pools.append("10.99.0.0/24")
            transaction.update(item)

        await cluster.store.update(write, reason="small pool")
        await cluster.apply(stack(service("web", 1)))
        await cluster.converge()
        blog = stack(service("web", 1, stack="blog"), name="blog")
        with pytest.raises(FailedPrecondition, match=r"no free subnet of /24 in 10.99.0.0/24"):
            await cluster.apply(blog)
        await cluster.remove("shop")
        await cluster.apply(blog)
        await cluster.converge()
        assert [task.service_name for task in cluster.store.all(Task)] == ["blog_web"]
        await cluster.finish()

    run(scenario())


@pytest.mark.slow
def test_hundreds_of_replicas() -> None:
    """A service with more tasks than fit into a transaction is created and removed in steps."""

    async def scenario() -> None:
        cluster = SimulatedCluster(7, nodes=3)
        await cluster.start()
        spec = stack(service("web", 300))
        spec.networks[0].ipam.pools.add(subnet="10.77.0.0/20")
        await cluster.apply(spec)
        await cluster.converge(within_s=60)
        await cluster.remove("shop")
        await asyncio.sleep(10)
        assert not cluster.store.all(Task)
        await cluster.finish()

    run(scenario())
