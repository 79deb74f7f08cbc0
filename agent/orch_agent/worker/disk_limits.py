"""Kills tasks whose writable layer has outgrown its limit."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from orch_agent.client_threads import run_for_stack
from orch_agent.errors import TaskFailure
from orch_agent.faults import FaultBoundary
from orch_agent.task.controller import TaskController
from orch_images.layers.size_limit import CHECK_INTERVAL_S, LayerLimit
from orch_images.layers.snapshots import Snapshots
from orch_model.templates.placeholders import container_key
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_support.cancellation import TaskGroup
from orch_support.waiting import until_tick_s


async def enforce_disk_limits(controllers: Mapping[str, TaskController], snapshots: Snapshots) -> None:
    """Periodically measures the writable layers of running containers, and kills the tasks that exceed their limit.

    `controllers` is a live view of the node's tasks by ID. Runs until cancelled.
    """
    limits: dict[TaskController, LayerLimit] = {}
    checks: dict[TaskController, asyncio.Task[None]] = {}
    loop = asyncio.get_running_loop()
    async with TaskGroup() as group:
        while True:
            await asyncio.sleep(until_tick_s(CHECK_INTERVAL_S))
            running = [task for task in controllers.values() if task.status.container.pid and not task.is_finished]
            limits = {task: limits[task] if task in limits else _limit_of(task, snapshots) for task in running}
            # A layer with very many files takes a long time to measure. Its check continues in the background, so that
            # other layers need not wait.
            checks = {task: check for task, check in checks.items() if not check.done()}
            unchecked = {task: limit for task, limit in limits.items() if task not in checks}
            if not unchecked:
                continue
            # Concurrent checks compete for the GIL, so they run one after another, unless that would delay this pass.
            deadline_s = loop.time() + CHECK_INTERVAL_S / 2
            for task in await asyncio.to_thread(_due, unchecked):
                checks[task] = group.create_task(_check(task, limits[task]))
                await asyncio.wait([checks[task]], timeout=max(deadline_s - loop.time(), 0))


def _limit_of(controller: TaskController, snapshots: Snapshots) -> LayerLimit:
    task = controller.task
    limit_bytes = task.spec.container.storage_size_bytes or defaults.STORAGE_SIZE_BYTES
    return LayerLimit(str(snapshots.upper(container_key(task))), controller.status.container.pid, limit_bytes)


def _due(limits: Mapping[TaskController, LayerLimit]) -> list[TaskController]:
    return [controller for controller, limit in limits.items() if limit.is_due()]


async def _check(controller: TaskController, limit: LayerLimit) -> None:
    with FaultBoundary(controller.task.id):
        if violation := await run_for_stack(controller.task, limit.violation):
            message = f"out of disk space: {violation}; write to a volume, or raise storage_opt.size"
            await controller.kill(TaskFailure(message, types.FAILURE_REASON_DISK_LIMIT))
