"""Looks up a volume's data protection: its backup, standby and failover policies. See decision 108."""

from typing import Final

from orch_manager.state.owners import owner_by_name
from orch_manager.state.task_states import should_be_manager
from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.volumes.policies import name_shape, slot_patterns
from orch_model.volumes.protection import has_policy, is_protected
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Volume, VolumeCopy
from orch_proto.specs_pb2 import VolumeSpec

_FEW_NUMBERS: Final = 3


def records_of(reader: StoreReader, volume: str) -> list[Volume]:
    """Returns the Volume objects that apply to a volume name.

    The object with exactly that name comes first, followed by those whose name has a slot placeholder that can expand
    to it.
    """
    shape = name_shape(volume)
    # A node can report thousands of names that contain a hundred numbers each. One index lookup rules out all slot
    # patterns of such a name.
    is_ruled_out = shape.count("0") > _FEW_NUMBERS and not reader.find(Volume, slot_shape=shape)
    names = [volume] if is_ruled_out else [volume, *slot_patterns(volume)]
    return [record for name in names for record in reader.find(Volume, name=name)]


def policies_of(reader: StoreReader, volume: str) -> VolumeSpec:
    """Returns the spec with a volume's backup, snapshot, standby and failover policies, or an empty spec if none."""
    for record in records_of(reader, volume):
        if has_policy(record.spec) and record.team == owner_by_name(reader, Volume, volume):
            return record.spec
    return VolumeSpec()


def configured_lease_ms(reader: StoreReader) -> int:
    """Returns the cluster's setting for the duration of the leases of volumes with `failover`."""
    return cluster_of(reader).spec.dispatcher.failover_lease_ms or defaults.LEASE_MS


def is_volume_protected(reader: StoreReader, volume: str) -> bool:
    """Returns whether a volume has a backup or standby policy.

    Such a volume has only one current copy, and its tasks must never start with an empty volume.
    """
    return is_protected(policies_of(reader, volume))


def has_standby(reader: StoreReader, copy: VolumeCopy) -> bool:
    """Returns whether a volume copy has a standby: a cluster node, possibly down, that has a snapshot of it."""
    return bool(copy.standby.snapshot_id) and reader.get(Node, copy.standby.node_id) is not None


def has_enough_managers(reader: StoreReader) -> bool:
    """Returns whether the cluster has enough managers for automatic failover, so that it can lose one of them.

    With fewer managers, the failover lease would only add another way for a service to fail.
    """
    return sum(map(should_be_manager, reader.find(Node, manages=True))) >= defaults.FAILOVER_MANAGERS
