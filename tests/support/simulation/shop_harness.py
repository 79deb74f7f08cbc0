"""A simulated cluster with one stack, and the changes that tests make to it."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from google.protobuf import text_format

from orch_manager.state import task_states
from orch_manager.state.objects import copy_spec
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ApplyStackRequest, ApplyStackResponse, Spec, StackRollback, UpdateRequest
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Task
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from support.simulation.cluster import MIB, SimulatedCluster, service, stack

V2 = 'task {container {env: "V=2"}}'
FIRST = 'task {placement {constraints: "node.id==node0"}}'
NOWHERE = 'task {placement {constraints: "node.labels.disk==ssd"}}'
ONE_PER_NODE = "task {placement {max_replicas_per_node: 1}}"
START_FIRST = "update {order: UPDATE_ORDER_START_FIRST}"
ROLL_BACK = "update {failure_action: FAILURE_ACTION_ROLLBACK progress_deadline_ms: 3000}"
LARGE = f"task {{resources {{reservations {{memory_bytes: {600 * MIB}}}}}}}"
LABEL = 'annotations {labels {key: "a" value: "b"}}'
GLOBAL = "mode {global {}}"
JOB = "mode {global_job {}}"
TWO = "mode {replicated {replicas: 2}}"
VOLUME = 'task {container {mounts {type: MOUNT_TYPE_VOLUME source: "data" target: "/data"}}}'
BROKEN = 'task {container {env: "BROKEN=1"}}'
V3 = 'task {container {env: "V=3"}}'


def shop(fields: str = "") -> StackSpec:
    """A stack with three replicas of one service, changed by ``fields`` in protobuf's text format."""
    web = service("web", 3)
    web.update.parallelism, web.update.max_failure_ratio, web.rollback.monitor_ms = 1, 0, 100
    if JOB in fields:
        web.ClearField("update")
        web.ClearField("rollback")
    return stack(text_format.Merge(fields, web))


class Cluster(SimulatedCluster):
    """Three nodes; each change gets time to settle."""

    @property
    def web(self) -> Service:
        return self.store.find(Service, name="shop_web")[0]

    def running(self) -> dict[str, str]:
        return {task.id: task.node_id for task in self.store.all(Task) if task.status.state == task_states.RUNNING}

    def counts(self) -> list[int]:
        return [len(self.store.all(Network)), len(self.store.all(Secret)), len(self.store.all(Config))]

    async def deploy(self, spec: StackSpec) -> None:
        await self.apply(spec)
        await asyncio.sleep(15)

    async def roll_back(self) -> None:
        request = UpdateRequest(kind=types.OBJECT_KIND_SERVICE, id="shop_web", rollback=True)
        await self.manager.control.objects.update(request)
        await asyncio.sleep(15)


@asynccontextmanager
async def deployed(*specs: StackSpec) -> AsyncIterator[Cluster]:
    cluster = Cluster(1)
    await cluster.start()
    try:
        await asyncio.sleep(2)
        for spec in specs:
            await cluster.deploy(spec)
        yield cluster
        assert not cluster.invariants.broken, cluster.invariants.broken
    finally:
        await cluster.finish()


def with_extras(content: bytes = b"one") -> StackSpec:
    """The stack with a secret, a config and a second network."""
    spec = shop(
        'task {networks {target: "back"} container {secrets {secret_name: "key"} configs {config_name: "settings"}}}'
    )
    spec.networks.add().annotations.name = "back"
    spec.secrets.add(data=content).annotations.name = "key"
    spec.configs.add(data=content).annotations.name = "settings"
    return spec


def web_tasks(cluster: Cluster) -> list[Task]:
    return list(cluster.store.find(Task, service_id=cluster.web.id))


def spread(cluster: Cluster) -> Counter[str]:
    return Counter(task.node_id for task in web_tasks(cluster) if task_states.is_serving(task))


class History:
    """The extremes of every state that the service's tasks go through."""

    def __init__(self, cluster: Cluster) -> None:
        self.fewest_serving, self.most_in_slot = spread(cluster).total(), 1
        #: For each task that was told to stop while it served, whether it waits for a proxy.
        self.awaits_proxy: dict[str, bool] = {}
        self._follower = asyncio.create_task(self._follow(cluster))

    async def _follow(self, cluster: Cluster) -> None:
        signal = cluster.store.signal()
        while not signal.closed:
            await signal.wait()
            running = [task for task in web_tasks(cluster) if task.status.state == task_states.RUNNING]
            slots = Counter(task.slot or task.node_id for task in running)
            self.fewest_serving = min(self.fewest_serving, spread(cluster).total())
            self.most_in_slot = max([self.most_in_slot, *slots.values()])
            self.awaits_proxy |= {task.id: task.awaits_proxy for task in running if not task_states.should_run(task)}


async def request(cluster: Cluster, name: str = "shop_web", *, wait_s: float = 15, **fields: object) -> None:
    update = UpdateRequest(kind=types.OBJECT_KIND_SERVICE, id=name, **fields)  # type: ignore[arg-type]
    await cluster.manager.control.objects.update(update)
    await asyncio.sleep(wait_s)


async def edit(cluster: Cluster, change: Callable[[ServiceSpec], object]) -> None:
    """Sends the whole spec back, as Docker's client does."""
    spec = copy_spec(cluster.web.spec)
    change(spec)
    await request(cluster, spec=Spec(service=spec))


def environment(cluster: Cluster) -> list[str]:
    return list(cluster.web.spec.task.container.env)


def programs(cluster: Cluster) -> list[str]:
    return [task_id for agent in cluster.agents for task_id in agent.running()]


async def roll_back(
    cluster: Cluster, to: int = 0, *, force: bool = False, keep_secrets: bool = False, request_id: str = ""
) -> ApplyStackResponse:
    rollback = StackRollback(to_release=to, force=force, keep_secrets=keep_secrets)
    request = ApplyStackRequest(spec=StackSpec(name="shop"), rollback=rollback, request_id=request_id)
    response = await cluster.manager.control.stacks.apply(request)
    await asyncio.sleep(15)
    return response
