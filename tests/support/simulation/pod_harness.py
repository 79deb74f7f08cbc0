"""A simulated cluster that runs pods."""

import asyncio
from collections.abc import Awaitable, Callable

from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.modes import slot_of
from orch_model.services.pods import sidecar_target
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.callers import LOCAL
from support.simulation.cluster import service, stack
from support.simulation.team_harness import TeamCluster
from support.simulation.virtual_time import run


def member(name: str, target: str = "", *, replicas: int = 2, memory_mib: int = 0) -> ServiceSpec:
    spec = service(name, replicas, memory_mib=memory_mib)
    spec.annotations.labels[NAMESPACE_LABEL] = "shop"
    spec.update.parallelism, spec.rollback.monitor_ms = 1, 100
    if target:
        del spec.task.networks[:]
        spec.task.container.namespaces.network = f"service:shop_{target}"
    return spec


class PodCluster(TeamCluster):
    def live(self, name: str) -> list[Task]:
        tasks = (task for task in self.store.all(Task) if task.service_name == f"shop_{name}")
        return sorted(filter(task_states.should_run, tasks), key=slot_of)

    def ids(self, name: str) -> set[str]:
        return {task.id for task in self.live(name)}

    def whole_pods(self) -> int:
        running = {task_id for agent in self.agents for task_id in agent.running()}
        return sum({task.id, task.target_task_id} <= running for task in self.live("app"))

    def divergence_reason(self) -> str:
        for each in self.store.all(Service):
            if target := sidecar_target(each.spec.task).removeprefix("shop_"):
                name = each.spec.annotations.name.removeprefix("shop_")
                if {task.target_task_id for task in self.live(name)} != self.ids(target):
                    return f"{name} does not follow {target}"
        return super().divergence_reason()

    async def settle(self, *specs: ServiceSpec) -> int:
        """Deploys a stack, and returns the fewest whole pods that there were until it had converged."""
        await self.deploy(LOCAL, stack(*specs), prune=True)
        fewest, converging = self.whole_pods(), asyncio.ensure_future(self.converge())
        while not converging.done():
            fewest = min(fewest, self.whole_pods())
            await asyncio.sleep(0.01)
        await converging
        await asyncio.sleep(1)
        return fewest

    async def set_availability(self, node_id: str, availability: int) -> None:
        def write(transaction: Transaction) -> None:
            node = transaction.edit(Node, node_id)
            node.spec.availability = availability  # type: ignore[assignment]
            transaction.update(node)

        await self.store.update(write, reason="test")


def simulate(scenario: Callable[[PodCluster], Awaitable[None]], seed: int = 1) -> None:
    async def main() -> None:
        cluster = PodCluster(seed, nodes=3)
        await cluster.start()
        try:
            await asyncio.sleep(1)
            await scenario(cluster)
            assert not cluster.invariants.broken
        finally:
            await cluster.finish()

    run(main())


def simulated(scenario: Callable[[PodCluster], Awaitable[None]]) -> Callable[[], None]:
    return lambda: simulate(scenario)
