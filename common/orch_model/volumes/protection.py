"""What follows from the policies of a volume: ``backup``, ``snapshots``, ``standby`` and ``failover``."""

from __future__ import annotations

from typing import Final

from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import SNAPSHOT_METHOD_BTRFS, VolumeSpec

#: The labels of the policies that `is_protected` looks for.
PROTECTING_LABELS: Final = ("orch.backup", "orch.standby")


def is_on_btrfs(spec: VolumeSpec) -> bool:
    """Returns whether the volume's data belongs in a subvolume."""
    return spec.snapshots == SNAPSHOT_METHOD_BTRFS or bool(spec.standby_ms)


def is_protected(spec: VolumeSpec) -> bool:
    """Returns whether the volume's data is kept in a second place."""
    return spec.HasField("backup") or bool(spec.standby_ms)


def protection_noun(spec: VolumeSpec) -> str:
    """Names the strongest of a volume's policies, as in "a volume with a standby"."""
    if spec.standby_ms:
        return "a standby"
    return "a backup" if spec.HasField("backup") else "btrfs snapshots"


def has_policy(spec: VolumeSpec) -> bool:
    """Returns whether the spec has any of the policies."""
    return is_protected(spec) or is_on_btrfs(spec) or spec.HasField("failover")


def pool_problem(node: Node) -> str:
    """Returns why a node cannot put volumes on btrfs and what to do about it, or an empty string."""
    if not node.description.engine.protocol_version:
        return "it has never connected; check that orchd is running on it"
    return node.description.btrfs_problem
