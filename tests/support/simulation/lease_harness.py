"""A leader and a node that exchange leases in virtual time, over a link that can be slow or cut.

Both sides are the real ones. The kernel's fence is a deadline here; tests/integration/network/test_fence.py has the
real one.
"""

import asyncio
import math
import random
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

from orch_agent.task.leases import NodeLeases
from orch_agent.task.status import StatusTracker
from orch_consensus.errors import ReadUnconfirmed
from orch_manager.dispatcher.leases import Leases
from orch_manager.dispatcher.session import AgentSession
from orch_manager.state.volumes import copy_changes
from orch_manager.state.volumes.copies import CURRENT, copy_on
from orch_manager.state.volumes.copy_changes import new_copy
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.standbys.failovers import AutomaticFailovers
from orch_proto import objects_pb2 as objects
from orch_proto.dispatcher_pb2 import LeaseAnswer, LeaseRequest
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_proto.types_pb2 import TASK_STATE_RUNNING
from support.simulation.memory_datastore import MemoryDatastore, SharedLog
from support.simulation.virtual_time import LoopClock

VOLUME = "data"
OLD, STANDBY = "node0", "node1"


def now_s() -> float:
    return asyncio.get_running_loop().time()


class QuorumDatastore(MemoryDatastore):
    has_quorum = True

    async def read_barrier(self) -> int:
        await asyncio.sleep(0.01)
        if not self.has_quorum:
            raise ReadUnconfirmed(None)
        return await super().read_barrier()


@dataclass
class Controller:
    task: objects.Task
    tracker: StatusTracker
    has_network: bool = True


def new_controller(task_id: str) -> Controller:
    task = objects.Task(id=task_id, service_name="db")
    tracker = StatusTracker(task, lambda *_: None, record=None, existing=None)
    tracker.advance(TASK_STATE_RUNNING, "started")
    return Controller(task, tracker)


class LeaseHarness:
    """Three managers. The volume is on `OLD`, and has a standby on `STANDBY` that follows it while they are linked."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.rng = random.Random(seed)
        self.clock = LoopClock(asyncio.get_running_loop())
        self.log = SharedLog()
        self.store = Store(self._make_datastore, clock_unix_ms=self.clock.unix_ms)
        self.controllers = [new_controller("first")]
        #: Until when each task's packets pass. One that is not listed has no fence.
        self.fences: dict[str, float] = {}
        #: How long a message travels in each direction.
        self.delay_s = 0.01
        self.failover_started_s: float | None = None
        self.failed_over_s: float | None = None
        self.failure: Exception | None = None
        self.split_brain = False
        self.requests = 0
        self.pool_works = True
        self._folder = folder
        self._sessions: dict[str, AgentSession] = {}
        self._tasks: dict[str, asyncio.Task[Any]] = {}

    def _make_datastore(self, machine: Any) -> QuorumDatastore:
        self.datastore = QuorumDatastore(self.log, machine, self.rng)
        return self.datastore

    # ---- the state -----------------------------------------------------------------------------------

    def populate(self, transaction: Transaction) -> None:
        for name in (OLD, STANDBY, "node2"):
            node = objects.Node(id=name, role=NODE_ROLE_MANAGER, status={"state": objects.NODE_STATE_READY})
            transaction.create(node)
        transaction.create(objects.Cluster(id="cluster"))
        volume = objects.Volume(id=VOLUME, spec={"standby_ms": 60_000, "failover": {"max_loss_ms": 300_000}})
        volume.spec.annotations.name = VOLUME
        transaction.create(volume)
        copy = new_copy(VOLUME, OLD)
        copy.state = CURRENT
        copy.standby.node_id, copy.standby.snapshot_id = STANDBY, "snapshot"
        copy.standby.taken_at_unix_ms = self.clock.unix_ms()
        transaction.create(copy)

    @property
    def copy(self) -> objects.VolumeCopy:
        return copy_on(self.store, VOLUME, OLD) or objects.VolumeCopy()

    async def edit(self, kind: Any, object_id: str, change: Any) -> None:
        def write(transaction: Transaction) -> None:
            item = transaction.edit(kind, object_id)
            change(item)
            transaction.update(item)

        await self.store.update(write, reason="test")

    async def set_policy(self, max_loss_ms: int) -> None:
        def change(volume: objects.Volume) -> None:
            volume.spec.ClearField("failover")
            if max_loss_ms:
                volume.spec.failover.max_loss_ms = max_loss_ms

        await self.edit(objects.Volume, VOLUME, change)

    async def set_lease(self, lease_ms: int) -> None:
        def change(cluster: objects.Cluster) -> None:
            cluster.spec.dispatcher.failover_lease_ms = lease_ms

        await self.edit(objects.Cluster, "cluster", change)

    # ---- the leader ----------------------------------------------------------------------------------

    def elect(self) -> None:
        """Starts a leader that knows only the store."""
        self.cut()
        self._stop("leader")
        self.log.term += 1
        self.leases = Leases(self.store, self.clock, self._sessions)
        self.leases.start_term()
        self.failovers = AutomaticFailovers(
            self.store, self.leases, self._fail_over, lambda _: asyncio.sleep(0), self.clock
        )
        self._tasks["leader"] = asyncio.create_task(self.failovers.run())

    async def _fail_over(self, volume: str, _snapshot_id: str) -> None:
        self.split_brain |= self.answers()
        self.failover_started_s = now_s()
        await asyncio.sleep(self.rng.uniform(0, 10))
        if self.failure is not None:
            raise self.failure

        def switch(transaction: Transaction) -> None:
            copy_changes.record_restored(transaction, volume, STANDBY, replaces=[OLD])

        await self.store.update(switch, reason="failover")
        self.failed_over_s = now_s()

    async def watch(self) -> None:
        while True:
            self.split_brain |= self.copy.state != CURRENT and self.answers()
            await asyncio.sleep(0.25)

    # ---- the node ------------------------------------------------------------------------------------

    def answers(self) -> bool:
        """Returns whether a task on the old node can answer."""
        return any(self.fences.get(controller.task.id, math.inf) > now_s() for controller in self.controllers)

    def marks(self) -> list[str]:
        return [path.name for path in (self._folder / "marks").iterdir()]

    async def call(self, _operation: str, fields: Mapping[str, Any], **_: Any) -> None:
        """Stands in for the network process."""
        await asyncio.sleep(0.001)
        until_ms = fields["until_ms"]
        self.fences[fields["task_id"]] = math.inf if until_ms is None else until_ms / 1000

    def kill_daemon(self) -> None:
        self.cut()
        self._stop("daemon")

    def start_daemon(self) -> None:
        self.kill_daemon()
        self.node = NodeLeases(
            self._folder / "marks",
            self._folder / "saved",
            self,  # type: ignore[arg-type]
            controllers=lambda: self.controllers,
            named_volumes=lambda _task: frozenset({VOLUME}),
            adopted=lambda: asyncio.sleep(0),
            check_pool=lambda: asyncio.sleep(0, self.pool_works),
        )
        self._tasks["daemon"] = asyncio.create_task(self.node.run())

    # ---- the link ------------------------------------------------------------------------------------

    def cut(self) -> None:
        self._stop("session")
        self._stop("prompts")
        self._sessions.clear()

    def attach(self, node_id: str) -> AgentSession:
        self._sessions[node_id] = AgentSession("session", node_id, node_id, None)  # type: ignore[arg-type]
        return self._sessions[node_id]

    def connect(self) -> None:
        self.cut()
        session = self.attach(OLD)
        node, leases = self.node, self.leases

        async def exchange(request: LeaseRequest) -> None:
            self.requests += 1
            await asyncio.sleep(self.delay_s)
            answer = await leases.answer(session, request)
            await asyncio.sleep(self.delay_s)
            node.receive(answer)

        async def prompts() -> None:
            while True:
                await session.wake.wait()
                session.wake.clear()
                session.take_outbox()
                node.receive(LeaseAnswer(is_prompt=True))

        self._tasks["session"] = asyncio.create_task(node.renew(exchange))
        self._tasks["prompts"] = asyncio.create_task(prompts())
        leases.attached(OLD)

    def _stop(self, name: str) -> None:
        if (task := self._tasks.pop(name, None)) is not None:
            assert not task.done(), task.exception()
            task.cancel()

    def stop(self) -> None:
        for name in list(self._tasks):
            self._stop(name)


@asynccontextmanager
async def leased(folder: Path, seed: int = 1) -> AsyncIterator[LeaseHarness]:
    """Yields a harness whose volume has just got its lease. Fails if both sides could ever answer."""
    harness = LeaseHarness(folder, seed)
    with patch("orch_agent.task.leases.boot_time_ms", lambda: int(now_s() * 1000)):
        await harness.store.start()
        await harness.store.update(harness.populate, reason="test")
        harness.elect()
        harness.start_daemon()
        harness.connect()
        watching = asyncio.create_task(harness.watch())
        await asyncio.sleep(2)
        assert harness.copy.is_leased
        try:
            yield harness
        finally:
            watching.cancel()
            harness.stop()
            await harness.store.stop()
    assert not harness.split_brain, f"seed {seed}"
