"""A store and a dispatcher without control loops, and nodes that apply and confirm their assignments."""

import asyncio
import copy
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from orch_agent.assignments import AssignmentDelta, Assignments
from orch_manager.clock import IdSource
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.dispatcher.service import _Stream
from orch_manager.state import task_states
from orch_manager.store.schema import StoreObject
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_proto.defaults import HEARTBEAT_PERIOD_MAX_MS
from orch_proto.dispatcher_pb2 import ManagerMessage
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Task
from support.simulation.filled_store import id_of
from support.simulation.memory_datastore import MemoryDatastore, SharedLog
from support.simulation.virtual_time import LoopClock


def network(name: str) -> Network:
    made = Network(id=name, spec={"annotations": {"name": name}})
    made.ipam.pools.add(subnet="10.0.0.0/16")
    return made


def service(name: str, *networks: str, is_published: bool = False) -> Service:
    made = Service(id=name, spec={"annotations": {"name": name}})
    for network_id in networks:
        made.spec.task.networks.add(target=network_id)
    if is_published:
        made.endpoint.ports.add(target_port=80, published_port=8080)
    return made


def task(of: Service, slot: int, node_id: str) -> Task:
    made = Task(id=id_of(f"{of.id}.{slot}"), service_id=of.id, service_name=of.spec.annotations.name, slot=slot)
    made.node_id, made.desired_state, made.status.state = node_id, task_states.RUNNING, task_states.RUNNING
    for joined in of.spec.task.networks:
        made.networks.add(network_id=joined.target, addresses=[f"10.0.{slot // 250}.{slot % 250 + 1}/16"])
    return made


class Reader:
    """A node at the other end of the leader's sender."""

    def __init__(self, harness: Harness, node_id: str) -> None:
        self.harness, self.node_id = harness, node_id
        self.agent = Assignments()
        self.is_reading = asyncio.Event()
        self.is_reading.set()
        self.received: list[ManagerMessage] = []
        self.drained: list[str] = []
        self.on_delta: Callable[[AssignmentDelta], None] = lambda _delta: None
        self.sender: asyncio.Task[None] | None = None

    async def attach(self) -> None:
        self.detach()
        node = self.harness.store.get(Node, self.node_id) or Node()
        description, digests = copy.deepcopy(node.description), self.agent.topic_digests()
        self.session = await self.harness.registry.register(self.node_id, description, "", 0, topic_digests=digests)
        self.stream = _Stream(self.harness.registry, self.session, self, self)  # type: ignore[arg-type]  # no managers
        self.sender = asyncio.create_task(self.stream._send())

    def detach(self) -> None:
        if (sender := self.sender) is not None:
            self.sender = None
            if sender.done():
                sender.result()
            sender.cancel()
            self.harness.registry.unregister(self.session)
            self.agent.reset()

    def addresses(self) -> list[str]:
        return []

    async def write(self, message: ManagerMessage) -> None:
        await self.is_reading.wait()
        self.received.append(message)
        self.harness.order.append(self.node_id)
        self.drained += message.traffic_drained.task_ids
        if message.HasField("assignments") and (delta := self.agent.apply(message.assignments)) is not None:
            self.on_delta(delta)
            if message.assignments.confirm:
                self.harness.registry.distributor.confirmed(self.session, message.assignments.results_in)


class Harness:
    """The leader and its nodes, by ID."""

    def __init__(self, nodes: int) -> None:
        self.store = Store(lambda machine: MemoryDatastore(SharedLog(), machine, random.Random(1)))
        clock = LoopClock(asyncio.get_running_loop())
        self.registry = SessionRegistry(self.store, clock=clock, ids=IdSource(random.Random(1)))
        self.nodes = {node_id: Reader(self, node_id) for node_id in map(node_id_of, range(nodes))}
        #: The receiver of each message.
        self.order: list[str] = []
        self.leading: asyncio.Task[None] | None = None

    def node(self, number: int) -> Reader:
        return self.nodes[node_id_of(number)]

    async def resign(self) -> None:
        for node in self.nodes.values():
            node.detach()
        if self.leading is not None and self.leading.cancel():
            await asyncio.wait([self.leading])
        elif self.leading is not None:
            self.leading.result()

    async def new_term(self) -> None:
        await self.resign()
        self.leading = asyncio.create_task(self.registry.run())
        await asyncio.sleep(0)

    async def create(self, *items: StoreObject) -> None:
        await self.store.update(lambda transaction: [transaction.create(item) for item in items], reason="test")

    async def edit(self, kind: Any, object_id: str, change: Callable[[Any], object]) -> None:
        def write(transaction: Transaction) -> None:
            if transaction.get(kind, object_id) is not None:
                change(item := transaction.edit(kind, object_id))
                transaction.update(item)

        await self.store.update(write, reason="test")

    async def settle(self) -> list[ManagerMessage]:
        """Waits for all broadcasts, and returns the messages since the last call."""
        await asyncio.sleep(5)
        assert not self.registry.reconcile_errors.due_s, "the dispatcher has failed"
        messages = [message for node in self.nodes.values() for message in node.received]
        for node in self.nodes.values():
            node.received = []
        return messages


def node_id_of(number: int) -> str:
    return id_of(f"node-{number}")


@asynccontextmanager
async def attached(nodes: int, *items: StoreObject) -> AsyncIterator[Harness]:
    """Yields a cluster with these objects, once all nodes have their assignments."""
    harness = Harness(nodes)
    await harness.store.start()
    await harness.create(Cluster(id="cluster", spec={"dispatcher": {"heartbeat_period_ms": HEARTBEAT_PERIOD_MAX_MS}}))
    await harness.create(
        *(
            Node(id=node_id, description={"hostname": f"host{n}", "data_path_address": f"192.0.2.{n + 1}"})
            for n, node_id in enumerate(harness.nodes)
        ),
        *items,
    )
    await harness.new_term()
    try:
        await asyncio.gather(*(node.attach() for node in harness.nodes.values()))
        await harness.settle()
        yield harness
    finally:
        await harness.resign()
        await harness.store.stop()
