"""Predicates on a volume's data protection policies: ``backup``, ``snapshots``, ``standby`` and ``failover``."""

from typing import Final

from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import SNAPSHOT_METHOD_BTRFS, VolumeSpec

#: The labels of the policies that `is_protected` looks for.
PROTECTING_LABELS: Final = ("orch.backup", "orch.standby")


def is_on_btrfs(spec: VolumeSpec) -> bool:
    """Returns whether a volume's policies require it to be a btrfs subvolume, as snapshots and standbys do."""
    return spec.snapshots == SNAPSHOT_METHOD_BTRFS or bool(spec.standby_ms)


def is_protected(spec: VolumeSpec) -> bool:
    """Returns whether a volume has a backup or standby policy, which keeps its data in a second place."""
    return spec.HasField("backup") or bool(spec.standby_ms)


def protection_noun(spec: VolumeSpec) -> str:
    """Returns a phrase for a volume's strongest policy: "a standby", "a backup" or "btrfs snapshots"."""
    if spec.standby_ms:
        return "a standby"
    return "a backup" if spec.HasField("backup") else "btrfs snapshots"


def has_policy(spec: VolumeSpec) -> bool:
    """Returns whether a volume has a backup, snapshots, standby or failover policy."""
    return is_protected(spec) or is_on_btrfs(spec) or spec.HasField("failover")


def pool_problem(node: Node) -> str:
    """Returns why a node cannot put volumes on btrfs and what to do about it, or an empty string."""
    if not node.description.engine.protocol_version:
        return "it has never connected; check that orchd is running on it"
    # A pool that is merely missing has more specific advice in `btrfs_problem`.
    if node.description.pool_failure and not node.description.btrfs_problem:
        return f"{node.description.pool_failure}; check its disk"
    return node.description.btrfs_problem
