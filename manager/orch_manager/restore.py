"""Restores a manager's state and identity from a backup. orchd runs `python -m orch_manager.restore ...`.

The restored cluster has one manager, with the node ID of the manager that created the backup. The CA, tokens, services,
secrets and all IDs are preserved, so nodes with certificates from that CA reconnect automatically. The other former
managers become workers until they are promoted again.

On success, the program prints `{"node_id": ..., "cluster_id": ...}`. On failure, it exits with status 1 and the last
line of standard error gives the reason.
"""

from __future__ import annotations

import argparse
import io
import json
import random
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_consensus.engine import TERMS_AHEAD, Member
from orch_consensus.errors import ConsensusError
from orch_manager.ca.roots import issue_to_node, trusted_roots
from orch_manager.store.errors import StoreError
from orch_manager.store.schema import StoreObject
from orch_manager.store.snapshot import read_snapshot, snapshot_writer
from orch_manager.store.tables import State
from orch_proto.objects_pb2 import Cluster, Node
from orch_proto.specs_pb2 import NodeRole
from orch_raft.storage import bootstrap_cluster
from orch_rpc.addresses import parse_address
from orch_rpc.backups import Backup, read_backup
from orch_rpc.certificates import new_key, new_request
from orch_rpc.errors import InvalidArgument, OrchError
from orch_rpc.identity import Identity, IdentityStore
from orch_support.clock import now_unix_ms


@dataclass(frozen=True, slots=True)
class Restored:
    """The state and identity recovered from a backup."""

    #: The initial content of the store.
    objects: Sequence[StoreObject]
    cluster: Cluster
    #: This manager's node, with its new certificate.
    node: Node
    identity: Identity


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
    return Restored(items if own is not None else [*items, node], cluster, node, identity)


def write(restored: Restored, backup: Backup, state_dir: Path, identity_dir: Path, address: str) -> None:
    """Writes the state and identity to disk. The identity comes last because it makes the node a member.

    Raises:
        ConsensusError: the state directory is unusable.
        OSError: the identity cannot be written.
    """
    state = State()
    for item in restored.objects:
        state.put(item)
    bootstrap_cluster(
        state_dir,
        Member(random.SystemRandom().getrandbits(63) or 1, restored.node.id, address),
        write_state=snapshot_writer(state, backup.header.index),
        index=backup.header.index,
        term=backup.header.term + TERMS_AHEAD,
    )
    IdentityStore(identity_dir).save(restored.identity)


def main() -> None:
    """Restores the backup named on the command line."""
    parser = argparse.ArgumentParser(prog="orch_manager.restore", description="Restores a manager from a backup.")
    parser.add_argument("--backup", type=Path, required=True, help="the backup file")
    parser.add_argument("--state-dir", type=Path, required=True, help="directory for the new Raft log and snapshots")
    parser.add_argument("--identity-dir", type=Path, required=True, help="directory for the node certificate")
    parser.add_argument("--advertise-address", required=True, help="address that other managers connect to")
    arguments = parser.parse_args()
    try:
        address = parse_address(arguments.advertise_address)
        with arguments.backup.open("rb") as stream:
            backup = read_backup(stream)
        restored = restore(backup, now_unix_ms())
        write(restored, backup, arguments.state_dir, arguments.identity_dir, str(address))
    except (OrchError, ConsensusError, OSError) as error:
        sys.exit(" ".join(str(error).split()))
    sys.stdout.write(json.dumps({"node_id": restored.node.id, "cluster_id": restored.cluster.id}) + "\n")


if __name__ == "__main__":
    main()
