"""A deploy names the changes that it undoes, if they were made outside the stack file."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from orch_manager.state.objects import copy_spec
from orch_proto import defaults
from orch_proto.control_pb2 import ApplyStackRequest, RemoveRequest, Spec, StackEdit, UpdateRequest
from orch_proto.objects_pb2 import Stack
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from support.simulation.cluster import service, stack
from support.simulation.shop_harness import Cluster, deployed
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow


def file(*env: str, replicas: int = 1) -> StackSpec:
    web = service("web", replicas)
    web.task.container.env.extend(env)
    return stack(web, service("other", 1))


def with_payments_on(scenario: Callable[[Cluster], Awaitable[None]]) -> Callable[[], None]:
    async def whole() -> None:
        async with deployed(file("PAYMENTS=on")) as cluster:
            await scenario(cluster)

    return lambda: run(whole())


async def set_env(cluster: Cluster, *env: str) -> None:
    spec = copy_spec(cluster.web.spec)
    spec.task.container.env[:] = env
    request = UpdateRequest(kind=OBJECT_KIND_SERVICE, id="shop_web", spec=Spec(service=spec))
    await cluster.manager.control.objects.update(request)


async def undone(cluster: Cluster, spec: StackSpec, *, author: str = "bob", in_editor: bool = False) -> list[str]:
    """Deploys a stack, and returns the warnings about what that undoes. The plan must have the same warnings."""
    request = ApplyStackRequest(spec=spec, author=author)
    if in_editor:
        release = cluster.store.find(Stack, name="shop")[0].current.number
        request.edit.CopyFrom(StackEdit(release=release, current_release=release, changes_files=True))
    plan = await cluster.manager.control.stacks.plan(request)
    response = await cluster.manager.control.stacks.apply(request)
    assert plan.warnings == response.warnings
    return [text for text in response.warnings if "undoes" in text]


@with_payments_on
async def test_a_deploy_names_what_it_undoes_once(cluster: Cluster) -> None:
    """It names neither the value nor a setting that only the file changes, however many releases lie in between."""
    await set_env(cluster, "PAYMENTS=hunter2")
    for replicas in range(2, defaults.STACK_HISTORY + 4):
        await cluster.scale("shop_web", replicas)
    variable, count = await undone(cluster, file("PAYMENTS=on", "RELEASE=2"))
    assert "shop_web" in variable
    assert variable.endswith(": environment.PAYMENTS")
    assert count.endswith(": deploy.replicas")
    assert not await undone(cluster, file("PAYMENTS=later"))


@with_payments_on
async def test_a_change_that_the_file_has_adopted_is_forgotten(cluster: Cluster) -> None:
    """This holds even though the deploy that adopts it changes nothing."""
    await set_env(cluster, "PAYMENTS=off")
    assert not await undone(cluster, file("PAYMENTS=off"))
    assert not await undone(cluster, file("PAYMENTS=on"))


@with_payments_on
async def test_a_change_that_was_taken_back_is_forgotten(cluster: Cluster) -> None:
    """Only the file changes the count then."""
    await cluster.scale("shop_web", 2)
    await cluster.scale("shop_web", 1)
    assert not await undone(cluster, file("PAYMENTS=on", replicas=3))


@with_payments_on
async def test_a_deploy_from_the_editor_is_a_manual_change(cluster: Cluster) -> None:
    """It also keeps the earlier manual changes, because an edit keeps the replica counts."""
    await cluster.scale("shop_web", 2)
    for value in ("maybe", "off"):
        assert not await undone(cluster, file(f"PAYMENTS={value}", replicas=2), author="alice", in_editor=True)
    count, variable = await undone(cluster, file("PAYMENTS=on"))
    assert count.endswith(": deploy.replicas")
    assert "that alice made to shop_web" in variable


@with_payments_on
async def test_a_deploy_names_a_removal_that_it_undoes(cluster: Cluster) -> None:
    """The service may have been removed to stop it from doing harm."""
    await cluster.manager.control.objects.remove(RemoveRequest(kind=OBJECT_KIND_SERVICE, reference="shop_web"))
    await asyncio.sleep(15)
    (removal,) = await undone(cluster, file("PAYMENTS=on"))
    assert removal.endswith(": removing the service")
