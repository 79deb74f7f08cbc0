"""Converting block I/O limits for the runtime."""

import os
from pathlib import Path

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.task.setup.container_config import resources
from orch_proto.types_pb2 import BlockDeviceLimit, Limits, Resources


def test_invalid_block_device_fails_the_task(tmp_path: Path) -> None:
    """A task does not start without a limit that it requested."""
    for path, reason in ((tmp_path / "none", "No such file"), (Path("/dev/null"), "not a block device")):
        limits = Limits(blkio_devices=[BlockDeviceLimit(path=str(path), weight=10)])
        with pytest.raises(TaskFailure, match=reason):
            resources(limits, Resources())


def test_device_paths_are_resolved_to_numbers() -> None:
    """A device is resolved by path, and its limits use the runtime's names."""
    disks = [path for path in Path("/dev").iterdir() if path.is_block_device()]
    if not disks:
        pytest.skip("this machine has no disk in /dev")
    limits = Limits(blkio_weight=20, blkio_devices=[BlockDeviceLimit(path=str(disks[0]), weight=10, reads_per_s=7)])
    found = resources(limits, Resources())
    device = disks[0].stat().st_rdev
    numbers = f"{os.major(device)}:{os.minor(device)}"
    assert found["block_weight"] == 20
    assert found["block_devices"] == [[numbers, "weight", 10], [numbers, "riops", 7]]
