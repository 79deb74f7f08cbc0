"""Starts and stops everything that runs only on the leader, such as the control loops and the dispatcher."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from orch_consensus.errors import DatastoreStopped, NotLeader
from orch_manager import background
from orch_manager.ca.rotation import CertificateRotation
from orch_manager.clock import Clock, IdSource
from orch_manager.control_loops.allocator.loop import Allocator
from orch_manager.control_loops.cleanup.orphans import OrphanMarker
from orch_manager.control_loops.cleanup.reaper import TaskReaper
from orch_manager.control_loops.cleanup.removal import RemovalLoop
from orch_manager.control_loops.cleanup.timestamps import TimestampCorrector
from orch_manager.control_loops.orchestrator.autoscaler import Autoscaler
from orch_manager.control_loops.orchestrator.loop import Orchestrator
from orch_manager.control_loops.orchestrator.scale_to_zero import IdleScaler
from orch_manager.control_loops.route_health.examiner import TaskExaminer
from orch_manager.control_loops.route_health.loop import RouteHealthChecker
from orch_manager.control_loops.runner import LoopRunner
from orch_manager.control_loops.scheduler import Scheduler
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.network_checks.checker import NetworkChecker
from orch_manager.observability import transitions
from orch_manager.observability.metrics import ManagerMetrics
from orch_manager.releases.error_rate_analysis import ErrorRateAnalyzer
from orch_manager.releases.routes_and_ports import RouteAndPortMover
from orch_manager.releases.stack_phases import StackPhaseRecorder
from orch_manager.store.store import Store
from orch_rpc.errors import Internal
from orch_support import loggers
from orch_support.cancellation import TaskGroup

_log = loggers.get("manager")
#: How many times to poll, 1 ms apart, for the dispatcher to start.
_SETTLE_POLLS: Final = 200
#: A background service of the leader, such as membership reconciliation. It runs until it is cancelled.
type LeaderService = Callable[[], Coroutine[Any, Any, None]]
#: The values of the metric label ``stage`` that differ from their control loop's name. Users' queries rely on them.
_STAGE_LABELS = {
    "error rate analyzer": "request judge",
    "route and port mover": "entrance mover",
    "route health checker": "route judge",
    "stack phase recorder": "stack outcome recorder",
}


class LeaderServices:
    """Runs the control loops, the dispatcher and the other background tasks of the leader while this manager leads.

    Args:
        store: the cluster state.
        registry: the agent sessions.
        metrics: receives measurements from the control loops.
        clock: the time source.
        ids: generates object IDs.
        extra_services: additional coroutines to run, by name.
    """

    def __init__(
        self,
        store: Store,
        registry: SessionRegistry,
        metrics: ManagerMetrics,
        *,
        clock: Clock,
        ids: IdSource,
        extra_services: dict[str, LeaderService] | None = None,
    ) -> None:
        self._store = store
        self._registry = registry
        self._metrics = metrics
        self._clock = clock
        self._ids = ids
        self._extra_services = extra_services or {}
        self._task: asyncio.Task[None] | None = None
        self._error: BaseException | None = None
        self._crashed = asyncio.Event()

    def start(self) -> None:
        """Starts the leader's control loops, dispatcher and other services in a background task."""
        self._task = asyncio.create_task(self.run(), name="leader")
        self._task.add_done_callback(self._on_done)

    async def stop(self) -> None:
        """Cancels the leader's services and waits for them to end, so that a former leader makes no more decisions."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def wait_started(self) -> None:
        """Waits briefly for the dispatcher to start, because neither agents nor calls to nodes are served before."""
        for _ in range(_SETTLE_POLLS):
            if self._registry.is_leader:
                return
            await asyncio.sleep(0.001)

    async def wait_crashed(self) -> None:
        """Waits until the dispatcher or the runner of the control loops crashes, and then raises an error.

        Raises:
            Internal: always. A crash is a bug, so the process exits and orchd restarts it.
        """
        await self._crashed.wait()
        error = self._error
        raise Internal(
            "the control loops crashed",
            f"{type(error).__name__}: {error}",
            "this is a bug in orch; see the manager's log for details",
        )

    async def run(self) -> None:
        """Runs the control loops, the dispatcher and the other leader services until cancelled or deposed."""
        started_s = self._clock.monotonic_s()

        def leader_for_ms() -> int:
            return round((self._clock.monotonic_s() - started_s) * 1000)

        requests = ErrorRateAnalyzer(self._registry.traffic, self._clock, lambda: self._registry.liveness.period_ms)
        examiner = TaskExaminer(NodeCallClient(self._registry).ask)
        allocator = Allocator()
        loops = (
            TimestampCorrector(self._clock),
            IdleScaler(self._registry.traffic, self._clock),
            Autoscaler(self._registry.traffic, self._clock, lambda: self._registry.liveness.period_ms),
            requests,
            Orchestrator(
                self._metrics,
                leader_for_ms,
                ids=self._ids,
                awaits_reports=requests.awaits_reports,
                first_batch_age_ms=requests.first_batch_age_ms,
                silence_s=lambda node_id: self._registry.liveness.silence_s(node_id, self._clock.monotonic_s()),
            ),
            RouteAndPortMover(leader_for_ms),
            RouteHealthChecker(
                self._registry.traffic.results, examiner.submit, self._clock, lambda: self._registry.liveness.period_ms
            ),
            StackPhaseRecorder(),
            allocator,
            Scheduler(self._metrics.scheduled),
            OrphanMarker(),
            TaskReaper(),
            RemovalLoop(),
            CertificateRotation(),
        )
        reconcile_errors = self._registry.reconcile_errors
        runner = LoopRunner(
            self._store,
            loops,
            clock=self._clock,
            reconcile_errors=reconcile_errors,
            # Otherwise the orchestrator would use up every step of a large deploy, and no task would get a node until
            # all tasks exist.
            finishes_first=allocator,
            on_step=self._metrics.step_duration.observe,
            on_backlog=self._registry.distributor.broadcaster.note_backlog,
        )

        def on_failure(stage: str) -> None:
            self._metrics.reconcile_errors.labels(_STAGE_LABELS.get(stage, stage)).inc()
            runner.wake()

        reconcile_errors.on_failure = on_failure
        self._registry.traffic.on_news = runner.wake
        services: dict[str, LeaderService] = {
            "task-examiner": examiner.run,
            "network-checks": lambda: NetworkChecker(self._registry).run(),
            "transitions": partial(transitions.run, self._store, reconcile_errors),
            "rejections": partial(transitions.audit_rejections, self._store, reconcile_errors),
            **self._extra_services,
        }
        try:
            async with TaskGroup() as group:
                group.create_task(self._registry.run(), name="dispatcher")
                group.create_task(runner.run(), name="control-loops")
                for name, service in services.items():
                    # A service runs until it is cancelled, so this only restarts it after an error.
                    group.create_task(background.repeat(name, service), name=name)
        except* NotLeader, DatastoreStopped:
            _log.info("leader.stopped")

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.exception("leader.crashed", error)
            self._error = error
            self._crashed.set()
