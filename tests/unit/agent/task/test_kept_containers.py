"""The records of standalone containers stay correct while the disk is slow."""

import asyncio
import threading
from pathlib import Path

import pytest
from msgspec.structs import replace

from orch_agent.task import kept_containers
from orch_agent.task.kept_containers import KeptContainer, KeptContainers
from orch_support.cancellation import TaskGroup
from orch_support.state_files import write_file

OLD = KeptContainer("notes", "image", ["data"], assigned_in="node/0")


class SlowDisk:
    """Counts the writes, and holds the first one until `proceed` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.writes, self.is_writing, self.proceed = 0, threading.Event(), threading.Event()
        monkeypatch.setattr(kept_containers, "write_file", self._write)

    def _write(self, path: Path, content: bytes) -> None:
        self.writes += 1
        if not self.is_writing.is_set():
            self.is_writing.set()
            self.proceed.wait(10)
        write_file(path, content)


def test_a_removal_soon_after_a_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The container does not count as forgotten, and its record is written once and does not come back."""
    kept, deleted = KeptContainers(tmp_path), []

    async def main() -> None:
        await kept.save("key", OLD)
        disk = SlowDisk(monkeypatch)

        def delete(_key: str, container: KeptContainer) -> None:
            deleted.append(container.assigned_in)
            disk.proceed.set()

        async with TaskGroup() as group:
            for _ in range(3):
                kept.note_assigned({"key"}, "node/1", group)
            await asyncio.to_thread(disk.is_writing.wait, 10)
            kept.retain((), group, delete)
        assert disk.writes == 1

    asyncio.run(main())
    assert deleted == ["node/1"]
    assert kept.records == KeptContainers(tmp_path).records == {}


def test_a_start_during_a_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither of the two changes undoes the other."""
    kept = KeptContainers(tmp_path)

    async def main() -> None:
        await kept.save("key", OLD)
        disk = SlowDisk(monkeypatch)
        async with TaskGroup() as group:
            group.create_task(kept.save("key", replace(OLD, name="renamed")))
            await asyncio.to_thread(disk.is_writing.wait, 10)
            kept.note_assigned({"key"}, "node/1", group)
            disk.proceed.set()

    asyncio.run(main())
    assert (
        kept.records == KeptContainers(tmp_path).records == {"key": replace(OLD, name="renamed", assigned_in="node/1")}
    )
