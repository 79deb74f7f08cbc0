"""When a node reports resource pressure, and what it blames."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from orch_agent.host.capacity import read_disks, read_memory
from orch_agent.host.resource_pressure import ResourcePressureMonitor
from orch_agent.observability.consumers import disk_consumers
from orch_images.store import ImageStore
from orch_proto.objects_pb2 import Consumer
from orch_proto.types_pb2 import Capacity
from support.simulation.virtual_time import run

pytestmark = pytest.mark.guarantee("the status is true")


def test_pressure_must_last_and_outlives_the_daemon(tmp_path: Path) -> None:
    """Neither a peak, a figure that hovers, a slow measurement nor a restart changes the status."""

    async def daemon(*phases: tuple[int, int]) -> list[list[int]]:
        async def read() -> list[Capacity]:
            return [Capacity(resource="space", path="/state", used=percent, free=100 - percent)]

        async def find(_capacity: Capacity) -> list[Consumer]:
            await asyncio.sleep(100)
            return [Consumer(kind="logs", amount=50), Consumer(kind="cache")]

        def report() -> None:
            reports.append([len(each.consumers) for each in monitor.pressures])

        reports: list[list[int]] = []
        monitor = ResourcePressureMonitor(tmp_path / "pressures", read, find)
        report()
        running = asyncio.create_task(monitor.run(report))
        for phase in phases:
            percent, seconds = phase
            await asyncio.sleep(seconds)
        running.cancel()
        await asyncio.wait([running])
        return reports

    assert run(daemon((99, 25), (89, 100), (99, 25))) == [[]]
    assert run(daemon((90, 40))) == [[], [0]]
    assert run(daemon((89, 1100), (50, 5), (90, 200))) == [[0], [1]]
    assert run(daemon((86, 20))) == [[1], []]
    assert run(daemon((99, 200), (100, 200))) == [[], [0], [1], [1]], "the last per cent is news"


def test_each_full_disk_keeps_its_number(tmp_path: Path) -> None:
    """The number identifies its problem. A later one takes the lowest that is free."""
    used = dict.fromkeys("abc", 0)

    async def read() -> list[Capacity]:
        return [Capacity(resource="space", path=path, used=each, free=100 - each) for path, each in used.items()]

    async def find(_capacity: Capacity) -> list[Consumer]:
        return []

    async def scenario() -> None:
        async def numbers(**percents: int) -> dict[str, int]:
            used.update(percents)
            await asyncio.sleep(200)
            return {each.capacity.path: each.number for each in monitor.pressures}

        monitor = ResourcePressureMonitor(tmp_path / "pressures", read, find)
        running = asyncio.create_task(monitor.run(lambda: None))
        assert await numbers(a=99) == {"a": 0}
        assert await numbers(b=95) == {"a": 0, "b": 1}
        assert await numbers(a=10, b=100) == {"b": 1}
        assert await numbers(c=99) == {"b": 1, "c": 0}
        running.cancel()
        await asyncio.wait([running])

    run(scenario())


def test_a_pool_that_cannot_grow_is_short_of_space(tmp_path: Path) -> None:
    """That holds however little of it is in use, and ends when it can grow again."""
    pool = Capacity(resource="space", path="pool", used=40, free=60, cannot_grow=True)

    async def scenario() -> None:
        monitor = ResourcePressureMonitor(
            tmp_path / "pressures", AsyncMock(return_value=[pool]), AsyncMock(return_value=[])
        )
        running = asyncio.create_task(monitor.run(lambda: None))
        await asyncio.sleep(60)
        assert [each.capacity.cannot_grow for each in monitor.pressures] == [True]
        pool.cannot_grow = False
        await asyncio.sleep(60)
        assert not monitor.pressures
        running.cancel()
        await asyncio.wait([running])

    run(scenario())


def test_a_volume_with_too_many_files_does_not_hide_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    images = ImageStore(tmp_path / "images", durable=False)
    for name, files in (("volumes/many", 150), ("volumes/few", 30), ("logs", 3)):
        (tmp_path / name).mkdir(parents=True)
        for number in range(files):
            (tmp_path / name / str(number)).symlink_to("/usr")

    def measure() -> dict[str, tuple[int, bool]]:
        capacity = Capacity(resource="inodes", path=str(tmp_path), used=1000)
        found = asyncio.run(disk_consumers(tmp_path, images, capacity))
        assert sum(each.amount for each in found) == 1000
        return {each.name or each.kind: (each.amount, each.is_partial) for each in found}

    assert measure()["many"] == (150, False)
    assert "files" in measure()
    monkeypatch.setattr("orch_proto.defaults.PRESSURE_FILES", 150)
    found = measure()
    assert (found["many"][1], found["few"], found["logs"]) == (True, (30, False), (3, False))
    assert "files" not in found
    assert {each.path for each in read_disks(tmp_path)} == {str(tmp_path)}
    assert not read_disks(tmp_path, ignored=str(tmp_path.parent))


def test_the_limit_of_a_cgroup_counts_and_its_cache_is_free(tmp_path: Path) -> None:
    (tmp_path / "memory.current").write_text("990\n")
    (tmp_path / "memory.stat").write_text("file 700\nshmem 200\nactive_file 300\ninactive_file 200\n")
    (tmp_path / "memory.max").write_text("max\n")
    assert read_memory([tmp_path]).free > 1000
    (tmp_path / "memory.max").write_text("1000\n")
    assert read_memory([tmp_path / "missing", tmp_path]) == Capacity(resource="memory", used=490, free=510)


@pytest.mark.parametrize(("cache_kib", "free_kib"), [(700, 650), (60, 50)])
def test_the_cache_of_zfs_is_free_above_its_minimum(tmp_path: Path, cache_kib: int, free_kib: int) -> None:
    """It grows into nearly all unused memory, and the kernel does not count it as available."""
    (tmp_path / "meminfo").write_text("MemTotal: 1000 kB\nMemAvailable: 50 kB\n")
    statistics = tmp_path / "spl/kstat/zfs/arcstats"
    statistics.parent.mkdir(parents=True)
    statistics.write_text(f"9 1 0x01 2 96 1 2\nname  type data\nc_min  4  102400\nsize  4  {cache_kib * 1024}\n")
    memory = read_memory(proc=tmp_path)
    assert (memory.used, memory.free) == ((1000 - free_kib) * 1024, free_kib * 1024)
