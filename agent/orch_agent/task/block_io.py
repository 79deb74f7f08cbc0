"""Converts block I/O limits to OCI form, resolving device paths to device numbers."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import Any, Final

from orch_agent.errors import TaskFailure
from orch_proto import types_pb2 as types

_RATES: Final = {
    "read_bytes_per_s": "throttleReadBpsDevice",
    "write_bytes_per_s": "throttleWriteBpsDevice",
    "reads_per_s": "throttleReadIOPSDevice",
    "writes_per_s": "throttleWriteIOPSDevice",
}


def block_io(limits: types.Limits) -> dict[str, Any]:
    """Returns the ``linux.resources.blockIO`` section.

    Raises:
        TaskFailure: a path is not a block device on this node.
    """
    wanted: dict[str, Any] = {"weight": limits.blkio_weight} if limits.blkio_weight else {}
    for device in limits.blkio_devices:
        numbers = _numbers(device.path)
        if device.weight:
            wanted.setdefault("weightDevice", []).append({**numbers, "weight": device.weight})
        for field, key in _RATES.items():
            if rate := getattr(device, field):
                wanted.setdefault(key, []).append({**numbers, "rate": rate})
    return wanted


def _numbers(path: str) -> dict[str, int]:
    try:
        status = Path(path).stat()
    except OSError as error:
        raise TaskFailure(f"blkio_config: {path}: {error.strerror}", types.FAILURE_REASON_START) from error
    if not stat.S_ISBLK(status.st_mode):
        raise TaskFailure(f"blkio_config: {path} is not a block device on this node", types.FAILURE_REASON_START)
    return {"major": os.major(status.st_rdev), "minor": os.minor(status.st_rdev)}
