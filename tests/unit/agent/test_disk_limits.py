"""Which tasks the default limit on writable layers applies to."""

import asyncio
import contextlib
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from orch_agent.worker import disk_limits
from orch_images.layers.snapshots import Snapshots
from orch_proto import defaults
from orch_proto.objects_pb2 import Task


class RunningTask:
    """A stand-in for a task controller that reports when it is killed."""

    is_finished = False
    status = SimpleNamespace(container=SimpleNamespace(pid=-1))

    def __init__(self, task_id: str, killed: asyncio.Queue[str]) -> None:
        self.task = Task(id=task_id)
        self._killed = killed

    async def kill(self, _failure: Exception) -> None:
        self._killed.put_nowait(self.task.id)


def test_upgrade_does_not_kill_large_tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A layer from a version without the limit is exempt, also after its task restarts. A new layer is not."""
    monkeypatch.setattr(defaults, "STORAGE_SIZE_BYTES", 4096)
    monkeypatch.setattr(disk_limits, "CHECK_INTERVAL_S", 0.01)
    (tmp_path / "tasks/old/upper").mkdir(parents=True)

    async def first_killed(snapshots: Snapshots) -> str:
        killed: asyncio.Queue[str] = asyncio.Queue()
        controllers: Any = {name: RunningTask(name, killed) for name in ("old", "new")}
        monitor = asyncio.create_task(disk_limits.enforce_disk_limits(controllers, snapshots))
        try:
            return await asyncio.wait_for(killed.get(), 30)
        finally:
            monitor.cancel()

    with contextlib.closing(Snapshots(tmp_path)) as snapshots:
        for name in ("old", "new"):
            Path(snapshots.prepare(name)[0], "file").write_bytes(os.urandom(65536))
        assert asyncio.run(first_killed(snapshots)) == "new"
