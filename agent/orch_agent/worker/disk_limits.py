"""Kills tasks whose writable layer has outgrown its limit."""

import asyncio
import os
from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from orch_agent.client_threads import stack_key
from orch_agent.errors import RelayFailed, TaskFailure
from orch_agent.faults import FaultBoundary
from orch_agent.helpers.owners import CLUSTER
from orch_agent.helpers.process import STREAM_TIMEOUT_S, Helper, start_helper
from orch_agent.task.controller import TaskController
from orch_agent.tree_sizes.messages import SIZES_HELPER, MeasureLayers, Room
from orch_images.layers.size_watch import CHECK_INTERVAL_S, LayerWatch, free_space
from orch_images.layers.snapshots import Snapshots
from orch_model.templates.placeholders import container_key
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_support import loggers
from orch_support.cancellation import TaskGroup
from orch_support.waiting import until_tick_s

log = loggers.get("task")
_RETRY_S = 10.0
type _Watches = dict[TaskController, LayerWatch]


async def enforce_disk_limits(controllers: Mapping[str, TaskController], snapshots: Snapshots) -> None:
    """Periodically measures the writable layers of running containers, and kills the tasks that exceed their limit.

    `controllers` is a live view of the node's tasks by ID. Runs until cancelled.
    """
    watches: _Watches = {}
    busy_stacks: set[str] = set()
    async with TaskGroup() as group:
        while True:
            await asyncio.sleep(until_tick_s(CHECK_INTERVAL_S))
            running = [task for task in controllers.values() if task.status.container.pid and not task.is_finished]
            watches = {task: watches[task] if task in watches else _watch_of(task, snapshots) for task in running}
            if not watches:
                continue
            waiting = await asyncio.to_thread(_due_by_stack, watches, frozenset(busy_stacks), snapshots)
            busy_stacks.update(waiting)
            # One helper usually measures all stacks. But a layer with very many files takes a long time, so another
            # helper is started whenever the remaining stacks have waited for half an interval.
            while waiting:
                await asyncio.wait([group.create_task(_check(waiting, busy_stacks))], timeout=CHECK_INTERVAL_S / 2)


def _watch_of(controller: TaskController, snapshots: Snapshots) -> LayerWatch:
    task = controller.task
    limit_bytes = task.spec.container.storage_size_bytes or defaults.STORAGE_SIZE_BYTES
    return LayerWatch(str(snapshots.upper(container_key(task))), controller.status.container.pid, limit_bytes)


def _due_by_stack(watches: _Watches, busy_stacks: AbstractSet[str], snapshots: Snapshots) -> dict[str, _Watches]:
    """Returns the layers that must be measured now, except those of the stacks that are still being measured."""
    try:
        free_bytes = free_space(snapshots.directory)
    except OSError:  # The disk has failed, which the node's health check reports.
        return {}
    due: dict[str, _Watches] = {}
    for controller, watch in watches.items():
        if busy_stacks and stack_key(controller.task) in busy_stacks:
            continue
        # A layer with a file system of its own has no directory here, and needs no monitoring.
        if watch.is_due(free_bytes) and os.path.isdir(watch.upper):  # noqa: PTH112 -- it never raises an error
            due.setdefault(stack_key(controller.task), {})[controller] = watch
    return due


async def _check(waiting: dict[str, _Watches], busy_stacks: set[str]) -> None:
    """Takes stacks from `waiting` until none is left, and measures their layers with one helper."""
    if not waiting:
        return
    stack, watches = waiting.popitem()
    name = "the helper that measures the writable layers"
    try:
        # This is the cluster's work, because a team must not escape the limit by filling its quota.
        async with start_helper(
            SIZES_HELPER, _request(watches), name=name, owner=CLUSTER, timeout_s=STREAM_TIMEOUT_S, is_periodic=True
        ) as helper:
            while True:
                await _enforce(helper, watches)
                busy_stacks.discard(stack)
                if not waiting:
                    return
                stack, watches = waiting.popitem()
                helper.send(_request(watches))
    except (RelayFailed, OSError) as error:
        log.warning("task.layers_not_measured", why=str(error), retry=f"in {_RETRY_S:g} s")
        await asyncio.sleep(_RETRY_S)
        busy_stacks.discard(stack)


def _request(watches: _Watches) -> MeasureLayers:
    return MeasureLayers([(watch.upper, watch.pid, watch.limit_bytes) for watch in watches.values()])


async def _enforce(helper: Helper, watches: _Watches) -> None:
    """Receives the helper's measurement of each layer, and kills the tasks that exceed their limit."""
    for controller, watch in watches.items():
        room: Room = await helper.receive(Room)
        if violation := watch.record(room.room_bytes):
            message = f"out of disk space: {violation}; write to a volume, or raise storage_opt.size"
            with FaultBoundary(controller.task.id):
                await controller.kill(TaskFailure(message, types.FAILURE_REASON_DISK_LIMIT))
