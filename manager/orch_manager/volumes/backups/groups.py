"""Finds the volumes that are backed up at one moment, and the node that has them."""

from orch_manager.state.volumes.backups import policy_of
from orch_manager.state.volumes.copies import (
    CURRENT,
    copies_of,
    is_usable,
    known_state,
    node_name,
    usable_copies,
)
from orch_manager.store.tables import StoreReader
from orch_manager.volumes.backups.steps import StepFailed
from orch_manager.volumes.groups import VolumeGroup, volume_group
from orch_model.volumes.copies import confirm_command, unconfirmed_reason
from orch_proto import defaults
from orch_proto.objects_pb2 import VolumeCopy
from orch_rpc.errors import FailedPrecondition


def backup_group(reader: StoreReader, what: str, volume: str) -> VolumeGroup:
    """Returns the members of a volume's group that have a backup policy.

    Raises:
        FailedPrecondition: the volume has no policy or no data.
        StepFailed: the volume has several current copies or an unconfirmed one, or the group is too large.
    """
    policy = policy_of(reader, volume)
    copies = [copy for copy in copies_of(reader, volume) if known_state(copy) == CURRENT]
    if not copies:
        raise FailedPrecondition(what, "no node has data in a volume with this name", "see orch volume ls")
    if policy is None:
        advice = 'add `x-orch: {backup: "@daily"}` to the volume in its stack file, and deploy that'
        raise FailedPrecondition(what, "it has no backup schedule", advice)
    if len(copies) > 1:
        nodes = ", ".join(sorted(node_name(reader, copy.node_id) for copy in copies))
        advice = f"keep one, and remove the others: orch volume rm --node NODE {volume}"
        raise StepFailed(what, f"it has separate copies on {nodes}", advice)
    if not is_usable(copies[0]):
        node = node_name(reader, copies[0].node_id)
        advice = f"if that is its data, confirm it: {confirm_command(volume, node)}"
        raise StepFailed(what, unconfirmed_reason(volume, node), advice)

    def has_backup(copy: VolumeCopy) -> bool:
        return policy_of(reader, copy.volume) is not None and usable_copies(reader, copy.volume) == [copy]

    group = volume_group(reader, copies[0], has_backup)
    if len(group.copies) > defaults.BACKUP_GROUP_VOLUMES:
        why = f"more than {defaults.BACKUP_GROUP_VOLUMES} volumes with a backup are in one group"
        raise StepFailed(what, why, "keep the data in fewer volumes, and mount their directories with `subpath`")
    return group
