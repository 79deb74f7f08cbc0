"""Freezes the tasks that mount a group of volumes. The supervisor thaws them in time, whatever happens to the agent."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.containers.supervisor_connection import SupervisorConnection
from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.task.freeze_gate import FreezeGate
from orch_agent.volumes.errors import PauseTooLong, VolumeError
from orch_agent.worker.worker import Worker
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_runtime import names
from orch_runtime.errors import WrongState

_WHILE_STOPPED: Final = "run orch backup run between orch stack stop and orch stack start"


@dataclass(frozen=True, slots=True)
class Pause:
    """A time during which no task has written to the volumes."""

    began_at_monotonic_s: float
    #: 0 if no task was running.
    duration_ms: int


class TaskFreezer:
    """Freezes this node's tasks.

    Args:
        runtime_socket: the supervisor's socket.
        worker: has the node's tasks.
        gate: the one that their controllers use.
        named_volumes: returns the volumes that a task mounts.
    """

    def __init__(
        self, runtime_socket: Path, worker: Worker, gate: FreezeGate, named_volumes: Callable[[Task], frozenset[str]]
    ) -> None:
        self._runtime_socket = runtime_socket
        self._worker = worker
        self._gate = gate
        self._named_volumes = named_volumes

    async def run_frozen(self, volumes: Sequence[str], work: Callable[[], Awaitable[None]], max_pause_ms: int) -> Pause:
        """Runs `work` while no task can write to the volumes. If no task that mounts them runs, it may take any time.

        Raises:
            VolumeError: the tasks could not be frozen, or were thawed before the work was done.
        """

        def mounts_volumes(task: Task) -> bool:
            return not self._named_volumes(task).isdisjoint(volumes)

        if not self._worker.has_adopted_tasks:
            raise VolumeError("the node is still starting", "try again")
        try:
            async with asyncio.timeout(defaults.SNAPSHOT_LOCK_WAIT_MS / 1000):
                await self._gate.wait_until_idle(mounts_volumes)
        except TimeoutError:
            why = "a task that mounts the volume is still starting, stopping or receiving files"
            raise VolumeError(why, "try again when it has finished") from None
        with self._gate.closed(mounts_volumes), ExitStack() as trackers:
            began_s = time.monotonic()
            controllers = self._worker.controllers.values()
            mounting = [each for each in controllers if each.has_container and mounts_volumes(each.task)]
            if not mounting:
                await work()
                return Pause(began_s, 0)
            for controller in mounting:
                trackers.enter_context(controller.tracker.frozen())
            if not await self._finishes_frozen([controller.task.id for controller in mounting], work, max_pause_ms):
                raise PauseTooLong(
                    f"the snapshot needs a longer pause than max_pause ({max_pause_ms / 1000:g}s), so the tasks were "
                    "thawed and nothing was saved",
                    "raise x-orch.backup.max_pause, schedule the backup for a quieter time, back up a volume with the "
                    f"database's dumps instead, or {_WHILE_STOPPED}",
                )
            return Pause(began_s, math.ceil((time.monotonic() - began_s) * 1000))

    async def _finishes_frozen(self, task_ids: list[str], work: Callable[[], Awaitable[None]], limit_ms: int) -> bool:
        """Returns whether the containers were frozen from the work's start to its end."""
        try:
            # Closing the connection thaws them too.
            async with SupervisorConnection(self._runtime_socket) as supervisor:
                async with asyncio.timeout(limit_ms / 1000):
                    _, confirmation = supervisor.send(names.OP_FREEZE, {"ids": task_ids, "timeout_ms": limit_ms})
                    await confirmation
                    await work()
                return bool((await supervisor.call(names.OP_THAW, {}))["was_frozen"])
        except TimeoutError:
            return False
        except LinkLost as error:
            raise VolumeError("the node's runtime was restarted during the snapshot", "try again") from error
        except LinkRefused as error:
            advice = "try again" if error.kind == WrongState.kind else _WHILE_STOPPED
            raise VolumeError(f"cannot freeze the volume's tasks: {error}", advice) from error
