"""No rollback returns to a revision that an earlier rollback has abandoned, unless the user asks for it."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from orch_proto.control_pb2 import ApplyStackRequest, Spec
from orch_proto.objects_pb2 import Service, Stack
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_rpc.errors import FailedPrecondition
from support.simulation.cluster import service
from support.simulation.reports import problems
from support.simulation.shop_harness import (
    BROKEN,
    LABEL,
    ROLL_BACK,
    V2,
    V3,
    Cluster,
    deployed,
    environment,
    request,
    roll_back,
    shop,
)
from support.simulation.virtual_time import run

Rollback = Callable[[Cluster], Awaitable[object]]
KINDS: dict[str, Rollback] = {"stack": roll_back, "service": Cluster.roll_back}


def rolled_back_releases(cluster: Cluster) -> set[int]:
    (stack,) = cluster.store.all(Stack)
    return {each.number for each in (stack.current, *stack.history) if each.is_undone}


def with_worker(spec: StackSpec) -> StackSpec:
    spec.services.append(service("worker", 1))
    return spec


@pytest.mark.slow
@pytest.mark.parametrize("second", KINDS)
@pytest.mark.parametrize("first", KINDS)
def test_a_second_rollback_is_refused(first: str, second: str) -> None:
    """That holds for every order of the two kinds, and after a later change that starts no rollout."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2), shop(V3), shop(V3 + LABEL)) as cluster:
            await KINDS[first](cluster)
            assert rolled_back_releases(cluster) == {3, 4}
            with pytest.raises(FailedPrecondition, match="rolled back"):
                await KINDS[second](cluster)
            await cluster.deploy(shop(V2 + 'annotations {labels {key: "c" value: "d"}}'))
            with pytest.raises(FailedPrecondition, match="rolled back"):
                await KINDS[second](cluster)
            assert environment(cluster) == ["V=2"]

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("way", ["--to", "force", "deploy"])
def test_the_user_can_ask_for_a_rolled_back_revision(way: str) -> None:
    """It then counts like any other revision, so the rollback of the next release returns to it."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2)) as cluster:
            await roll_back(cluster)
            if way == "--to":
                await roll_back(cluster, 2)
            elif way == "force":
                await request(cluster, rollback=True, force=True)
            else:
                await cluster.deploy(shop(V2))
            assert environment(cluster) == ["V=2"]
            await cluster.deploy(shop(V3))
            await roll_back(cluster)
            assert environment(cluster) == ["V=2"]

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("first", KINDS)
def test_an_atomic_deploy_during_a_rollback_does_not_fall_back_to_the_abandoned_release(first: str) -> None:
    """The rollback has not succeeded yet, so the abandoned release is the newest one that has."""

    async def scenario() -> None:
        async with deployed(shop(V2), shop(V3)) as cluster:
            cluster.behaviour.broken_env = "V=2"
            await KINDS[first](cluster)
            atomic = ApplyStackRequest(spec=shop(BROKEN), atomic_timeout_ms=60_000)
            assert (await cluster.manager.control.stacks.apply(atomic)).last_successful_release == 1

    run(scenario())


@pytest.mark.slow
def test_the_failure_action_does_not_return_to_a_revision_that_is_being_rolled_back() -> None:
    """The next deploy comes before the service's rollback has ended, and fails."""

    async def scenario() -> None:
        async with deployed(shop(V2), shop(V3)) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await request(cluster, rollback=True, wait_s=0)
            await cluster.deploy(shop(BROKEN + ROLL_BACK))
            await cluster.converge()
            assert environment(cluster) == ["V=2"]

    run(scenario())


@pytest.mark.slow
def test_an_automatic_rollback_marks_the_earlier_releases_with_the_same_revision() -> None:
    """Release 1 worked at the time, but its revision has failed since."""

    async def scenario() -> None:
        async with deployed(shop(V2 + ROLL_BACK), shop(V3)) as cluster:
            cluster.behaviour.broken_env = "V=2"
            await cluster.deploy(shop(V2 + ROLL_BACK))
            assert rolled_back_releases(cluster) == {1, 3}
            await roll_back(cluster)
            await cluster.deploy(shop(V3 + LABEL))
            with pytest.raises(FailedPrecondition, match="release 1 has been rolled back before"):
                await roll_back(cluster)

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("is_atomic", [False, True])
def test_the_warning_about_a_rollback_outlasts_the_update_of_another_service(*, is_atomic: bool) -> None:
    """Only the next deploy, or an update of the service itself, ends it."""

    def is_reported(cluster: Cluster) -> bool:
        return any("was rolled back" in each.summary for each in problems(cluster).values())

    async def scenario() -> None:
        async with deployed(with_worker(shop())) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            deploy = ApplyStackRequest(spec=with_worker(shop(BROKEN + ROLL_BACK)), atomic_timeout_ms=60_000 * is_atomic)
            await cluster.manager.control.stacks.apply(deploy)
            await asyncio.sleep(30)
            assert is_reported(cluster)
            for name, expected in (("shop_worker", True), ("shop_web", False)):
                spec = ServiceSpec()
                spec.CopyFrom(cluster.store.find(Service, name=name)[0].spec)
                spec.task.container.env.append("OTHER=1")
                await request(cluster, name, spec=Spec(service=spec))
                assert is_reported(cluster) == expected

    run(scenario())
