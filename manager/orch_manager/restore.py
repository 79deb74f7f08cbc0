"""Rebuilds a manager's state and identity from a backup, whichever engine it came from.

The restored cluster has one manager, with the node ID of the manager that created the backup. The CA, tokens, services,
secrets and all IDs are preserved, so nodes with certificates from that CA reconnect automatically. The other former
managers become workers until they are promoted again.
"""

from __future__ import annotations

import io
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_consensus.engine import Member, term_after_restore
from orch_manager import engines
from orch_manager.ca.roots import issue_to_node, trusted_roots
from orch_manager.state.autolock import current_key
from orch_manager.state.volume_copies import SUPERSEDED, diverged_state
from orch_manager.store.errors import StoreError
from orch_manager.store.schema import StoreObject
from orch_manager.store.snapshot import read_snapshot, snapshot_writer
from orch_manager.store.tables import State
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.objects_pb2 import Cluster, Node, VolumeCopy
from orch_proto.specs_pb2 import NodeRole
from orch_rpc.backups import Backup
from orch_rpc.certificates import new_key, new_request
from orch_rpc.errors import InvalidArgument
from orch_rpc.identity import Identity


@dataclass(frozen=True, slots=True)
class Restored:
    """The state and identity recovered from a backup."""

    #: The initial content of the store.
    objects: Sequence[StoreObject]
    cluster: Cluster
    #: This manager's node, with its new certificate.
    node: Node
    identity: Identity
    #: The log index and the term at which the backup was taken.
    index: int
    term: int


def restore(backup: Backup, now_unix_ms: int) -> Restored:
    """Builds the state and identity from a backup.

    Raises:
        InvalidArgument: the backup is unreadable or incomplete.
        FailedPrecondition: its cluster has no certificate authority.
    """
    try:
        _, items = read_snapshot(io.BytesIO(backup.data))
    except StoreError as error:
        raise InvalidArgument(
            "cannot use the backup", str(error), "restore it with the version that created it"
        ) from error
    cluster = next((item for item in items if isinstance(item, Cluster)), None)
    if cluster is None:
        raise InvalidArgument("cannot use the backup", "it contains no cluster", "use another backup")
    cluster.ClearField("page_sessions")  # some may have been ended since
    for item in items:
        if isinstance(item, VolumeCopy) and item.state == SUPERSEDED:
            item.state = diverged_state(cluster)  # the volume may have moved back since
    own = next((item for item in items if isinstance(item, Node) and item.id == backup.header.node_id), None)
    node = own if own is not None else Node(id=backup.header.node_id)
    key = new_key()
    for stored_node in (item for item in items if isinstance(item, Node)):
        stored_node.ClearField("manager")
        stored_node.status.restored = True
        stored_node.role = stored_node.spec.desired_role = NodeRole.NODE_ROLE_WORKER
    node.role = node.spec.desired_role = NodeRole.NODE_ROLE_MANAGER
    node.certificate.CopyFrom(issue_to_node(cluster, node, new_request(key, node.id), now_unix_ms))
    identity = Identity(node.certificate.certificate_pem, key, trusted_roots(cluster.root_ca))
    objects = items if own is not None else [*items, node]
    return Restored(objects, cluster, node, identity, backup.header.index, backup.header.term)


async def write(restored: Restored, state_dir: Path, address: str, spec: DatastoreSpec, *, overwrite: bool) -> None:
    """Writes the state to the directory or to etcd. See `engines.create_state`."""
    state = State()
    for item in restored.objects:
        state.put(item)
    await engines.create_state(
        state_dir,
        Member(engines.new_raft_id(), restored.node.id, address),
        restored.cluster.id,
        spec,
        overwrite=overwrite,
        unlock_key=current_key([restored.cluster]) or None,
        write_state=snapshot_writer(state, restored.index),
        index=restored.index,
        term=term_after_restore(restored.term, time.time()),
    )
