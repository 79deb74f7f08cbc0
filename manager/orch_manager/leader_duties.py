"""Starts and stops everything that runs only on the leader: control loops, dispatcher and transition log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from orch_manager.ca.rotation import CertificateRotation
from orch_manager.clock import Clock, IdSource
from orch_manager.control_loops.allocator.loop import Allocator
from orch_manager.control_loops.cleanup.nodes import NodeKeeper
from orch_manager.control_loops.cleanup.reaper import TaskReaper
from orch_manager.control_loops.cleanup.removal import RemovalLoop
from orch_manager.control_loops.cleanup.timestamps import TimestampKeeper
from orch_manager.control_loops.cleanup.volume_claims import VolumeClaimRecorder
from orch_manager.control_loops.orchestrator.loop import Orchestrator
from orch_manager.control_loops.runner import LoopDriver
from orch_manager.control_loops.scheduler.loop import Scheduler
from orch_manager.dispatcher.hub import Hub
from orch_manager.observability import transitions
from orch_manager.observability.metrics import ManagerMetrics
from orch_manager.store.store import Store
from orch_model.support import logs
from orch_proto.objects_pb2 import Cluster
from orch_raft.errors import EngineStopped, NotLeader
from orch_rpc.errors import Internal

_log = logs.get("manager")
#: How many times to poll, 1 ms apart, for the dispatcher to start.
_SETTLE_POLLS: Final = 200
#: An additional leader-only coroutine that runs until cancelled, such as membership reconciliation.
Duty = Callable[[], Coroutine[Any, Any, None]]


class Leading:
    """The services that run while this manager is the leader.

    Args:
        store: the cluster state.
        hub: the agent sessions.
        metrics: receives measurements from the control loops.
        clock: the time source.
        ids: generates object IDs.
        duties: additional coroutines to run, by name.
    """

    def __init__(
        self,
        store: Store,
        hub: Hub,
        metrics: ManagerMetrics,
        *,
        clock: Clock,
        ids: IdSource,
        duties: dict[str, Duty] | None = None,
    ) -> None:
        self._store = store
        self._hub = hub
        self._metrics = metrics
        self._clock = clock
        self._ids = ids
        self._duties = duties or {}
        self._life: asyncio.Task[None] | None = None
        self._error: BaseException | None = None
        self._broke = asyncio.Event()

    def start(self) -> None:
        """Starts the services in the background."""
        self._life = asyncio.create_task(self.run(), name="leader")
        self._life.add_done_callback(self._ended)

    async def stop(self) -> None:
        """Stops the services and waits for them, so that a former leader makes no more decisions."""
        life, self._life = self._life, None
        if life is not None:
            life.cancel()
            await asyncio.gather(life, return_exceptions=True)

    async def settle(self) -> None:
        """Waits briefly for the dispatcher to start, so that a sole manager does not reject its first agent."""
        for _ in range(_SETTLE_POLLS):
            if self._hub.leading:
                return
            await asyncio.sleep(0.001)

    async def broken(self) -> None:
        """Waits until a service crashes.

        Raises:
            Internal: always. A crash is a bug, so the process exits and orchd restarts it.
        """
        await self._broke.wait()
        error = self._error
        raise Internal(
            "the control loops crashed",
            f"{type(error).__name__}: {error}",
            "this is a bug in orch; see the manager's log for details",
        )

    async def run(self) -> None:
        """Runs the services until cancelled or until leadership is lost."""
        cluster = next(iter(self._store.all(Cluster)), Cluster())
        period_ms = cluster.spec.dispatcher.heartbeat_period_ms
        if period_ms:
            self._hub.set_heartbeat_period(period_ms)
        began_s = self._clock.monotonic_s()
        loops = (
            TimestampKeeper(self._clock),
            VolumeClaimRecorder(),
            Orchestrator(
                self._metrics.task_failed, lambda: round((self._clock.monotonic_s() - began_s) * 1000), ids=self._ids
            ),
            Allocator(),
            Scheduler(self._metrics.scheduled),
            NodeKeeper(),
            TaskReaper(),
            RemovalLoop(),
            CertificateRotation(),
        )
        driver = LoopDriver(self._store, loops, clock=self._clock, on_step=self._metrics.step_duration.observe)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._hub.run(), name="dispatcher")
                group.create_task(driver.run(), name="control-loops")
                group.create_task(transitions.run(self._store), name="transitions")
                for name, duty in self._duties.items():
                    group.create_task(duty(), name=name)
        except* (NotLeader, EngineStopped):
            _log.info("leader.stopped")

    def _ended(self, life: asyncio.Task[None]) -> None:
        if not life.cancelled() and (error := life.exception()) is not None:
            _log.exception("leader.crashed", error)
            self._error = error
            self._broke.set()
