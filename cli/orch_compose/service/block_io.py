"""Parses ``blkio_config``: the block I/O weight and per-device limits."""

from __future__ import annotations

from typing import Final

from orch_compose.syntax.view import MappingView
from orch_proto.types_pb2 import BlockDeviceLimit, Limits

#: Maps each ``blkio_config`` list to the value key of its entries and the spec field to set.
_BY_DEVICE: Final = {
    "weight_device": ("weight", "weight"),
    "device_read_bps": ("rate", "read_bytes_per_s"),
    "device_write_bps": ("rate", "write_bytes_per_s"),
    "device_read_iops": ("rate", "reads_per_s"),
    "device_write_iops": ("rate", "writes_per_s"),
}


def read_block_io(service: MappingView, limits: Limits) -> None:
    """Adds the service's ``blkio_config`` to ``limits``."""
    config = service.view("blkio_config")
    limits.blkio_weight = config.integer("weight", 10, 1000) or 0
    devices: dict[str, BlockDeviceLimit] = {}
    for key, (entry_key, field) in _BY_DEVICE.items():
        for node, path in config.items(key):
            entry = MappingView(node, path, service.report)
            device = entry.text("path") or ""
            if not device.startswith("/"):
                entry.error(
                    "path",
                    f"{device!r} is not a valid device",
                    "expected an absolute path on the node",
                    "write /dev/sda",
                )
                continue
            if key == "weight_device":
                value = entry.integer(entry_key, 10, 1000)
            elif key.endswith("_bps"):
                value = entry.size_bytes(entry_key, 1)
            else:
                value = entry.integer(entry_key, 1)
            if value is None:
                if not entry.has(entry_key):
                    entry.error(entry_key, "a value is required", "without it there is no limit")
                continue
            setattr(devices.setdefault(device, BlockDeviceLimit(path=device)), field, value)
    limits.blkio_devices.extend(devices[device] for device in sorted(devices))
