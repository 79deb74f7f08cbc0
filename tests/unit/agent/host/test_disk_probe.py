"""Only a disk that is dead, read-only, missing or hanging counts as failed. See decision 121."""

import asyncio
import errno
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from orch_agent.host.disk_probe import DiskProbe, directory_probe
from orch_agent.volumes.pool_monitor import PoolMonitor
from orch_agent.volumes.store import VolumeStore
from orch_proto import defaults


async def failure_of(probe: DiskProbe) -> str:
    """Returns the result of a new write, however long that takes."""
    await probe.check()
    assert probe._write is not None
    await asyncio.wait([probe._write])
    return probe.failure


@pytest.mark.parametrize(
    ("number", "failure"),
    [
        (errno.EIO, "the btrfs pool /pool cannot be written (Input/output error)"),
        (errno.EROFS, "the btrfs pool /pool cannot be written (Read-only file system)"),
        (errno.ENOSPC, ""),
        (errno.EDQUOT, ""),
        (errno.EMFILE, ""),
    ],
)
def test_an_error_is_a_failure_unless_it_is_a_shortage(number: int, failure: str) -> None:
    """The next successful write ends the failure."""
    probe = DiskProbe("the btrfs pool /pool", Mock(side_effect=[OSError(number, ""), True]))

    async def scenario() -> None:
        assert await failure_of(probe) == failure
        assert await failure_of(probe) == ""

    asyncio.run(scenario())


def test_a_pool_is_missing_only_if_the_node_has_had_one(tmp_path: Path) -> None:
    """Its file system is not mounted, or the pool has been deleted from under a volume."""
    probe = PoolMonitor(VolumeStore(tmp_path), lambda _: ()).probe

    async def scenario() -> None:
        assert await failure_of(probe) == ""
        (tmp_path / ".pool").symlink_to(tmp_path / "unmounted")
        assert await failure_of(probe) == f"the btrfs pool {tmp_path}/.pool is missing"
        (tmp_path / ".pool").unlink()
        (tmp_path / "data").mkdir()
        (tmp_path / "data/_data").symlink_to("../.pool/volumes/data.1")
        assert await failure_of(probe) == f"the btrfs pool {tmp_path}/.pool is missing"

    asyncio.run(scenario())


def test_a_slow_disk_works_until_a_write_has_hung_for_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """A check never waits for the disk, and never starts a second write."""
    completes = threading.Event()
    write = Mock(side_effect=lambda: completes.wait(60))
    probe = DiskProbe("the disk", write)

    async def scenario() -> None:
        assert await probe.check()
        monkeypatch.setattr(defaults, "POOL_HANG_MS", 1)
        assert not await probe.check()
        assert "has not completed a write" in probe.failure
        completes.set()
        assert await failure_of(probe) == ""
        assert write.call_count == 1

    asyncio.run(scenario())


def test_a_directory_is_opened_for_each_check_but_rarely_written(tmp_path: Path) -> None:
    """An idle node notices soon that its disk refuses writes, without keeping that disk busy."""
    probe, file = directory_probe(tmp_path), tmp_path / ".probe"

    async def scenario() -> None:
        assert await failure_of(probe) == ""
        written = file.read_bytes()
        assert await failure_of(probe) == ""
        assert file.read_bytes() == written != b""
        file.unlink()
        file.mkdir()
        assert await failure_of(probe) == f"the disk of {tmp_path} cannot be written (Is a directory)"

    asyncio.run(scenario())


def test_an_io_error_is_not_called_damaged_metadata(tmp_path: Path) -> None:
    """Nobody knows whether such a volume keeps its data."""
    store = VolumeStore(tmp_path)
    store.ensure("data")
    (tmp_path / "data/volume.json").unlink()
    (tmp_path / "data/volume.json").symlink_to("/proc/self/mem")  # Reading its first page fails with EIO.
    assert store.inspect("data").damage == f"{tmp_path}/data cannot be read (Input/output error); check the disk"
