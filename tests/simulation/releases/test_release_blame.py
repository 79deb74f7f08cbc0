"""A failed release is put down to the service that has failed, not to those that it blocks."""

import asyncio

import pytest

from orch import Notice
from orch_model.status.problem import Repair, RepairKind
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import ROLLOUT_PHASE_ROLLED_BACK, ROLLOUT_PHASE_SUCCEEDED, Stack
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY, RESTART_CONDITION_NONE
from support.simulation.client_harness import client
from support.simulation.cluster import service, stack
from support.simulation.pod_harness import member
from support.simulation.reports import problems
from support.simulation.shop_harness import deployed
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow


def pod(broken: str = "") -> StackSpec:
    members = member("web"), member("side", "web")
    for spec in members:
        spec.update.max_failure_ratio = 0
        if spec.annotations.name == broken:
            spec.task.container.env.append("BROKEN=1")
    return stack(*members)


@pytest.mark.parametrize("broken", ["shop_web", "shop_side"])
def test_an_atomic_release_names_the_member_that_has_crashed(broken: str) -> None:
    async def scenario() -> None:
        async with deployed(pod()) as cluster:
            await asyncio.sleep(6)
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.manager.control.stacks.apply(ApplyStackRequest(spec=pod(broken), atomic_timeout_ms=60_000))
            await asyncio.sleep(10)
            failure = cluster.store.all(Stack)[0].history[0].atomic.failure
            assert failure.service == broken
            assert failure.task_id
            await asyncio.sleep(60)
            (problem,) = problems(cluster).values()  # nobody may have watched the deploy
            assert (problem.summary, problem.cause.partition(":")[0]) == ("was rolled back from release 2", broken)
            await cluster.apply(pod())
            await cluster.apply(stack(member("web")))
            await asyncio.sleep(60)
            assert not problems(cluster)

    run(scenario())


@pytest.mark.parametrize("broken", ["shop_web", "shop_side"])
def test_a_paused_pod_has_one_cause(broken: str) -> None:
    async def scenario() -> None:
        async with deployed(pod()) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.apply(pod(broken))
            await asyncio.sleep(10)
            assert [each.name for each in problems(cluster).values() if not each.caused_by] == [broken]

    run(scenario())


@pytest.mark.parametrize("name", ["app", "web"])
def test_a_failed_migration_blocks_only_the_update(name: str) -> None:
    async def scenario() -> None:
        async with deployed(stack(service(name, 1))) as cluster:
            await asyncio.sleep(6)
            cluster.behaviour.broken_env = "BROKEN=1"
            web, migrate = service(name, 1), service("migrate", 1)
            web.task.container.env.append("V=2")
            web.depends_on.add(
                service="shop_migrate", required=True, condition=DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY
            )
            migrate.task.container.env.append("BROKEN=1")
            migrate.task.restart.condition = RESTART_CONDITION_NONE
            await cluster.apply(stack(web, migrate))
            await asyncio.sleep(10)
            found = problems(cluster)
            assert "shop_migrate" in found["stack/shop/deploy"].cause
            assert found[f"service/shop_{name}/dependency"].summary.startswith("has an update that waits")

    run(scenario())


def test_a_rollback_that_strands_a_dependant_ends_the_release() -> None:
    def release(broken: str = "") -> StackSpec:
        front = member("front")
        front.task.container.env.append(f"V={broken}")
        front.depends_on.add(service="shop_web", required=True)
        return stack(*pod(broken).services, front)

    async def scenario() -> None:
        async with deployed(release()) as cluster:
            await asyncio.sleep(6)
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.apply(release("shop_web"))
            await asyncio.sleep(5)
            await client(cluster).services.rollback("shop_web")
            await asyncio.sleep(10)
            assert cluster.store.all(Stack)[0].current.phase == ROLLOUT_PHASE_ROLLED_BACK
            assert [each.command for each in problems(cluster).values()] == ["orch rollback shop"]
            assert [each.repair for each in problems(cluster).values()] == [Repair(RepairKind.ROLL_BACK_STACK, "shop")]
            assert (await client(cluster).stacks.rollback("shop")).restored_release == 1
            await asyncio.sleep(10)
            assert cluster.store.all(Stack)[0].current.phase == ROLLOUT_PHASE_SUCCEEDED
            assert not problems(cluster)

    run(scenario())


def test_a_container_like_a_failing_release_says_so() -> None:
    """A user who opens a console expects the revision that serves."""

    async def scenario() -> None:
        async with deployed(pod()) as cluster:
            await asyncio.sleep(6)
            notices: list[Notice] = []
            connected = client(cluster)
            connected.containers._connection.on_notice = notices.append
            await connected.containers.like("shop_web")
            assert not notices
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.apply(pod("shop_web"))
            await connected.containers.like("shop_web")
            assert "not stable yet" in notices[0].what
            assert "rollback" not in notices[0].advice, "nothing has failed yet"
            await asyncio.sleep(10)
            await connected.containers.like("shop_web")
            assert "orch rollback shop_web" in notices[1].advice

    run(scenario())
