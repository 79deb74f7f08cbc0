"""What follows from the policies of a volume: ``backup``, ``snapshots``, ``standby`` and ``failover``."""

from __future__ import annotations

from orch_proto.specs_pb2 import SNAPSHOT_METHOD_BTRFS, VolumeSpec


def is_on_btrfs(spec: VolumeSpec) -> bool:
    """Returns whether the volume's data belongs in a subvolume."""
    return spec.snapshots == SNAPSHOT_METHOD_BTRFS or bool(spec.standby_ms)


def is_protected(spec: VolumeSpec) -> bool:
    """Returns whether the volume's data is kept in a second place."""
    return spec.HasField("backup") or bool(spec.standby_ms)


def has_policy(spec: VolumeSpec) -> bool:
    """Returns whether the spec has any of the policies."""
    return is_protected(spec) or is_on_btrfs(spec)
