"""Mounting volumes and images with the real kernel."""

import asyncio
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_agent.volumes.errors import VolumeError
from orch_agent.volumes.mount_points import MountPoints
from orch_kernel.mounts import mount
from orch_model.volumes.drivers import FileSystem
from orch_proto import defaults

pytestmark = pytest.mark.needs("root")


@pytest.fixture
def points(tmp_path: Path) -> Iterator[MountPoints]:
    """Another instance cleans up, as the agent does after a restart."""
    root = tmp_path / "mount points"
    yield MountPoints(root)
    asyncio.run(MountPoints(root).release(lambda _task: True))
    assert not list(root.iterdir())


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[FileSystem]:
    if not (shutil.which("mkfs.ext4") and Path("/dev/loop-control").exists()):
        pytest.skip("needs mkfs.ext4 and loop devices")
    subprocess.run(["mkfs.ext4", "-q", tmp_path / "disk", "4M"], check=True)
    device = subprocess.check_output(["losetup", "--find", "--show", tmp_path / "disk"], text=True).strip()
    yield FileSystem("ext4", device, ("noatime",))
    subprocess.run(["losetup", "--detach", device], check=True)


def test_block_device_keeps_its_data(disk: FileSystem, points: MountPoints) -> None:
    """It stays mounted until the last task that mounts it exits, and unmounting deletes nothing."""

    async def scenario() -> None:
        point, _ = await asyncio.gather(*(points.mount_volume(task, "data", disk) for task in "ab"))
        (point / "file").write_text("precious")
        await points.release(lambda task: task == "a")
        assert point.is_mount()
        await points.release(lambda task: task == "b")
        assert not point.exists()
        assert (await points.mount_volume("c", "data", disk) / "file").read_text() == "precious"

    asyncio.run(scenario())


def test_image_with_many_layers_is_mounted(points: MountPoints, tmp_path: Path) -> None:
    """The topmost layer wins, even if the paths of the layers exceed the size of mount options."""
    layers = [tmp_path / f"{number:064}" for number in range(120)]
    for layer in layers:
        layer.mkdir()
        (layer / "file").write_text(layer.name)
    point = asyncio.run(points.mount_image("a", "sha256:1", [str(layer) for layer in layers]))
    assert (point / "file").read_text() == layers[0].name
    assert points.image_ids() == {"sha256:1"}
    with pytest.raises(VolumeError, match="subpath missing: No such file"):
        asyncio.run(points.check_subpath(point, "missing"))


@pytest.mark.skipif(not os.access("/dev/fuse", os.W_OK), reason="needs FUSE")
def test_unresponsive_file_system_blocks_nothing(points: MountPoints, monkeypatch: pytest.MonkeyPatch) -> None:
    """Access times out and unmounting works. A FUSE mount without a server hangs like an unreachable NFS server."""
    monkeypatch.setattr(defaults, "VOLUME_COPY_TIMEOUT_MS", 500)

    async def scenario(fuse: int) -> None:
        volume = FileSystem("tmpfs", "tmpfs")
        point = await points.mount_volume("a", "data", volume)
        mount("silent", str(point), "fuse", 0, f"fd={fuse},rootmode=40000,user_id=0,group_id=0")
        assert await points.mount_volume("b", "data", volume) == point
        with pytest.raises(VolumeError, match="timed out"):
            await points.populate(point, [], "/data")
        await points.release(lambda _task: True)
        assert not point.parent.exists()

    with Path("/dev/fuse").open("r+b", buffering=0) as device:
        asyncio.run(scenario(device.fileno()))
