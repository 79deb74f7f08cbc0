"""Only a pool that is dead, read-only, missing or hanging counts as failed. See decision 121."""

from __future__ import annotations

import asyncio
import errno
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from orch_agent.volumes.pool_probe import PoolProbe
from orch_agent.volumes.store import VolumeStore
from orch_proto import defaults


async def failure_of(probe: PoolProbe) -> str:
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
    probe = PoolProbe(Mock(pool=Mock(path="/pool", write_probe=Mock(side_effect=[OSError(number, ""), True]))))

    async def scenario() -> None:
        assert await failure_of(probe) == failure
        assert await failure_of(probe) == ""

    asyncio.run(scenario())


def test_a_pool_is_missing_only_if_the_node_has_had_one(tmp_path: Path) -> None:
    """Its file system is not mounted, or the pool has been deleted from under a volume."""
    probe = PoolProbe(VolumeStore(tmp_path))

    async def scenario() -> None:
        assert await failure_of(probe) == ""
        (tmp_path / ".pool").symlink_to(tmp_path / "unmounted")
        assert await failure_of(probe) == f"the btrfs pool {tmp_path}/.pool is missing"
        (tmp_path / ".pool").unlink()
        (tmp_path / "data").mkdir()
        (tmp_path / "data/_data").symlink_to("../.pool/volumes/data.1")
        assert await failure_of(probe) == f"the btrfs pool {tmp_path}/.pool is missing"

    asyncio.run(scenario())


def test_a_slow_pool_works_until_a_write_has_hung_for_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """A check never waits for the disk, and never starts a second write."""
    completes = threading.Event()
    write = Mock(side_effect=lambda: completes.wait(60))
    probe = PoolProbe(Mock(pool=Mock(write_probe=write)))

    async def scenario() -> None:
        assert await probe.check()
        monkeypatch.setattr(defaults, "POOL_HANG_MS", 1)
        assert not await probe.check()
        assert "has not completed a write" in probe.failure
        completes.set()
        assert await failure_of(probe) == ""
        assert write.call_count == 1

    asyncio.run(scenario())
