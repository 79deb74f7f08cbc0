"""Adapts the backups and volumes in a restored cluster state, before its manager starts.

Volumes that were on removed nodes are recorded as lost, so their tasks wait for the data instead of starting with an
empty volume (decision 100).
"""

from collections.abc import Iterable

from orch_manager.ca.roots import expiry_ms
from orch_manager.scheduling.data_safety.copies import is_lost_with_node
from orch_manager.state.volumes.backups import policy_of, settings_of
from orch_manager.state.volumes.copies import (
    CURRENT,
    DIVERGED,
    LOST,
    ORPHANED,
    copies_of,
    copy_on,
    local_volumes,
    lost_copies,
)
from orch_manager.state.volumes.copy_changes import as_lost, inherit_anonymous_use, new_copy
from orch_manager.store.tables import State
from orch_model.volumes.policies import SLOT
from orch_proto.backups_pb2 import BackupTarget
from orch_proto.objects_pb2 import Cluster, Node, Task, Volume, VolumeCopy


def pause_backups(state: State, cluster: Cluster, target: BackupTarget | None, now_unix_ms: int) -> None:
    """Puts a cluster that has a backup target into recovery mode, in which it writes nothing to that target.

    If `target` is given, it replaces the stored target, because the backups may have been moved or copied.
    """
    settings = settings_of(state)
    if settings is None:
        return
    cluster.recovery_mode_since_unix_ms = now_unix_ms
    if target is not None:
        settings.target.CopyFrom(target)


def remove_nodes(state: State, cluster: Cluster, nodes: Iterable[Node], former_leader_id: str) -> None:
    """Removes nodes from the state, revokes their certificates, and records their volumes as lost."""
    names = {}
    for node in nodes:
        names[node.id] = node.description.hostname
        cluster.removed_nodes.add(node_id=node.id, not_after_unix_ms=expiry_ms(node))
        state.remove(Node, node.id)
    for copy in state.all(VolumeCopy):
        if state.get(Node, copy.node_id):
            continue
        if is_lost_with_node(state, copy):
            state.put(as_lost(copy, names.get(copy.node_id, "")))
        elif copy.state != LOST:
            state.remove(VolumeCopy, copy.id)
    # A volume may have got its data and its first backup after the state was saved. Its node is then unknown.
    volumes = {record.spec.annotations.name for record in state.all(Volume)}
    volumes.update(name for task in state.all(Task) for name in local_volumes(task))
    for volume in sorted(volumes):
        if SLOT not in volume and policy_of(state, volume) is not None and not copies_of(state, volume):
            copy = as_lost(new_copy(volume, former_leader_id), names.get(former_leader_id, ""))
            copy.meta.CopyFrom(cluster.meta)
            copy.is_shared = True
            state.put(copy)


def keep_surviving_volumes(state: State, node_id: str, volumes: Iterable[str]) -> None:
    """Records a surviving node's data as current for those of its volumes that the state would count as lost.

    Such a volume was created on that node, or moved there, after the state was saved. Its backup must not replace it.
    """
    for volume in volumes:
        lost = lost_copies(state, volume)
        recorded = copy_on(state, volume, node_id) or VolumeCopy()
        # A node does not know that its copy is out of use after a forced drain, or if it was cut off during a failover.
        if len(lost) != 1 or recorded.state in (CURRENT, DIVERGED, ORPHANED):
            continue
        copy = new_copy(volume, node_id)
        copy.meta.CopyFrom(lost[0].meta)
        copy.state = CURRENT
        copy.generation = recorded.generation + 1
        copy.is_shared = lost[0].is_shared
        inherit_anonymous_use(copy, lost[0])
        copy.replicas.extend(lost[0].replicas)
        state.remove(VolumeCopy, lost[0].id)
        state.put(copy)
