"""CDI devices on a whole manager with simulated agents, in virtual time."""

import asyncio

import pytest

from orch_proto.control_pb2 import CreateRequest
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import (
    RESTART_CONDITION_NONE,
    TASK_STATE_RUNNING,
    UPDATE_ORDER_START_FIRST,
    UPDATE_ORDER_STOP_FIRST,
    UpdateOrder,
)
from support.simulation.cluster import service
from support.simulation.job_harness import JobCluster
from support.simulation.virtual_time import run


@pytest.mark.parametrize("order", [UPDATE_ORDER_START_FIRST, UPDATE_ORDER_STOP_FIRST])
def test_one_gpu_serves_one_task_at_a_time(order: UpdateOrder.ValueType) -> None:
    """An update completes although it needs the old task's GPU, and a new leader does not hand the GPU out again."""

    async def main() -> None:
        cluster = JobCluster(1, nodes=2)
        for name in ("0", "GPU-a"):
            cluster.agents[0].description.devices.add(name=f"nvidia.com/gpu={name}", hardware=["c 195:0"])
        await cluster.start()
        try:
            await asyncio.sleep(1)
            spec = service("train", 1)
            spec.update.order = order
            spec.task.container.device_requests.add(count=1)
            for image in ("train:1", "train:2"):
                spec.task.container.image = image
                await cluster.deploy(spec)
                await asyncio.sleep(30)
                assert [task.spec.container.image for task in cluster.running()] == [image]
            await cluster.stop()
            await cluster.start()
            await asyncio.sleep(2)
            spec.mode.replicated.replicas = 2
            await cluster.deploy(spec)
            assert [task.assigned_devices[0].name for task in cluster.running()] == ["nvidia.com/gpu=0"]
            reasons = "insufficient nvidia.com/gpu (0 of 1 free) on 1 node; no CDI specification for GPUs on 1 node"
            assert any(reasons in task.status.message for task in cluster.store.all(Task))
            assert not cluster.invariants.broken
        finally:
            await cluster.finish()

    run(main())


@pytest.mark.parametrize("constraint", ["node.id==node0", "node.id!=other"])
def test_a_container_that_starts_without_a_node_waits_for_its_device(constraint: str) -> None:
    """It is not assigned without the GPU, and gets it when the other container has exited."""

    async def main() -> None:
        cluster = JobCluster(1, nodes=1)
        cluster.agents[0].description.devices.add(name="nvidia.com/gpu=0", hardware=["c 195:0"])
        await cluster.start()
        try:
            await asyncio.sleep(1)
            for name in ("first", "second"):
                spec = service(name, 1)
                spec.task.ClearField("networks")
                spec.task.standalone.SetInParent()
                spec.task.restart.condition, spec.standalone_state = RESTART_CONDITION_NONE, TASK_STATE_RUNNING
                spec.task.placement.constraints.append(constraint)
                spec.task.container.device_requests.add(count=1)
                await cluster.manager.control.objects.create(CreateRequest(spec={"service": spec}))
            for name in ("shop_first", "shop_second"):
                await asyncio.sleep(5)
                assert [(task.service_name, len(task.assigned_devices)) for task in cluster.running()] == [(name, 1)]
                await cluster.end_programs()
            assert not cluster.invariants.broken
        finally:
            await cluster.finish()

    run(main())
