"""The control loops on a real store, with nodes that exist only as objects. It is cheap enough for large clusters."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

from orch_consensus.datastore import StateMachine
from orch_manager.ca.rotation import CertificateRotation
from orch_manager.clock import IdSource
from orch_manager.control_loops.allocator.loop import Allocator
from orch_manager.control_loops.cleanup.orphans import OrphanMarker
from orch_manager.control_loops.cleanup.reaper import TaskReaper
from orch_manager.control_loops.cleanup.removal import RemovalLoop
from orch_manager.control_loops.cleanup.timestamps import TimestampCorrector
from orch_manager.control_loops.orchestrator.loop import Orchestrator
from orch_manager.control_loops.runner import LoopRunner
from orch_manager.control_loops.scheduler import Scheduler
from orch_manager.releases.stack_phases import StackPhaseRecorder
from orch_manager.stacks.deploy import DeploymentPlanner
from orch_manager.stacks.images import ResolvedImages
from orch_manager.stacks.parts import Deployment
from orch_manager.state import task_states
from orch_manager.state.reconcile_errors import ReconcileErrors, objects_with_reconcile_error
from orch_manager.state.volumes.copy_changes import record_starts
from orch_manager.store.changes import Event
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import NODE_STATE_DOWN, NODE_STATE_READY, Cluster, Node, Service, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, StackSpec
from orch_support.cancellation import TaskGroup
from support.simulation.memory_datastore import MemoryDatastore, SharedLog
from support.simulation.virtual_time import LoopClock


def node(number: int) -> Node:
    """Returns a node that is ready."""
    item = Node(id=f"node{number:04}")
    item.status.state, item.spec.availability = NODE_STATE_READY, NODE_AVAILABILITY_ACTIVE
    item.description.hostname, item.description.resources.memory_bytes = item.id, 1 << 36
    item.description.data_path_address = f"198.18.{number // 250}.{number % 250 + 1}"
    return item


class BareLoops:
    """A store and its control loops. Tasks on nodes that are up start and stop as soon as they are told to."""

    def __init__(self) -> None:
        self.clock, self.ids = LoopClock(asyncio.get_running_loop()), IdSource(random.Random(1))
        self.store = Store(self._make_datastore, clock_unix_ms=self.clock.unix_ms)
        #: Called with the duration of each step.
        self.on_step: Callable[[float], None] = lambda _seconds: None

    def _make_datastore(self, machine: StateMachine) -> MemoryDatastore:
        self.datastore = MemoryDatastore(SharedLog(), machine, random.Random(1))
        return self.datastore

    async def lead(self, leader_for_ms: Callable[[], int] = lambda: 0) -> None:
        """Runs new control loops until cancelled."""
        orchestrator = Orchestrator(ids=self.ids, leader_for_ms=leader_for_ms)
        allocator = Allocator()
        loops = (TimestampCorrector(self.clock), orchestrator, StackPhaseRecorder(), allocator)
        later = (Scheduler(), OrphanMarker(), TaskReaper(), RemovalLoop(), CertificateRotation())
        reconcile_errors = ReconcileErrors(self.store, self.clock)
        runner = LoopRunner(
            self.store,
            loops + later,
            clock=self.clock,
            reconcile_errors=reconcile_errors,
            finishes_first=allocator,
            on_step=self.on_step,
        )
        await runner.run()

    async def obey(self) -> None:
        """Reports statuses for all nodes until cancelled."""

        def report(transaction: Transaction) -> None:
            for task in filter(None, (transaction.get(Task, task_id) for task_id in task_ids)):
                is_due = task_states.ASSIGNED <= task.status.state < min(task.desired_state, task_states.SHUTDOWN)
                is_due = is_due and task.desired_state != task_states.READY and not task_states.is_terminal(task)
                if is_due and task_states.node_is_up(transaction.get(Node, task.node_id)):
                    edited = transaction.edit(Task, task.id)
                    edited.status.state = min(task.desired_state, task_states.SHUTDOWN)
                    edited.running_since_unix_ms = task.running_since_unix_ms or transaction.now_unix_ms
                    edited.status.timestamp_unix_ms = transaction.now_unix_ms
                    transaction.update(edited)
                    record_starts(transaction, [edited] if task_states.should_run(task) else [])

        with self.store.watch(Task) as watch:
            async for first in watch:
                task_ids = [event.object_id for event in (first, *watch.drain()) if isinstance(event, Event)]
                await self.store.update(report, reason="statuses")

    async def settle(self) -> None:
        """Waits until nothing has been written for ten seconds."""
        index = -1
        while index != self.store.index:
            index = self.store.index
            await asyncio.sleep(10)
        assert not objects_with_reconcile_error(self.store)

    async def create(self, *items: StoreObject) -> None:
        """Adds objects."""
        await self.store.update(lambda transaction: [*map(transaction.create, items)], reason="test")

    async def edit(self, kind: Kind, ids: Iterable[str], change: Callable[[Any], object]) -> None:
        """Changes objects."""

        def write(transaction: Transaction) -> None:
            for item in [transaction.edit(kind, object_id) for object_id in ids]:
                change(item)
                transaction.update(item)

        await self.store.update(write, reason="test")

    def plan(self, reader: StoreReader, spec: StackSpec) -> Deployment:
        """Admits a stack, and returns what its deploy would write."""
        request = ApplyStackRequest(spec=spec)
        return DeploymentPlanner(reader, request, ResolvedImages(), ids=self.ids, now_ms=self.clock.unix_ms()).compute()

    async def deploy(self, spec: StackSpec) -> None:
        """Admits and writes a stack."""

        def write(transaction: Transaction) -> None:
            plan = self.plan(transaction, spec)
            for item in plan.updates:
                transaction.update(item)
            for item in plan.creates:
                transaction.create(item)

        await self.store.update(write, reason="deploy")

    def serving(self, name: str) -> list[Task]:
        """Returns the tasks of a service that run and are meant to."""
        (service,) = self.store.find(Service, name=name)
        return [task for task in self.store.find(Task, service_id=service.id) if task_states.is_serving(task)]

    async def fail(self, task: Task) -> None:
        """Lets a task fail."""
        await self.edit(Task, [task.id], lambda item: setattr(item.status, "state", task_states.FAILED))

    async def lose(self, node_ids: Iterable[str]) -> None:
        """Marks nodes as down since long ago."""

        def mark(item: Node) -> None:
            item.status.state, item.status.since_unix_ms = NODE_STATE_DOWN, self.clock.unix_ms() - 3_600_000

        await self.edit(Node, node_ids, mark)


@asynccontextmanager
async def bare_loops(nodes: int, cluster: Cluster | None = None) -> AsyncIterator[BareLoops]:
    """Runs the loops of a cluster with this many nodes."""
    loops = BareLoops()
    await loops.store.start()
    await loops.create(cluster or Cluster(id="cluster"), *map(node, range(nodes)))
    async with TaskGroup() as group:
        tasks = [group.create_task(loops.lead()), group.create_task(loops.obey())]
        yield loops
        for task in tasks:
            task.cancel()
    await loops.store.stop()
