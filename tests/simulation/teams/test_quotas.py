"""Quotas on a whole manager with simulated agents, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_model.volumes.drivers import ANONYMOUS_LABEL
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import (
    ApplyStackRequest,
    CallNodesRequest,
    CreateRequest,
    RemoveRequest,
    Spec,
    UpdateRequest,
)
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from orch_rpc.errors import FailedPrecondition, InvalidArgument, PolicyRefusal
from support.simulation.cluster import MIB, SimulatedCluster, service, stack
from support.simulation.virtual_time import run


def sized(replicas: int, memory_mib: int, name: str = "web") -> ServiceSpec:
    spec = service(name, replicas)
    spec.task.resources.limits.memory_bytes = memory_mib * MIB
    return spec


class QuotaCluster(SimulatedCluster):
    async def update(self, kind: types.ObjectKind.ValueType, name: str, **fields: Any) -> None:
        await self.manager.control.Update(UpdateRequest(kind=kind, id=name, **fields), None)

    async def settled(self, state: types.TaskState.ValueType = task_states.RUNNING) -> list[Task]:
        await asyncio.sleep(10)
        return [task for task in self.store.all(Task) if task.status.state == state]


def simulated(scenario: Callable[[QuotaCluster], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        cluster = QuotaCluster(1)
        await cluster.start()
        try:
            await asyncio.sleep(1)
            await scenario(cluster)
        finally:
            await cluster.finish()

    return lambda: run(main())


@simulated
async def test_every_request_is_checked(cluster: QuotaCluster) -> None:
    """No kind of request or service exceeds a quota, a refusal changes nothing, and other stacks are unaffected."""
    await cluster.set_team(memory_bytes=400 * MIB)
    for memory_mib in (200, 50):
        await cluster.apply(stack(sized(2, memory_mib)))
        await cluster.converge()
    await cluster.settled()
    await cluster.set_team(tasks=2, memory_bytes=100 * MIB)
    everywhere, job, global_job = (sized(0, 10, "other") for _ in range(3))
    getattr(everywhere.mode, "global").SetInParent()
    global_job.mode.global_job.SetInParent()
    job.mode.replicated_job.total_completions = 3
    job.ClearField("update")
    global_job.ClearField("update")
    before = cluster.store.all(Service)
    control = cluster.manager.control
    for request in (
        *(
            cluster.apply(stack(item))
            for item in (sized(3, 10), sized(2, 51), sized(1, 0), everywhere, job, global_job)
        ),
        control.PlanStack(ApplyStackRequest(spec=stack(sized(3, 10))), None),
        control.Create(CreateRequest(spec=Spec(service=sized(1, 10, "other"))), None),
        cluster.scale("shop_web", 3),
        cluster.update(types.OBJECT_KIND_SERVICE, "shop_web", spec=Spec(service=sized(2, 51))),
        cluster.update(types.OBJECT_KIND_SERVICE, "shop_web", rollback=True),
    ):
        with pytest.raises(PolicyRefusal, match="quota of team shop"):
            await request
    assert cluster.store.all(Service) == before
    await cluster.apply(stack(service("web", 5, stack="blog"), name="blog"))
    await cluster.converge()


@simulated
async def test_concurrent_deploys(cluster: QuotaCluster) -> None:
    """Of several simultaneous deploys that each fit alone, only one succeeds."""
    await cluster.set_team(tasks=3)
    deploys = (
        cluster.apply(stack(service("web", 2, stack=name), name=name)) for name in ("shop-1", "shop-2", "shop-3")
    )
    results = await asyncio.gather(*deploys, return_exceptions=True)
    assert sum(isinstance(result, PolicyRefusal) for result in results) == 2
    assert len(await cluster.settled()) == 2


@simulated
async def test_updates_under_a_full_quota(cluster: QuotaCluster) -> None:
    """Updates in either order, and moving memory between replicas, finish when the quota has no spare room."""
    await cluster.set_team(tasks=2, memory_bytes=100 * MIB)
    await cluster.apply(stack(sized(2, 50)))
    await cluster.converge()
    for order in (types.UPDATE_ORDER_STOP_FIRST, types.UPDATE_ORDER_START_FIRST):
        spec = sized(2, 50)
        spec.update.order = order
        spec.task.container.env.append(f"ORDER={order}")
        await cluster.apply(stack(spec))
        await cluster.converge()
    for spec in (sized(1, 100), sized(2, 50), sized(2, 50, "other")):
        await cluster.apply(stack(spec))
        await cluster.converge()


@simulated
async def test_a_growing_global_service(cluster: QuotaCluster) -> None:
    """When more nodes qualify, the extra tasks wait until the quota is raised."""
    await cluster.set_team(tasks=2)
    spec = service("web", 0)
    getattr(spec.mode, "global").SetInParent()
    spec.task.placement.constraints.append("node.labels.web==yes")
    await cluster.apply(stack(spec))
    for node in map(copy_of, cluster.store.all(Node)):
        node.spec.annotations.labels["web"] = "yes"
        await cluster.store.update(lambda transaction: transaction.update(node), reason="test")  # noqa: B023
    (waiting,) = await cluster.settled(task_states.PENDING)
    assert "quota of team shop" in waiting.status.message
    await cluster.set_team(tasks=3)
    await cluster.converge()


@simulated
async def test_a_slow_update_does_not_free_memory(cluster: QuotaCluster) -> None:
    """Memory that old tasks still hold cannot be given to another service, not even by resizing its tasks."""
    await cluster.set_team(memory_bytes=310 * MIB)
    await cluster.apply(stack(sized(3, 100), sized(1, 10, "other")))
    await cluster.converge()
    slow = sized(3, 10)
    slow.task.container.env.append("NEW=1")
    slow.update.parallelism, slow.update.delay_ms = 1, 3_600_000
    with pytest.raises(PolicyRefusal, match="stable revisions keep their higher memory limits"):
        await cluster.apply(stack(slow, sized(1, 280, "other")))
    # A rollback makes the restored revisions stable at once, so only the scheduler can hold their tasks back.
    slow.update.delay_ms = 0
    slow.rollback.parallelism, slow.rollback.delay_ms = 1, 3_600_000
    for web, other_mib in ((slow, 10), (slow, 280), (sized(3, 10), 10), (sized(3, 100), 10)):
        await cluster.apply(stack(web, sized(1, other_mib, "other")))
        await asyncio.sleep(15)
    await cluster.manager.control.stacks.apply(ApplyStackRequest(spec={"name": "shop"}, rollback={"to_release": 3}))
    assert sum(task.spec.resources.limits.memory_bytes for task in await cluster.settled()) <= 310 * MIB
    assert [task.service_name for task in await cluster.settled(task_states.PENDING)] == ["shop_other"]


@simulated
async def test_unusable_quotas_are_refused(cluster: QuotaCluster) -> None:
    """A quota must belong to a valid team and leave room for the existing services."""
    await cluster.apply(stack(service("web", 2)))
    with pytest.raises(InvalidArgument, match="not a valid team name"):
        await cluster.set_team("shop*", tasks=5)
    with pytest.raises(FailedPrecondition, match="2 are needed"):
        await cluster.set_team(tasks=0)
    with pytest.raises(FailedPrecondition, match="shop_web has no memory limit"):
        await cluster.set_team(memory_bytes=MIB)


@simulated
async def test_the_copies_of_a_team_are_bounded(cluster: QuotaCluster) -> None:
    """A task that would create one too many waits and says why. Other stacks are not affected."""
    await cluster.set_team(tasks=10)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(defaults, "QUOTA_VOLUME_COPIES", 1)
        for name in ("shop-1", "shop-2", "blog"):
            spec = service("db", 1, stack=name)
            spec.task.container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source=f"{name}_data", target="/data")
            await cluster.apply(stack(spec, name=name))
            await asyncio.sleep(5)
    (waiting,) = (task for task in cluster.store.all(Task) if not task.node_id)
    assert waiting.service_name == "shop-2_db"
    assert "allows no further volumes" in waiting.status.message


@simulated
async def test_a_label_does_not_hide_a_volume(cluster: QuotaCluster) -> None:
    """A team's named volume counts, even if it has Docker's label for anonymous volumes."""

    async def create(name: str) -> None:
        calling_as(Caller(CallerKind.USER, "lim", user_role=UserRole.DEPLOY, team="shop"), "Control/CallNodes")
        request = CallNodesRequest()
        request.call.volume_create.name, request.call.volume_create.labels[ANONYMOUS_LABEL] = name, ""
        await cluster.manager.control.CallNodes(request, None)

    await cluster.set_team(tasks=10)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(defaults, "QUOTA_VOLUME_COPIES", 1)
        await create("shop_first")
        with pytest.raises(PolicyRefusal, match="allows no further volumes"):
            await create("shop_second")


@simulated
async def test_a_quota_bounds_what_a_team_stores(cluster: QuotaCluster) -> None:
    """No kind of object takes a team past the limit, a plan says so too, and removing something makes room again."""
    await cluster.set_team(tasks=1000)
    control = cluster.manager.control
    is_full = pytest.raises(PolicyRefusal, match="the quota of team shop allows 64 MiB of stacks")

    async def create(**spec: Any) -> None:
        await control.Create(CreateRequest(spec=Spec(**spec)), None)

    async def create_config(number: int) -> None:
        await create(config={"annotations": {"name": f"shop-{number}"}, "data": bytes(1_000_000)})

    fitting = defaults.QUOTA_STORED_BYTES // 1_000_000
    for number in range(fitting):
        await create_config(number)
    with is_full:
        await create_config(fitting)
    with is_full:
        await create(secret={"annotations": {"name": "shop-key"}, "data": bytes(400_000)})
    labels = {f"label{number}": "x" * 4000 for number in range(50)}
    with is_full:
        spec = Spec(config={"annotations": {"name": "shop-0", "labels": labels}})
        await cluster.update(types.OBJECT_KIND_CONFIG, "shop-0", spec=spec)
    # Each task holds a copy of its service's spec.
    many = service("web", 100)
    many.task.container.env.append("VALUE=" + "x" * 4000)
    with is_full:
        await control.PlanStack(ApplyStackRequest(spec=stack(many)), None)
    with is_full:
        await cluster.apply(stack(many))

    await control.Remove(RemoveRequest(kind=types.OBJECT_KIND_CONFIG, reference="shop-0"), None)
    await cluster.apply(stack(many))
    assert len(cluster.store.all(Service)) == 1
