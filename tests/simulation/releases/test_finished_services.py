"""A service that is written as for Compose, without a restart policy, is finished when it exits with code 0."""

import asyncio

import pytest

from orch_manager.state import task_states
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import CHANGE_KIND_NONE, ApplyStackRequest, ObjectChange
from orch_proto.objects_pb2 import Node, Task
from support.compose.loading import load
from support.simulation.shop_harness import Cluster, deployed, roll_back
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow


def request(text: str) -> ApplyStackRequest:
    loaded = load(text)
    return ApplyStackRequest(spec=loaded.spec, may_finish=loaded.may_finish)


def file(keys: str = "") -> ApplyStackRequest:
    return request(f"services: {{web: {{image: x, {keys}}}}}")


def as_sent_by_0_2_0(keys: str = "") -> ApplyStackRequest:
    return ApplyStackRequest(spec=file(keys).spec)


async def deploy(cluster: Cluster, *requests: ApplyStackRequest) -> None:
    for each in requests:
        await cluster.manager.control.stacks.apply(each)
        await asyncio.sleep(15)


async def is_restarted(cluster: Cluster) -> bool:
    """Lets the service exit with code 0, and returns whether it runs again."""
    assert cluster.running()
    for agent in cluster.agents:
        agent.end_programs(task_states.COMPLETE)
    await asyncio.sleep(15)
    return bool(cluster.running())


async def planned(cluster: Cluster, desired: ApplyStackRequest) -> ObjectChange:
    plan = await cluster.manager.control.stacks.plan(desired)
    return next(change for change in plan.changes if change.kind == types.OBJECT_KIND_SERVICE)


@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        ([file()], False),
        ([file("restart: always")], True),
        ([file("deploy: {replicas: 1}")], True),
        ([file("ports: ['80:80']")], True),
        ([file(), file("ports: ['80:80']")], True),
        ([file(), file("restart: always")], True),
        ([file("ports: ['80:80']"), file()], False),
        ([as_sent_by_0_2_0("restart: always"), file()], False),
        ([as_sent_by_0_2_0(), file("environment: {A: b}")], True),
    ],
)
def test_the_file_decides_whether_a_clean_exit_is_final(requests: list[ApplyStackRequest], *, expected: bool) -> None:
    """Only a service without `restart`, `deploy` and ports finishes, and an existing service keeps its policy."""

    async def scenario() -> None:
        async with deployed() as cluster:
            await deploy(cluster, *requests)
            assert await is_restarted(cluster) == expected

    run(scenario())


def test_the_first_deploy_after_an_upgrade_changes_nothing() -> None:
    """The plan says how to get the new behaviour."""

    async def scenario() -> None:
        async with deployed() as cluster:
            await deploy(cluster, as_sent_by_0_2_0())
            change = await planned(cluster, file())
            assert change.change == CHANGE_KIND_NONE
            assert "add `restart: on-failure`" in change.compose_differences[0]
            await deploy(cluster, file("restart: on-failure"))
            assert not await is_restarted(cluster)

    run(scenario())


def test_a_finished_service_stays_finished() -> None:
    """A new leader and an unchanged deploy do not run it again, and a service that depends on it starts."""

    async def scenario() -> None:
        async with deployed() as cluster:
            await deploy(cluster, file())
            assert not await is_restarted(cluster)
            await cluster.stop()
            await cluster.start()
            await asyncio.sleep(15)
            assert "orch service restart shop_web" in (await planned(cluster, file())).compose_differences[0]
            await deploy(cluster, request("services: {web: {image: x}, app: {image: x, depends_on: [web]}}"))
            (task_id,) = cluster.running()
            assert cluster.store.find(Task, service_id=cluster.web.id)[0].id != task_id

    run(scenario())


def test_a_finished_service_stays_finished_when_its_node_is_removed() -> None:
    """The record of its completion must outlive the node."""

    async def scenario() -> None:
        async with deployed() as cluster:
            await deploy(cluster, file())
            (node_id,) = cluster.running().values()
            assert not await is_restarted(cluster)
            await cluster.store.update(lambda transaction: transaction.delete(Node, node_id), reason="remove")
            await asyncio.sleep(3600)
            assert not cluster.running()

    run(scenario())


def test_the_plan_does_not_say_that_a_job_stays_finished() -> None:
    """Every deploy runs a job again, even if a rollback has marked the job as completed."""

    async def scenario() -> None:
        async with deployed() as cluster:
            job = file("deploy: {mode: replicated-job}")
            for release in (job, file("deploy: {mode: replicated-job}, environment: {A: b}")):
                await deploy(cluster, release)
                assert not await is_restarted(cluster)
            await roll_back(cluster)
            job.images_to_build.append("x")
            change = await planned(cluster, job)
            assert [field.path for field in change.fields] == ["job run"]
            assert "only if it has changed" not in " ".join(change.compose_differences)

    run(scenario())
