"""``blkio_config`` and ``cpuset`` as limits of a service's tasks."""

from orch_proto.types_pb2 import BlockDeviceLimit
from support.compose.loading import service


def test_limits_are_grouped_by_device() -> None:
    """Settings for the same device form one limit, sizes accept units, and cpuset is passed on."""
    text = """
blkio_config:
  weight: 300
  weight_device: [{path: /dev/sdb, weight: 400}]
  device_read_bps: [{path: /dev/sdb, rate: 12mb}, {path: /dev/sda, rate: 1024}]
  device_write_iops: [{path: /dev/sdb, rate: 30}]
cpuset: 0-1,3
"""
    limits = service(text).task.resources.limits
    assert limits.blkio_weight == 300
    assert list(limits.blkio_devices) == [
        BlockDeviceLimit(path="/dev/sda", read_bytes_per_s=1024),
        BlockDeviceLimit(path="/dev/sdb", weight=400, read_bytes_per_s=12 << 20, writes_per_s=30),
    ]
    assert limits.cpuset == "0-1,3"
