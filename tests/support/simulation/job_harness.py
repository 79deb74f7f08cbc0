"""A simulated cluster that runs jobs."""

import asyncio

from orch_cli.output.services import replicas_text
from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_model.services.task_counts import count_tasks
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import NodeAvailability, ServiceSpec
from orch_proto.types_pb2 import TaskState
from support.simulation.cluster import SimulatedCluster, service, stack


def job(completions: int | None, max_concurrent: int = 0) -> ServiceSpec:
    """A replicated job, or a global one for None."""
    spec = service("job", 0)
    spec.ClearField("update")
    if completions is None:
        spec.mode.global_job.SetInParent()
    else:
        spec.mode.replicated_job.total_completions = completions
        spec.mode.replicated_job.max_concurrent = max_concurrent
    return spec


class JobCluster(SimulatedCluster):
    """Every action is followed by enough virtual time for the cluster to settle."""

    async def deploy(self, *specs: ServiceSpec) -> None:
        await self.apply(stack(*specs))
        await asyncio.sleep(2)

    async def end_programs(self, state: TaskState.ValueType = task_states.COMPLETE) -> None:
        for agent in self.agents:
            agent.end_programs(state)
        await asyncio.sleep(2)

    async def set_availability(self, node_id: str, availability: NodeAvailability.ValueType) -> None:
        def write(transaction: Transaction) -> None:
            node = transaction.edit(Node, node_id)
            node.spec.availability = availability
            transaction.update(node)

        await self.store.update(write, reason="test")
        await asyncio.sleep(2)

    def running(self) -> list[Task]:
        return [task for task in self.store.all(Task) if task.status.state == task_states.RUNNING]

    def status(self, name: str = "shop_job") -> str:
        (found,) = self.store.find(Service, name=name)
        return replicas_text(found, count_tasks(found, self.store.find(Task, service_id=found.id), ()))
