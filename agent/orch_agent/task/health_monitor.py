"""Runs the health checks of a container and reports the results.

A service's task counts as running once it is healthy, and fails when it is unhealthy. The health of a standalone
container is only reported.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from orch_agent.errors import TaskFailure
from orch_agent.runtime import Runtime
from orch_agent.task.health import HealthPlan, HealthView, run_next_probe
from orch_agent.task.port_probes import Connector
from orch_agent.task.record import TaskRecords
from orch_agent.task.status import StatusTracker
from orch_model.services.modes import is_standalone
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types


class HealthMonitor:
    """Monitors the health of one task's container."""

    def __init__(
        self, task: objects.Task, tracker: StatusTracker, runtime: Runtime, records: TaskRecords, connect: Connector
    ) -> None:
        self._connect = connect
        self._task_id = task.id
        self._is_standalone = is_standalone(task)
        self._tracker = tracker
        self._runtime = runtime
        self._records = records
        self._health = HealthView()

    async def run(self, plan: HealthPlan | None, on_healthy: Callable[[], Awaitable[None]]) -> TaskFailure:
        """Runs health probes until a service's task is unhealthy, and returns the failure that ends the task.

        For a standalone container, or without a health check, it runs until it is cancelled.

        Args:
            plan: the health check, or None if the container has none.
            on_healthy: awaited when a service's task becomes healthy.
        """
        if plan is None:
            return await asyncio.Future[TaskFailure]()
        plan = replace(plan, gates_traffic=not self._is_standalone)
        tracker = self._tracker
        if self._is_standalone:
            self._health = HealthView(tracker.status.health.state, tracker.status.health.failing_streak)
        elif tracker.status.state >= types.TASK_STATE_RUNNING:  # The task was healthy before the agent restarted.
            self._health = HealthView(types.HEALTH_STATE_HEALTHY)
        while True:
            before = self._health
            health = self._health = await run_next_probe(
                self._runtime,
                self._task_id,
                plan,
                before,
                age_s=tracker.age_s,
                frozen_s=tracker.frozen_s,
                is_paused=lambda: tracker.paused,
                connect=self._connect,
            )
            if self._is_standalone:
                self._report_change(before, health)
                continue
            tracker.record_health(health)
            if health.state == types.HEALTH_STATE_UNHEALTHY:
                tracker.report()  # Takes the task out of load balancing while it is being stopped.
                message = f"unhealthy: {health.failing_streak} health checks in a row failed"
                if output := " ".join(health.last_output.split()):
                    message += f": {output[-200:]}"
                return TaskFailure(message, types.FAILURE_REASON_UNHEALTHY)
            if health.state == types.HEALTH_STATE_HEALTHY and before.state != types.HEALTH_STATE_HEALTHY:
                await on_healthy()

    def _report_change(self, before: HealthView, health: HealthView) -> None:
        if not before.was_probed and health.failing_streak:
            # The first probe comes earlier than in Docker, so it must not use up a retry.
            self._health = replace(before, was_probed=True)
            return
        self._tracker.record_health(health)
        # A container that stays unhealthy would otherwise be reported after every probe.
        is_settled = health.state == before.state == types.HEALTH_STATE_UNHEALTHY
        if not is_settled and (health.state, health.failing_streak) != (before.state, before.failing_streak):
            self._records.try_write_status(self._task_id, self._tracker.status)
            self._tracker.report()
