"""Node outages and leader changes, in virtual time."""

import asyncio
import random

import pytest

from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_model.services.task_counts import is_on_node
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import RestartCondition
from support.followers import describe
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.node_harness import DOWN_S, ids, is_down, node, running_cluster
from support.simulation.virtual_time import run

DOWN_AFTER_ELECTION_S = defaults.HEARTBEAT_PERIOD_MS * defaults.HEARTBEAT_GRACE_PERIODS_UNKNOWN / 1000


def web(replicas: int, *, grace_s: float = 0) -> StackSpec:
    """Returns a stack with one service that has the given disconnect grace period."""
    spec = service("web", replicas)
    spec.task.disconnect_grace_ms = int(grace_s * 1000)
    return stack(spec)


async def backdate_outage(cluster: SimulatedCluster, time_ms: int) -> None:
    """Backdates the first node's outage, to avoid simulating a day of heartbeats."""

    def write(transaction: Transaction) -> None:
        lost = transaction.edit(Node, "node0")
        lost.status.since_unix_ms = int(asyncio.get_running_loop().time() * 1000) - time_ms
        transaction.update(lost)

    await cluster.store.update(write, reason="time passes")


def traffic(cluster: SimulatedCluster) -> set[str]:
    """Returns the nodes that the load balancers send traffic to."""
    description = describe(cluster.store, cluster.store.all(Service)[0])
    return {endpoint.node_id for network in description.networks for endpoint in network.endpoints}


def test_silent_node_is_marked_down() -> None:
    """A node is marked down within one period after its grace expires, with a reason and timestamp."""

    async def scenario() -> None:
        cluster = await running_cluster(1, web(4))
        cluster.agents[0].connected = False
        await asyncio.sleep(DOWN_S - defaults.HEARTBEAT_PERIOD_MS / 1000 - 1)
        assert not is_down(cluster)
        await asyncio.sleep(defaults.HEARTBEAT_PERIOD_MS / 1000 + 2)
        assert is_down(cluster)
        assert node(cluster).status.message == "no heartbeat for 15 s"
        assert node(cluster).status.since_unix_ms
        await cluster.finish()

    run(scenario())


def test_lost_task_keeps_observed_state() -> None:
    """A task on a lost node stays RUNNING with desired state SHUTDOWN, and is replaced immediately."""

    async def scenario() -> None:
        cluster = await running_cluster(2, web(4))
        lost = ids(cluster.store.find(Task, node_id="node0"))
        cluster.agents[0].connected = False
        await asyncio.sleep(DOWN_S + 2)
        for task_id in lost:
            task = cluster.store.get(Task, task_id)
            assert task is not None
            assert (task.status.state, task.desired_state) == (task_states.RUNNING, task_states.SHUTDOWN)
            assert task.status.message == "node node0 is down"
        assert len(cluster.agents[1].running()) == 4
        cluster.agents[0].connected = True
        await cluster.converge()
        assert not cluster.agents[0].running()
        await cluster.finish()

    run(scenario())


def test_a_partition_shorter_than_the_disconnect_grace_restarts_nothing() -> None:
    """With a one-minute grace period, tasks survive a 30 s partition while traffic goes to other nodes."""

    async def scenario() -> None:
        cluster = await running_cluster(3, web(4, grace_s=60))
        before = ids(cluster.store.all(Task))
        cluster.agents[0].connected = False
        await asyncio.sleep(30)
        assert is_down(cluster)
        assert traffic(cluster) == {"node1"}
        cluster.agents[0].connected = True
        await cluster.converge()
        await asyncio.sleep(120)
        assert ids(cluster.store.all(Task)) == before
        assert traffic(cluster) == {"node0", "node1"}
        await cluster.finish()

    run(scenario())


def test_after_the_disconnect_grace_tasks_are_replaced_once() -> None:
    """The grace period starts when the node is marked DOWN. Tasks that return after it are stopped."""

    async def scenario() -> None:
        cluster = await running_cluster(4, web(4, grace_s=60))
        cluster.agents[0].connected = False
        await asyncio.sleep(DOWN_S + 55)
        assert len(cluster.agents[1].running()) == 2
        await asyncio.sleep(10)
        assert len(cluster.agents[1].running()) == 4
        cluster.agents[0].connected = True
        await cluster.converge()
        assert not cluster.agents[0].running()
        await cluster.finish()

    run(scenario())


def test_disconnect_grace_is_per_service() -> None:
    """A service without a grace period moves immediately, while another on the same node stays."""

    async def scenario() -> None:
        patient = service("db", 2)
        patient.task.disconnect_grace_ms = 60_000
        cluster = await running_cluster(5, stack(service("web", 2), patient))
        before = {task.id for task in cluster.store.all(Task) if task.service_name == "shop_db"}
        cluster.agents[0].connected = False
        await asyncio.sleep(DOWN_S + 5)
        moved = [task for task in cluster.store.all(Task) if task_states.should_run(task) and task.node_id == "node1"]
        assert sum(task.service_name == "shop_web" for task in moved) == 2
        cluster.agents[0].connected = True
        await cluster.converge()
        after = {task.id for task in cluster.store.all(Task) if task.service_name == "shop_db"}
        assert after == before
        await cluster.finish()

    run(scenario())


def test_grace_can_change_during_outage() -> None:
    """Changing the grace period creates no new revision and applies to the tasks that are already waiting."""

    async def scenario() -> None:
        cluster = await running_cluster(6, web(4, grace_s=3600))
        cluster.agents[0].connected = False
        await asyncio.sleep(DOWN_S + 5)
        before = ids(cluster.store.all(Task))
        await cluster.apply(web(4, grace_s=7200))
        await asyncio.sleep(5)
        assert ids(cluster.store.all(Task)) == before
        await cluster.apply(web(4, grace_s=10))
        await asyncio.sleep(10)
        assert len(cluster.agents[1].running()) == 4
        cluster.agents[0].connected = True
        await cluster.converge()
        await cluster.finish()

    run(scenario())


def test_new_leader_extends_heartbeat_grace() -> None:
    """Nodes that reconnect within twice the grace period keep their tasks. The others are marked DOWN."""

    async def scenario() -> None:
        cluster = await running_cluster(7, web(6), nodes=3)
        before = ids(cluster.store.all(Task))
        await cluster.stop()
        cluster.agents[0].connected = cluster.agents[1].connected = False
        await cluster.start()
        await asyncio.sleep(DOWN_AFTER_ELECTION_S - 5)
        cluster.agents[1].connected = True
        await asyncio.sleep(4)
        assert not any(is_down(cluster, f"node{number}") for number in range(3))
        assert ids(cluster.store.all(Task)) == before
        await asyncio.sleep(3)
        assert [is_down(cluster, f"node{number}") for number in range(3)] == [True, False, False]
        cluster.agents[0].connected = True
        await cluster.converge()
        await cluster.finish()

    run(scenario())


def test_disconnect_grace_survives_leader_change() -> None:
    """A new leader measures the grace period from when the node went DOWN, not from its election."""

    async def scenario() -> None:
        cluster = await running_cluster(8, web(4, grace_s=60))
        cluster.agents[0].connected = False
        await asyncio.sleep(DOWN_S + 30)
        await cluster.stop()
        await cluster.start()
        await asyncio.sleep(25)
        assert len(cluster.agents[1].running()) == 2
        await asyncio.sleep(10)
        assert len(cluster.agents[1].running()) == 4
        cluster.agents[0].connected = True
        await cluster.converge()
        await cluster.finish()

    run(scenario())


@pytest.mark.slow
def test_the_loss_of_all_managers_moves_nothing() -> None:
    """The same tasks are still running after ten minutes without a manager."""

    async def scenario() -> None:
        cluster = await running_cluster(9, web(4))
        before = ids(cluster.store.all(Task))
        await cluster.stop()
        await asyncio.sleep(600)
        assert sum(len(agent.running()) for agent in cluster.agents) == 4
        await cluster.start()
        await cluster.converge()
        await asyncio.sleep(60)
        assert ids(cluster.store.all(Task)) == before
        await cluster.finish()

    run(scenario())


@pytest.mark.slow
def test_leader_adopts_offline_replacements() -> None:
    """Agents restart crashed tasks without a manager, and the next leader adopts the replacements."""

    async def scenario() -> None:
        cluster = await running_cluster(11, web(4))
        before = ids(cluster.store.all(Task))
        await cluster.stop()
        cluster.behaviour.crash_each_s = 60
        await asyncio.sleep(600)
        cluster.behaviour.crash_each_s = 0
        await asyncio.sleep(10)
        running = {task_id for agent in cluster.agents for task_id in agent.running()}
        assert len(running) == 4
        assert running.isdisjoint(before)
        await cluster.start()
        await cluster.converge()
        desired = {task.id for task in cluster.store.all(Task) if task_states.should_run(task)}
        assert desired == running, "nothing was restarted because the managers are back"
        replaced = [task for task in cluster.store.all(Task) if task.replaces]
        assert all(task.restart_count for task in replaced)
        ended = [task for task in cluster.store.all(Task) if task.id in before]
        assert {task.status.state for task in ended} <= {task_states.FAILED}
        await cluster.finish()

    run(scenario())


@pytest.mark.slow
def test_offline_replacement_stops_if_slot_moved() -> None:
    """If the leader has also replaced a partitioned node's tasks, each slot ends up with one task."""

    async def scenario() -> None:
        cluster = await running_cluster(12, web(4))
        cluster.agents[0].connected = False
        cluster.behaviour.crash_each_s = 30
        await asyncio.sleep(300)
        cluster.behaviour.crash_each_s = 0
        assert cluster.agents[0].running()
        cluster.agents[0].connected = True
        await cluster.converge()
        assert not cluster.agents[0].running()
        assert len(cluster.agents[1].running()) == 4
        await cluster.finish()

    run(scenario())


@pytest.mark.slow
def test_offline_replacement_within_grace_is_kept() -> None:
    """Tasks that a node restarted during the disconnect grace period keep their slots."""

    async def scenario() -> None:
        cluster = await running_cluster(13, web(4, grace_s=3600))
        elsewhere = set(cluster.agents[1].running())
        cluster.agents[0].connected = False
        await asyncio.sleep(DOWN_S + 1)
        cluster.behaviour.crash_each_s = 20
        await asyncio.sleep(300)
        cluster.behaviour.crash_each_s = 0
        await asyncio.sleep(10)
        created = set(cluster.agents[0].running())
        assert len(created) == 2
        cluster.agents[0].connected = True
        await cluster.converge()
        assert set(cluster.agents[0].running()) == created
        assert len(elsewhere) == 2
        await cluster.finish()

    run(scenario())


def test_offline_agent_follows_restart_policy() -> None:
    """The restart condition and max_attempts also apply without a leader."""

    async def scenario() -> None:
        never, thrice = service("never", 2), service("thrice", 1)
        never.task.restart.condition = RestartCondition.RESTART_CONDITION_NONE
        thrice.task.restart.max_attempts = 3
        cluster = await running_cluster(14, stack(never, thrice))
        await cluster.stop()
        cluster.behaviour.crash_each_s = 1
        await asyncio.sleep(120)
        assert not any(agent.running() for agent in cluster.agents)
        await cluster.start()
        await asyncio.sleep(60)
        tasks = [task for task in cluster.store.all(Task) if task.service_name == "shop_thrice"]
        assert len(tasks) == 4, "the first and three more"
        assert all(task_states.is_terminal(task) for task in cluster.store.all(Task))
        await cluster.finish()

    run(scenario())


def test_tasks_are_orphaned_after_a_day() -> None:
    """Orphaned tasks release their resources, and are stopped if their node returns."""

    async def scenario() -> None:
        cluster = await running_cluster(10, web(4))
        lost = ids(cluster.store.find(Task, node_id="node0"))
        cluster.agents[0].connected = False
        await asyncio.sleep(DOWN_S + 5)
        await backdate_outage(cluster, defaults.ORPHANED_AFTER_MS - 30_000)
        await asyncio.sleep(25)
        assert any(is_on_node(task) for task in cluster.store.all(Task) if task.id in lost)
        await asyncio.sleep(10)
        orphans = [task for task in cluster.store.all(Task) if task.id in lost]
        assert {task.status.state for task in orphans} == {task_states.ORPHANED}
        assert {task.status.message for task in orphans} == {"its node has been down for a day"}
        assert not any(is_on_node(task) for task in orphans)
        cluster.agents[0].connected = True
        await cluster.converge()
        assert not cluster.agents[0].running()
        await cluster.finish()

    run(scenario())


@pytest.mark.parametrize(
    ("seed", "flaps"), [pytest.param(0, 10, marks=pytest.mark.slow), *((seed, 25) for seed in range(4))]
)
@pytest.mark.long
def test_flapping_nodes_and_leaders_leave_one_task_in_each_slot(seed: int, flaps: int) -> None:
    """Each slot ends up with one task, whatever the outages, grace periods and leader changes."""

    async def scenario() -> None:
        rng = random.Random(seed)
        cluster = await running_cluster(seed, web(5, grace_s=rng.choice((0, 5, 60))), nodes=3)
        cluster.behaviour.crash_each_s = rng.choice((0, 10, 60))
        for _ in range(flaps):
            agent = rng.choice(cluster.agents)
            agent.connected = not agent.connected
            await asyncio.sleep(rng.choice((0.5, 4, 14, 15, 16, 40, 70)))
            if rng.random() < 0.15:
                await cluster.stop()
                await asyncio.sleep(rng.choice((0, 20, 60)))
                await cluster.start()
        cluster.behaviour.crash_each_s = 0
        for agent in cluster.agents:
            agent.connected = True
        await cluster.converge(within_s=200)
        await cluster.finish()

    run(scenario())
