"""Rebuilds a manager's state and identity from a backup, whichever datastore the backup came from.

The restored cluster has one manager, with the node ID of the manager that created the backup. The CA, services, secrets
and all IDs are preserved, so nodes with certificates from that CA reconnect automatically. The other former managers
become workers until they are promoted again. If all hosts were lost, one new node replaces all the old nodes.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_consensus.datastore import Member, term_after_restore
from orch_consensus.errors import StateUnsupported
from orch_manager import datastores
from orch_manager.ca.roots import issue_to_node, rotate_tokens, trusted_roots
from orch_manager.clock import IdSource
from orch_manager.state.autolock import current_key
from orch_manager.state.volumes.copies import DIVERGED, STALE
from orch_manager.store.errors import StoreError
from orch_manager.store.schema import KINDS, StoreObject
from orch_manager.store.snapshot import snapshot_writer
from orch_manager.store.tables import State
from orch_manager.upgrade.schema_migration import read_migrated
from orch_manager.volumes.backups.restored_state import pause_backups, remove_nodes
from orch_proto.backups_pb2 import BackupTarget
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.objects_pb2 import Cluster, Node, VolumeCopy
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NodeRole
from orch_proto.types_pb2 import Meta
from orch_rpc.backups import Backup
from orch_rpc.certificates import new_key, new_request
from orch_rpc.errors import InvalidArgument
from orch_rpc.identity import Identity


@dataclass(frozen=True, slots=True)
class Restored:
    """The cluster state and the manager's TLS identity that were recovered from a backup."""

    #: The initial content of the store.
    objects: Sequence[StoreObject]
    cluster: Cluster
    #: This manager's node, with its new certificate.
    node: Node
    identity: Identity
    #: The log index and the term at which the backup was taken.
    index: int
    term: int


def restore(backup: Backup, now_unix_ms: int, *, target: BackupTarget | None = None, only_node: str = "") -> Restored:
    """Builds the cluster state and a new manager certificate from a backup, without writing anything.

    A backup of the previous feature release goes through the schema migration first.

    Args:
        backup: the backup of the cluster's state.
        now_unix_ms: the current time.
        target: the backup target that the backup came from, or None if it came from a file.
        only_node: the name of a new node that replaces all other nodes. Empty keeps the nodes.

    Raises:
        InvalidArgument: the backup is unreadable, incomplete, too old or too new.
        FailedPrecondition: the backup's cluster has no certificate authority.
    """
    try:
        migrated = read_migrated(backup.data, now_unix_ms)
    except StateUnsupported as error:
        raise InvalidArgument("cannot use the backup", error.reason, error.advice) from error
    except StoreError as error:
        raise InvalidArgument(
            "cannot use the backup", str(error), "restore it with the version that created it"
        ) from error
    items = [item for kind in KINDS for item in migrated.all(kind)]
    cluster = next((item for item in items if isinstance(item, Cluster)), None)
    if cluster is None:
        raise InvalidArgument("cannot use the backup", "it contains no cluster", "use another backup")
    cluster.ClearField("web_ui_sessions")  # Some of these sessions may have been ended since the backup.
    # The join tokens may have leaked, and been rotated, since the backup.
    rotate_tokens(cluster.root_ca, worker=True, manager=True)
    for item in items:
        if isinstance(item, VolumeCopy):
            item.is_leased = False  # the original cluster may still renew the lease, or have lifted the fence
        if isinstance(item, VolumeCopy) and item.state == STALE:
            item.state = DIVERGED  # The volume may have moved back to this node since the backup.
    state = _state_of(items)
    pause_backups(state, cluster, target, now_unix_ms)
    if only_node:
        remove_nodes(state, cluster, backup.header.node_id)
        node = _new_node(only_node, backup.header.index, now_unix_ms)
    else:
        node = state.get(Node, backup.header.node_id) or Node(id=backup.header.node_id)
    key = new_key()
    for stored_node in state.all(Node):
        stored_node.ClearField("manager")
        stored_node.status.restored = True
        stored_node.role = stored_node.spec.desired_role = NodeRole.NODE_ROLE_WORKER
    node.role = node.spec.desired_role = NodeRole.NODE_ROLE_MANAGER
    node.certificate.CopyFrom(issue_to_node(cluster, node, new_request(key, node.id), now_unix_ms))
    identity = Identity(node.certificate.certificate_pem, key, trusted_roots(cluster.root_ca))
    others = [item for kind in KINDS for item in state.all(kind) if item is not node]
    return Restored([*others, node], cluster, node, identity, backup.header.index, backup.header.term)


def _new_node(name: str, index: int, now_unix_ms: int) -> Node:
    meta = Meta(version_index=index, created_at_unix_ms=now_unix_ms, updated_at_unix_ms=now_unix_ms)
    node = Node(id=IdSource().new(), meta=meta)
    node.spec.annotations.name = node.description.hostname = name
    node.spec.availability = NODE_AVAILABILITY_ACTIVE
    return node


def _state_of(items: Sequence[StoreObject]) -> State:
    state = State()
    for item in items:
        state.put(item)
    return state


async def write(restored: Restored, state_dir: Path, address: str, spec: DatastoreSpec, *, overwrite: bool) -> None:
    """Writes a restored cluster state to the state directory or to etcd. See `datastores.create_state`."""
    await datastores.create_state(
        state_dir,
        Member(datastores.new_raft_id(), restored.node.id, address),
        restored.cluster.id,
        spec,
        overwrite=overwrite,
        unlock_key=current_key([restored.cluster]) or None,
        write_state=snapshot_writer(_state_of(restored.objects), restored.index),
        index=restored.index,
        term=term_after_restore(restored.term, time.time()),
    )
