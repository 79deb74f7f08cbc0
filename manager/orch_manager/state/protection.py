"""Reads how a volume is protected, and which standby it has. See decision 108."""

from __future__ import annotations

from typing import Final

from orch_manager.state.owners import owner_by_name
from orch_manager.state.queries import should_be_manager
from orch_manager.store.tables import StoreReader
from orch_model.volumes.policies import name_shape, slot_patterns
from orch_model.volumes.protection import has_policy, is_protected
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Volume, VolumeCopy
from orch_proto.specs_pb2 import VolumeSpec

_FEW_NUMBERS: Final = 3


def records_of(reader: StoreReader, volume: str) -> list[Volume]:
    """Returns the record with a volume's name, and then those with a slot that can expand to it."""
    shape = name_shape(volume)
    # A node can list thousands of names with a hundred numbers each. One search rules out all their patterns.
    is_ruled_out = shape.count("0") > _FEW_NUMBERS and not reader.find(Volume, slot_shape=shape)
    names = [volume] if is_ruled_out else [volume, *slot_patterns(volume)]
    return [record for name in names for record in reader.find(Volume, name=name)]


def policies_of(reader: StoreReader, volume: str) -> VolumeSpec:
    """Returns the spec with a volume's backup, snapshots, standby and failover. It is empty if it has none of them."""
    for record in records_of(reader, volume):
        if has_policy(record.spec) and record.team == owner_by_name(reader, Volume, volume):
            return record.spec
    return VolumeSpec()


def is_volume_protected(reader: StoreReader, volume: str) -> bool:
    """Returns whether a volume has only one current copy, and must never start empty."""
    return is_protected(policies_of(reader, volume))


def has_standby(reader: StoreReader, copy: VolumeCopy) -> bool:
    """Returns whether a node of the cluster has received a snapshot of a copy. That node may be down."""
    return bool(copy.standby.snapshot_id) and reader.get(Node, copy.standby.node_id) is not None


def has_enough_managers(reader: StoreReader) -> bool:
    """Returns whether the cluster can lose a manager. If not, a lease would only add a way to fail."""
    return sum(map(should_be_manager, reader.find(Node, manages=True))) >= defaults.FAILOVER_MANAGERS
