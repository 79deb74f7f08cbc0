"""Which tasks the default limit on writable layers applies to."""

import asyncio
import contextlib
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from orch_agent.helpers.process import start_helper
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


def test_only_tasks_above_the_limit_are_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A task whose writable layer exceeds the default limit is killed, and a task below the limit is not."""
    monkeypatch.setattr(defaults, "STORAGE_SIZE_BYTES", 32768)
    monkeypatch.setattr(disk_limits, "CHECK_INTERVAL_S", 0.01)

    async def first_killed(snapshots: Snapshots) -> str:
        killed: asyncio.Queue[str] = asyncio.Queue()
        controllers: Any = {name: RunningTask(name, killed) for name in ("small", "large")}
        monitor = asyncio.create_task(disk_limits.enforce_disk_limits(controllers, snapshots))
        try:
            return await asyncio.wait_for(killed.get(), 30)
        finally:
            monitor.cancel()

    with contextlib.closing(Snapshots(tmp_path)) as snapshots:
        for name, size_bytes in (("small", 1), ("large", 65536)):
            Path(snapshots.prepare(name)[0], "file").write_bytes(os.urandom(size_bytes))
        assert asyncio.run(first_killed(snapshots)) == "large"


@pytest.mark.parametrize("names", [("slow", "slower", "large"), ("large", "slow", "slower")])
def test_a_slow_layer_does_not_suspend_other_limits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, names: tuple[str, ...]
) -> None:
    """A task is killed while the layers of another stack's tasks are still being measured."""
    monkeypatch.setattr(disk_limits, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(defaults, "STORAGE_SIZE_BYTES", 32768)
    enforce = disk_limits._enforce

    async def enforce_slowly(helper: Any, watches: Any) -> None:
        await (enforce(helper, watches) if len(watches) == 1 else asyncio.Event().wait())

    monkeypatch.setattr(disk_limits, "_enforce", enforce_slowly)

    async def first_killed(snapshots: Snapshots) -> str:
        killed: asyncio.Queue[str] = asyncio.Queue()
        controllers: Any = {name: RunningTask(name, killed) for name in names}
        controllers["large"].task.stack_id = "other"
        for name in controllers:
            snapshots.prepare(name)
        (snapshots.upper("large") / "file").write_bytes(os.urandom(65536))
        monitor = asyncio.create_task(disk_limits.enforce_disk_limits(controllers, snapshots))
        try:
            return await asyncio.wait_for(killed.get(), 20)
        finally:
            monitor.cancel()

    with contextlib.closing(Snapshots(tmp_path)) as snapshots:
        assert asyncio.run(first_killed(snapshots)) == "large"


def test_one_helper_measures_all_stacks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limits of many stacks are enforced with one helper and one statvfs call, not one of each per stack."""
    monkeypatch.setattr(defaults, "STORAGE_SIZE_BYTES", 32768)
    monkeypatch.setattr(disk_limits, "CHECK_INTERVAL_S", 3600)
    ticks = iter([0.0, 3600.0])
    monkeypatch.setattr(disk_limits, "until_tick_s", lambda _period_s: next(ticks))
    helpers, looks = Mock(wraps=start_helper), Mock(wraps=os.statvfs)
    monkeypatch.setattr(disk_limits, "start_helper", helpers)
    monkeypatch.setattr(os, "statvfs", looks)

    async def kill_all(snapshots: Snapshots) -> None:
        killed: asyncio.Queue[str] = asyncio.Queue()
        controllers: Any = {name: RunningTask(name, killed) for name in map(str, range(20))}
        for name, controller in controllers.items():
            controller.task.stack_id = name
            snapshots.prepare(name)
            (snapshots.upper(name) / "file").write_bytes(os.urandom(65536))
        monitor = asyncio.create_task(disk_limits.enforce_disk_limits(controllers, snapshots))
        try:
            assert {await asyncio.wait_for(killed.get(), 30) for _ in controllers} == controllers.keys()
        finally:
            monitor.cancel()

    with contextlib.closing(Snapshots(tmp_path)) as snapshots:
        asyncio.run(kill_all(snapshots))
    assert (helpers.call_count, looks.call_count) == (1, 1)
