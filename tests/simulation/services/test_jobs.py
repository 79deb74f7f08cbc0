"""Jobs and generic resources on a whole manager with simulated agents, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable

from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_model.generic_resources import parse_offers
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import Cluster, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_AVAILABILITY_DRAIN
from orch_proto.types_pb2 import DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY, RESTART_CONDITION_NONE
from support.simulation.cluster import service, stack
from support.simulation.job_harness import JobCluster, job
from support.simulation.virtual_time import run


def simulated(scenario: Callable[[JobCluster], Awaitable[None]]) -> Callable[[], None]:
    """Makes a test of a scenario on two nodes, of which node0 offers generic resources."""

    async def main() -> None:
        cluster = JobCluster(1, nodes=2)
        cluster.agents[0].description.resources.generic.extend(parse_offers(["gpu=a", "gpu=b", "licence=5"]))
        await cluster.start()
        try:
            await asyncio.sleep(1)
            await scenario(cluster)
            assert not cluster.invariants.broken
        finally:
            await cluster.finish()

    return lambda: run(main())


@simulated
async def test_completions_and_concurrency(cluster: JobCluster) -> None:
    """Every slot completes once, within the concurrency limit, across failures and a manager restart."""
    await cluster.deploy(job(3, max_concurrent=2))
    await cluster.end_programs(task_states.FAILED)
    assert cluster.status() == "2/2 (0/3 completed)"
    await cluster.end_programs()
    await cluster.stop()
    await cluster.start()
    await asyncio.sleep(2)
    assert cluster.status() == "1/1 (2/3 completed)"
    await cluster.end_programs()
    assert cluster.status() == "0/0 (3/3 completed)"
    assert sorted(task.slot for task in cluster.store.all(Task)) == [1, 1, 2, 2, 3]


@simulated
async def test_permanent_failure(cluster: JobCluster) -> None:
    """A slot that used up max_attempts stays failed after the window has passed, until the next deploy."""
    spec = job(1)
    spec.task.restart.max_attempts, spec.task.restart.window_ms = 1, 5000
    await cluster.deploy(spec)
    await cluster.end_programs(task_states.FAILED)
    await cluster.end_programs(task_states.FAILED)
    await asyncio.sleep(5)
    await cluster.set_availability("node1", NODE_AVAILABILITY_DRAIN)
    assert cluster.status() == "0/0 (0/1 completed, 1 failed)"
    await cluster.deploy(spec)
    assert cluster.status() == "1/1 (0/1 completed)"


@simulated
async def test_new_runs(cluster: JobCluster) -> None:
    """A deploy or a scale starts a new run; only an unchanged job that is under way is left alone."""
    await cluster.deploy(job(2))
    await cluster.deploy(job(2))
    assert [task.job_iteration for task in cluster.running()] == [1, 1]
    await cluster.end_programs()
    await cluster.deploy(job(2))
    assert [task.job_iteration for task in cluster.running()] == [2, 2]
    await cluster.scale("shop_job", 1)
    await asyncio.sleep(2)
    assert [task.job_iteration for task in cluster.running()] == [3]


@simulated
async def test_global_job_follows_nodes(cluster: JobCluster) -> None:
    """A global job completes once per node, also on one that becomes eligible later."""
    await cluster.deploy(job(None))
    await cluster.set_availability("node1", NODE_AVAILABILITY_DRAIN)
    await cluster.end_programs()
    await cluster.set_availability("node0", NODE_AVAILABILITY_DRAIN)
    assert cluster.status() == "0/0 (1/1 completed)"
    for node_id in ("node0", "node1"):
        await cluster.set_availability(node_id, NODE_AVAILABILITY_ACTIVE)
    assert [task.node_id for task in cluster.running()] == ["node1"]


@simulated
async def test_interrupted_without_restarts(cluster: JobCluster) -> None:
    """With the restart condition none, an interrupted task fails its slot instead of running twice."""
    spec = job(2)
    spec.task.restart.condition = RESTART_CONDITION_NONE
    await cluster.deploy(spec)
    await cluster.set_availability("node1", NODE_AVAILABILITY_DRAIN)
    assert cluster.status() == "1/1 (0/2 completed, 1 failed)"


@simulated
async def test_late_completion(cluster: JobCluster) -> None:
    """A completion that a returning node reports stops the replacement, and survives a task history of 0."""

    def keep_no_history(transaction: Transaction) -> None:
        edited = transaction.edit(Cluster, "cluster")
        edited.spec.orchestration.task_history_limit = 0
        transaction.update(edited)

    await cluster.store.update(keep_no_history, reason="test")
    await cluster.deploy(job(1))
    cluster.agents[0].connected = False
    await asyncio.sleep(25)
    assert cluster.agents[1].running()
    cluster.agents[0].end_programs(task_states.COMPLETE)
    cluster.agents[0].connected = True
    await asyncio.sleep(3)
    assert cluster.status() == "0/0 (1/1 completed)"
    assert not cluster.running()


@simulated
async def test_depends_on(cluster: JobCluster) -> None:
    """A service that depends on a job's completion waits for all of its slots."""
    web = service("web", 1)
    web.depends_on.add(service="shop_job", condition=DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY, required=True)
    await cluster.deploy(job(2, max_concurrent=1), web)
    await cluster.end_programs()
    assert cluster.status("shop_web") == "0/1 (waits for shop_job to complete (1 of 2))"
    await cluster.end_programs()
    assert cluster.status("shop_web") == "1/1"


@simulated
async def test_without_managers(cluster: JobCluster) -> None:
    """On its own, a node starts no task of a job: the leader would repeat an attempt that it was never notified of."""
    replicated = job(2)
    replicated.annotations.name = "shop_replicated"
    await cluster.deploy(job(None), replicated)
    await cluster.stop()
    cluster.agents[0].end_programs(task_states.COMPLETE)
    cluster.agents[1].end_programs(task_states.FAILED)
    await asyncio.sleep(20)
    running = [len(agent.running()) for agent in cluster.agents]
    await cluster.start()
    await asyncio.sleep(3)
    assert running == [0, 0]
    assert cluster.status() == cluster.status("shop_replicated") == "1/1 (1/2 completed)"


@simulated
async def test_generic_resources(cluster: JobCluster) -> None:
    """No generic resource is assigned twice, also by a new leader; a waiting task gets what another releases."""
    spec = job(3)
    spec.task.resources.reservations.generic.extend(parse_offers(["gpu=1", "licence=2"]))
    await cluster.deploy(spec)
    await cluster.stop()
    await cluster.start()
    await asyncio.sleep(2)
    assert sorted(task.assigned_resources[0].named for task in cluster.running()) == ["a", "b"]
    assert any("insufficient gpu on 1 node" in task.status.message for task in cluster.store.all(Task))
    await cluster.end_programs()
    assert [list(task.assigned_resources) for task in cluster.running()] == [parse_offers(["gpu=a", "licence=2"])]


@simulated
async def test_plan(cluster: JobCluster) -> None:
    """A plan places all tasks of a new run, including those that wait for earlier ones to complete."""
    await cluster.deploy(job(1))
    for gpus, expected in ((1, (1, 5, 0)), (3, (1, 0, 5))):
        spec = job(5, max_concurrent=3)
        spec.task.resources.reservations.generic.add(kind="gpu", discrete=gpus)
        (plan,) = (await cluster.manager.control.stacks.plan(ApplyStackRequest(spec=stack(spec)))).placements
        assert (plan.stopped, plan.placed, plan.unplaced) == expected


@simulated
async def test_a_retried_deploy_does_not_repeat_a_job(cluster: JobCluster) -> None:
    """A client that lost the response sends its request again. Only a new request starts a new run."""
    for request_id, completions in (("create", 1), ("unchanged", 1), ("changed", 2)):
        request = ApplyStackRequest(spec=stack(job(completions, completions)), request_id=request_id)
        for expected in (completions, 0):
            await cluster.manager.control.stacks.apply(request)
            await asyncio.sleep(2)
            assert len(cluster.running()) == expected
            await cluster.end_programs()
