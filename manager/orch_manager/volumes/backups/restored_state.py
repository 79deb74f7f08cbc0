"""Adapts the state in a backup before its manager starts, so that no task can run on an empty volume (decision 100)."""

from __future__ import annotations

from orch_manager.ca.roots import expiry_ms
from orch_manager.control_loops.data_safety.copies import is_lost_with_node
from orch_manager.state.volumes.backups import policy_of, settings_of
from orch_manager.state.volumes.copies import LOST, as_lost, copies_of, local_volumes, new_copy
from orch_manager.store.tables import State
from orch_model.volumes.policies import SLOT
from orch_proto.backups_pb2 import BackupTarget
from orch_proto.objects_pb2 import Cluster, Node, Task, Volume, VolumeCopy


def pause_backups(state: State, cluster: Cluster, target: BackupTarget | None, now_unix_ms: int) -> None:
    """Pauses the backups of a cluster with a target. `target` replaces that, since it may have moved or be a copy."""
    settings = settings_of(state)
    if settings is None:
        return
    cluster.recovery_mode_since_unix_ms = now_unix_ms
    if target is not None:
        settings.target.CopyFrom(target)


def remove_nodes(state: State, cluster: Cluster, former_leader_id: str) -> None:
    """Removes all nodes, revokes their certificates, and records their volumes as lost."""
    names = {}
    for node in state.all(Node):
        names[node.id] = node.description.hostname
        cluster.removed_nodes.add(node_id=node.id, not_after_unix_ms=expiry_ms(node))
        state.remove(Node, node.id)
    for copy in state.all(VolumeCopy):
        if is_lost_with_node(state, copy):
            state.put(as_lost(copy, names.get(copy.node_id, "")))
        elif copy.state != LOST:
            state.remove(VolumeCopy, copy.id)
    # A volume may have got its data and its first backup after the state was saved.
    volumes = {record.spec.annotations.name for record in state.all(Volume)}
    volumes.update(name for task in state.all(Task) for name in local_volumes(task))
    for volume in sorted(volumes):
        if SLOT not in volume and policy_of(state, volume) is not None and not copies_of(state, volume):
            copy = as_lost(new_copy(volume, former_leader_id), names.get(former_leader_id, ""))
            copy.meta.CopyFrom(cluster.meta)
            copy.is_shared = True
            state.put(copy)
