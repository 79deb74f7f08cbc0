"""The plans of scaling, restarts, rollbacks and drains predict what then happens, and write nothing."""

import asyncio
from collections import Counter

import pytest

from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_model.volumes.drivers import REDACTED
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ApplyStackRequest, ScaleServicesRequest, ServiceScale, Spec, UpdateRequest
from orch_proto.objects_pb2 import Node, Secret, Task, Volume
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_AVAILABILITY_DRAIN, NodeAvailability
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OutOfDate
from support.simulation.shop_harness import (
    GLOBAL,
    LARGE,
    ONE_PER_NODE,
    START_FIRST,
    V2,
    Cluster,
    deployed,
    shop,
    with_extras,
)
from support.simulation.virtual_time import run


def scaling(replicas: int, version_index: int = 0) -> ScaleServicesRequest:
    scale = ServiceScale(service="shop_web", replicas=replicas, version_index=version_index)
    return ScaleServicesRequest(scales=[scale])


def on_web(**fields: bool) -> UpdateRequest:
    return UpdateRequest(kind=types.OBJECT_KIND_SERVICE, id="shop_web", **fields)  # type: ignore[arg-type]


def availability(cluster: Cluster, value: NodeAvailability.ValueType) -> UpdateRequest:
    spec = copy_of(cluster.store.get(Node, "node1") or Node()).spec
    spec.availability = value
    return UpdateRequest(kind=types.OBJECT_KIND_NODE, id="node1", spec=Spec(node=spec))


def slots(cluster: Cluster) -> dict[int, str]:
    return {task.slot: task.node_id for task in cluster.store.all(Task) if task.status.state == task_states.RUNNING}


@pytest.mark.parametrize("replicas", [1, 3, 5])
def test_the_plan_of_a_scale_comes_true(replicas: int) -> None:
    async def scenario() -> None:
        async with deployed(shop(ONE_PER_NODE)) as cluster:
            objects, before, index = cluster.manager.control.objects, slots(cluster), cluster.store.index
            plans = (await objects.plan_scale(scaling(replicas))).placements
            assert cluster.store.index == index
            await objects.scale(scaling(replicas))
            await asyncio.sleep(15)
            gone = {slot: node for slot, node in before.items() if slot not in slots(cluster)}
            assert {task.slot: task.node for plan in plans for task in plan.leaving} == gone
            waiting = [task.status.message for task in cluster.store.all(Task) if task.status.unschedulable]
            assert waiting == [plan.explanation for plan in plans for _ in range(plan.unplaced)]
            assert (len(gone), len(waiting)) == (max(3 - replicas, 0), max(replicas - 3, 0))

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["", START_FIRST, LARGE, LARGE + START_FIRST, GLOBAL])
def test_the_plans_of_a_drain_and_of_its_end_come_true(settings: str) -> None:
    async def scenario() -> None:
        async with deployed(shop(settings)) as cluster:
            objects = cluster.manager.control.objects
            for value in (NODE_AVAILABILITY_DRAIN, NODE_AVAILABILITY_ACTIVE):
                before, request = cluster.running(), availability(cluster, value)
                plans = (await objects.plan_update(request)).placements
                await objects.update(request)
                await asyncio.sleep(30)
                started = Counter(node for key, node in cluster.running().items() if key not in before)
                assert {node: count for plan in plans for node, count in plan.by_node.items()} == started
                if value == NODE_AVAILABILITY_DRAIN:
                    (task,) = plans[0].leaving
                    assert (task.node, task.is_replaced) == ("node1", settings != GLOBAL)
                    assert (task.new_node, plans[0].unplaced) == (next(iter(started), ""), LARGE in settings)

    run(scenario())


def test_restarts_and_rollbacks_are_planned_with_the_errors_of_the_real_thing() -> None:
    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            objects = cluster.manager.control.objects
            assert (await objects.plan_update(on_web(restart=True))).placements[0].replaced == 3
            for request in (on_web(rollback=True), on_web(resume=True)):
                with pytest.raises(FailedPrecondition):
                    await objects.plan_update(request)
            with pytest.raises(InvalidArgument):
                await objects.plan_update(on_web())
            await cluster.deploy(shop(V2))
            plan = await objects.plan_update(on_web(rollback=True))
            assert (len(plan.changes[0].fields), plan.placements[0].replaced) == (1, 3)

    run(scenario())


def test_scaling_a_paused_update_replaces_nothing_until_it_resumes() -> None:
    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            objects = cluster.manager.control.objects
            await cluster.deploy(shop(V2 + " update {parallelism: 1 delay_ms: 600000}"))
            await objects.update(on_web(pause=True))
            (scale,) = (await objects.plan_scale(scaling(4))).placements
            assert (scale.placed, scale.replaced) == (1, 0)
            assert (await objects.plan_update(on_web(resume=True))).placements[0].replaced == 2

    run(scenario())


def test_conditional_writes_refuse_what_has_changed() -> None:
    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            control, index = cluster.manager.control, cluster.web.meta.version_index
            await control.objects.scale(scaling(4, index))
            pause = on_web(pause=True)
            pause.version_index = index
            for write in (
                control.objects.scale(scaling(5, index)),
                control.objects.update(pause),
                control.stacks.apply(ApplyStackRequest(spec=shop(), if_absent=True)),
            ):
                with pytest.raises(OutOfDate):
                    await write

    run(scenario())


def test_a_deploy_keeps_stored_contents_and_passwords() -> None:
    async def scenario() -> None:
        calling_as(Caller(CallerKind.LOCAL))
        spec = with_extras(b"one")
        volume = spec.volumes.add(driver_options={"type": "cifs", "device": "//nas/a", "o": "password=hunter2"})
        volume.annotations.name = "shop_files"
        async with deployed(spec) as cluster:
            stacks = cluster.manager.control.stacks
            spec.secrets[0].ClearField("data")
            volume.driver_options["o"] = f"password={REDACTED}"
            with pytest.raises(InvalidArgument, match="no content"):
                await stacks.apply(ApplyStackRequest(spec=spec))
            spec.kept_secrets.extend(["key", "other"])
            assert (await stacks.apply(ApplyStackRequest(spec=spec))).release == 1
            assert [item.spec.data for item in cluster.store.all(Secret)] == [b"one"]
            assert cluster.store.all(Volume)[0].spec.driver_options["o"] == "password=hunter2"
            spec.secrets.add().annotations.name = "other"
            with pytest.raises(FailedPrecondition, match="secret other has no stored content"):
                await stacks.apply(ApplyStackRequest(spec=spec))

    run(scenario())
