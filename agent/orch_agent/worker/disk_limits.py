"""Kills tasks whose writable layer has outgrown its limit."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from orch_agent.errors import TaskFailure
from orch_agent.faults import FaultBoundary
from orch_agent.task.controller import TaskController
from orch_images.layers.size_limit import CHECK_INTERVAL_S, LayerLimit
from orch_images.layers.snapshots import Snapshots
from orch_model.templates.placeholders import container_key
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_support.waiting import until_tick_s


async def enforce_disk_limits(controllers: Mapping[str, TaskController], snapshots: Snapshots) -> None:
    """Checks the running containers among `controllers`, a live view by task ID, until cancelled."""
    limits: dict[TaskController, LayerLimit] = {}
    while True:
        await asyncio.sleep(until_tick_s(CHECK_INTERVAL_S))
        running = [task for task in controllers.values() if task.status.container.pid and not task.is_finished]
        limits = {task: limits[task] if task in limits else _limit_of(task, snapshots) for task in running}
        violations = await asyncio.to_thread(_violations, limits) if limits else {}
        for controller, violation in violations.items():
            message = f"out of disk space: {violation}; write to a volume, or raise storage_opt.size"
            await controller.kill(TaskFailure(message, types.FAILURE_REASON_DISK_LIMIT))


def _limit_of(controller: TaskController, snapshots: Snapshots) -> LayerLimit:
    task = controller.task
    limit_bytes = task.spec.container.storage_size_bytes or defaults.STORAGE_SIZE_BYTES
    return LayerLimit(str(snapshots.upper(container_key(task))), controller.status.container.pid, limit_bytes)


def _violations(limits: Mapping[TaskController, LayerLimit]) -> dict[TaskController, str]:
    found = {}
    for controller, limit in limits.items():
        with FaultBoundary(controller.task.id):
            if violation := limit.violation():
                found[controller] = violation
    return found
