"""A rebalance spreads replicas evenly without losing one, on a whole manager in virtual time."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import pytest
from google.protobuf import text_format

from orch_consensus.errors import ProposalError
from orch_manager.api.rebalance import rebalance, service_obstacle
from orch_manager.state import task_states
from orch_manager.store.errors import StoreError
from orch_manager.store.transaction import Transaction
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services import rebalance_moves
from orch_proto.control_pb2 import RebalanceRequest, RebalanceResponse
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_AVAILABILITY_PAUSE, NodeAvailability, StackSpec
from orch_rpc.authorization import calling_as
from orch_rpc.errors import NotFound, OrchError
from support.simulation.cluster import service, stack
from support.simulation.pod_harness import member
from support.simulation.random_events import random_event, set_drained
from support.simulation.shop_harness import START_FIRST, V2, VOLUME, Cluster, History, shop, spread, web_tasks
from support.simulation.team_harness import TEAM_MEMBER
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow

SIX = "mode {replicated {replicas: 6}}"
BIND = 'task {container {mounts {type: MOUNT_TYPE_BIND source: "%s" target: "/a" read_only: true}}}'
NFS = (
    'task {container {mounts {type: MOUNT_TYPE_VOLUME source: "data" target: "/a" volume {driver {'
    'options {key: "type" value: "nfs"} options {key: "device" value: ":/a"}}}}}}'
)


async def set_availability(cluster: Cluster, availability: NodeAvailability.ValueType, *node_ids: str) -> None:
    def write(transaction: Transaction) -> None:
        for node_id in node_ids:
            node = transaction.edit(Node, node_id)
            node.spec.availability = availability
            transaction.update(node)

    await cluster.store.update(write, reason="test")


@asynccontextmanager
async def crowded(*specs: StackSpec, seed: int = 1) -> AsyncIterator[Cluster]:
    """Yields a cluster with all tasks on the first of its three nodes."""
    cluster = Cluster(seed)
    await cluster.start()
    try:
        await set_availability(cluster, NODE_AVAILABILITY_PAUSE, "node1", "node2")
        for spec in specs:
            await cluster.apply(spec)
        await cluster.converge()
        await set_availability(cluster, NODE_AVAILABILITY_ACTIVE, "node1", "node2")
        await asyncio.sleep(2)
        yield cluster
        assert not cluster.invariants.broken
    finally:
        await cluster.finish()


async def ask(cluster: Cluster, *targets: str, dry_run: bool = False) -> RebalanceResponse:
    return await rebalance(cluster.store, RebalanceRequest(targets=targets, dry_run=dry_run))


def abandoned(cluster: Cluster) -> list[str]:
    return [task.move.reason for task in web_tasks(cluster) if task.move.state == rebalance_moves.ABANDONED]


@pytest.mark.parametrize("parallelism", [1, 2])
def test_moves_are_start_first_and_bounded(parallelism: int) -> None:
    """The plan is carried out across a change of leader, no replica is ever missing, and a second run moves nothing."""

    async def scenario() -> None:
        async with crowded(shop(f"{SIX} update {{parallelism: {parallelism} monitor_ms: 2000}}")) as cluster:
            plan = await ask(cluster, dry_run=True)
            await asyncio.sleep(5)
            assert spread(cluster) == {"node0": 6}
            assert await ask(cluster, "shop") == plan
            assert (await ask(cluster, "shop_web")).was_in_progress
            serving = set()
            for step in range(150):
                await asyncio.sleep(0.1)
                serving.add(spread(cluster).total())
                if step == 10:
                    await cluster.stop()
                    await cluster.start()
            assert (min(serving), max(serving)) == (6, 6 + parallelism)
            assert len(plan.moves) == 4
            assert spread(cluster) == {"node0": 2, "node1": 2, "node2": 2}
            assert not any(map(rebalance_moves.is_moving, web_tasks(cluster)))
            assert not (await ask(cluster)).moves

    run(scenario())


@pytest.mark.parametrize(
    ("fault", "reason"), [("fails", "the new task ended"), ("hangs", "healthy in time"), ("paused", "cannot start")]
)
def test_the_old_task_stays_if_the_new_one_does_not_come_up(fault: str, reason: str) -> None:
    """The moves to a bad node are abandoned with the reason, and the others happen."""

    async def scenario() -> None:
        async with crowded(shop(f"{SIX} update {{progress_deadline_ms: 3000}}")) as cluster:
            history, bad = History(cluster), cluster.agents[2]
            bad.behaviour = replace(bad.behaviour, fail_starting=fault == "fails", step_s=2 if fault == "hangs" else 0)
            await ask(cluster)
            if fault == "paused":
                await set_availability(cluster, NODE_AVAILABILITY_PAUSE, "node2")
            await asyncio.sleep(15)
            await cluster.converge()
            assert (spread(cluster), history.fewest_serving) == ({"node0": 4, "node1": 2}, 6)
            assert sorted(reason in each for each in abandoned(cluster)) == [False, True]
            assert not any(task.graceful_replacement_since_unix_ms for task in web_tasks(cluster))

    run(scenario())


def test_an_update_ends_a_rebalance() -> None:
    """The unfinished moves are abandoned, and a service is left alone during its update."""

    async def scenario() -> None:
        slow = f"{SIX} update {{monitor_ms: 2000}}"
        async with crowded(shop(slow)) as cluster:
            await ask(cluster)
            await asyncio.sleep(1)
            await cluster.apply(shop(slow + V2))
            await asyncio.sleep(0.2)
            assert abandoned(cluster) == ["the service has an unfinished update"] * 4
            assert not (await ask(cluster)).moves
            await cluster.converge()

    run(scenario())


def test_tasks_stay_with_their_data_and_others_make_up_for_it() -> None:
    """Tasks with a local volume stay and count towards their node. Only the named services move."""

    async def scenario() -> None:
        database = text_format.Merge(VOLUME, service("db", 2))
        async with crowded(stack(database, *(service(f"s{number}", 1) for number in range(4)))) as cluster:
            assert [each.task_name for each in (await ask(cluster, "shop_s1", dry_run=True)).moves] == ["shop_s1.1"]
            with pytest.raises(NotFound):
                await ask(cluster, "blog")
            (staying,) = (await ask(cluster)).staying
            assert (staying.service_name, staying.count) == ("shop_db", 2)
            await asyncio.sleep(5)
            assert Counter(cluster.running().values()) == {"node0": 2, "node1": 2, "node2": 2}
            assert {task.node_id for task in cluster.store.all(Task) if task.service_name == "shop_db"} == {"node0"}

    run(scenario())


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ("", {"node0": 2, "node1": 2, "node2": 2}),
        ('task {placement {constraints: "node.id!=node2"}}', {"node0": 4, "node1": 2}),
        (VOLUME, {"node0": 6}),
    ],
)
def test_a_pod_moves_as_a_whole(fields: str, expected: dict[str, int]) -> None:
    """A sidecar follows its target, only to nodes that are eligible for both, and not away from its data."""

    async def scenario() -> None:
        main, sidecar = service("vpn", 3), text_format.Merge(fields, service("web", 3))
        sidecar.task.ClearField("networks")
        sidecar.task.container.namespaces.network = "service:shop_vpn"
        for spec in (main, sidecar):
            spec.annotations.labels[NAMESPACE_LABEL] = "shop"
        async with crowded(stack(main, sidecar)) as cluster:
            history = History(cluster)
            plan = await ask(cluster, "shop_web")
            assert [each.reason.startswith("shop_web is in its pod") for each in plan.staying] == [True] * (
                fields == VOLUME
            )
            await asyncio.sleep(5)
            await cluster.converge()
            assert (Counter(cluster.running().values()), history.fewest_serving) == (expected, 3)
            assert not (await ask(cluster)).moves

    run(scenario())


@pytest.mark.parametrize("fields", ['task {placement {constraints: "node.id==node0"}}', VOLUME])
def test_a_sidecar_without_a_task_holds_its_pod(fields: str) -> None:
    """The plan has no move that the scheduler would refuse on behalf of a sidecar that starts later."""

    async def scenario() -> None:
        main, sidecar = member("vpn", replicas=3), text_format.Merge(fields, member("web", "vpn", replicas=3))
        sidecar.task.restart.max_attempts = 1
        async with crowded(stack(main, sidecar)) as cluster:
            for _ in range(2):
                cluster.agents[0].end_programs(task_states.FAILED, service_name="shop_web")
                await asyncio.sleep(10)
            assert not any(map(task_states.should_run, web_tasks(cluster)))
            plan = await ask(cluster, dry_run=True)
            assert ([*plan.moves], [each.count for each in plan.staying]) == ([], [3])

    run(scenario())


def test_team_members_move_only_what_they_may_change() -> None:
    """A team member neither sees nor moves other owners' stacks."""

    async def scenario() -> None:
        async with crowded(stack(service("web", 3, stack="blog"), name="blog"), stack(service("web", 3))) as cluster:
            await cluster.set_team()
            calling_as(TEAM_MEMBER, "Control/Rebalance")
            for name in ("blog", "blog_web"):
                with pytest.raises(NotFound):
                    await ask(cluster, name)
            plan = await ask(cluster)
            assert {each.service_name for each in plan.moves} == {"shop_web"}
            assert not plan.staying
            await asyncio.sleep(5)
            assert Counter(cluster.running().values()) == {"node0": 4, "node1": 1, "node2": 1}

    run(scenario())


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        (VOLUME, "local volume data"),
        (VOLUME.replace('"data"', '"data-{{.Node.ID}}"'), "local volume"),
        (VOLUME + "task {placement {ignore_volume_location: true}}", "local volume data"),
        (BIND % "/srv/www", "bind mount /srv/www"),
        (BIND % "/etc/localtime", ""),
        (NFS, "twice"),
        (NFS + START_FIRST, ""),
        ("task {disconnect_grace_ms: 9000}", "twice"),
        ("mode {replicated {replicas: 1}} update {order: UPDATE_ORDER_STOP_FIRST}", "twice"),
        ('task {networks {ipv4_address: "10.0.0.9"}}', "static address"),
        ("task {restart {condition: RESTART_CONDITION_NONE}}", "restart policy"),
        ("task {standalone {}}", "standalone"),
        ("mode {global {}}", "global"),
        ("mode {replicated_job {}}", "job"),
    ],
)
def test_what_cannot_move_says_why(fields: str, reason: str) -> None:
    """A service stays if a second task elsewhere would lack its data, or do harm."""
    found = service_obstacle(Service(spec=text_format.Merge(fields, service("web", 3))))
    assert reason in found if reason else not found


async def storm(seed: int) -> None:
    rng = random.Random(seed)
    web = service("web", 7, memory_mib=rng.choice((0, 64)))
    web.update.monitor_ms, web.update.delay_ms = rng.choice((100, 3000)), rng.choice((0, 1000))
    async with crowded(stack(web, service("db", 1), service("worker", 3)), seed=seed) as cluster:
        cluster.behaviour.fail_starting = rng.choice((0.0, 0.1))
        cluster.behaviour.crash_each_s = rng.choice((0.0, 20.0, 5.0))
        for _ in range(10):
            with suppress(OrchError, StoreError, ProposalError):
                await ask(cluster)
                await asyncio.sleep(rng.choice((0.0, 0.1, 0.3, 2.0)))
                await random_event(cluster, rng)
            await asyncio.sleep(rng.choice((0.01, 2.0, 20.0)))
        cluster.behaviour.fail_starting = cluster.behaviour.crash_each_s = 0.0
        for agent in cluster.agents:
            agent.connected = True
        await set_drained(cluster, drained=False)
        for _ in range(2):
            await asyncio.sleep(40)
            await cluster.converge(within_s=200)
            assert not any(map(rebalance_moves.is_moving, cluster.store.all(Task)))
            plan = await ask(cluster)
        assert not plan.moves
        for each in cluster.store.all(Service):
            live = [
                task.node_id for task in cluster.store.find(Task, service_id=each.id) if task_states.should_run(task)
            ]
            counts = [live.count(agent.node_id) for agent in cluster.agents]
            assert max(counts) - min(counts) <= 1, (seed, counts)


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 8))])
def test_rebalancing_under_faults(seed: int) -> None:
    """Leader kills, node failures, crashes, drains and deploys leave no move stuck, and a final rebalance works."""
    run(storm(seed))
