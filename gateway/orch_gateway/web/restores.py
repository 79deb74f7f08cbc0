"""Runs the volume restores that were started from the web UI, in the gateway's background.

The leader cancels a restore when its gRPC call ends, so these calls must outlive the browser tab that started them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

from orch import Client, FailedPrecondition, Notice, TransferProgress
from orch_docker.documents import Json
from orch_proto.control_pb2 import RestorePlan
from orch_support import loggers

_log = loggers.get("gateway")
_PROGRESS_S: Final = 0.5
_MOST_WARNINGS: Final = 100
#: The restores in progress. Each holds a stream to the manager, and the manager limits the number of streams.
_running: Final[set[RunningRestore]] = set()


class RunningRestore:
    """A volume restore that runs as a background task, with its progress and warnings.

    Creating the object starts the restore, with the backup and the node that `plan` names.
    """

    def __init__(self, client: Client, plan: RestorePlan) -> None:
        self.volumes: Final = [volume.name for volume in plan.volumes]
        for name in self.volumes:
            check_not_running(name)
        self.progress: Json = {"step": "Starting"}
        self.warnings: list[str] = []
        first = plan.volumes[0]
        restore = client.with_notices(self._warn).volumes.restore(
            first.name, at=first.backup_time_unix_ms, node=first.target, on_progress=self._advance
        )
        self.task: Final = asyncio.create_task(restore)
        self.task.add_done_callback(self._end)
        _running.add(self)

    async def follow(self) -> AsyncGenerator[Json]:
        """Yields the restore's progress periodically until it ends, and raises its error if it fails.

        Closing the generator does not cancel the restore.
        """
        while not self.task.done():
            yield {"progress": self.progress}
            await asyncio.wait([self.task], timeout=_PROGRESS_S)
        self.task.result()

    def _advance(self, report: TransferProgress) -> None:
        if report.counts is None:
            self.progress = {"step": report.message}
        else:
            self.progress = self.progress | {"done": report.counts.done_bytes, "total": report.counts.total_bytes}

    def _warn(self, notice: Notice) -> None:
        if len(self.warnings) < _MOST_WARNINGS:
            self.warnings.append(": ".join(filter(None, (notice.what, notice.why))))

    def _end(self, _task: object) -> None:
        _running.remove(self)
        if not self.task.cancelled() and (error := self.task.exception()):
            _log.warning("ui.restore_failed", volume=self.volumes[0], reason=error)


def check_not_running(volume: str) -> None:
    """Raises `FailedPrecondition` if this gateway process is already restoring the volume."""
    for restore in _running:
        if volume in restore.volumes:
            step = restore.progress["step"]
            raise FailedPrecondition(f"volume {volume} is being restored", step, "wait until it has finished")


def is_any_running() -> bool:
    """Returns whether any volume restore is running, in which case the gateway must not exit as idle."""
    return bool(_running)


async def cancel_all() -> None:
    """Cancels all running restores and waits for them, as Ctrl-C does for ``orch volume restore``."""
    tasks = [restore.task for restore in _running]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
