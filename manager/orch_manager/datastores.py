"""Creates, opens and erases a manager's datastore, hiding the differences between embedded Raft and etcd.

A state directory belongs to etcd if it names an external datastore, and otherwise to the embedded datastore.
"""

import random
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

from orch_consensus.datastore import Datastore, Member, Observer, StateMachine
from orch_consensus.errors import ExternalDatastoreError
from orch_consensus.membership import Membership
from orch_consensus.replaceable import ReplaceableDatastore
from orch_etcd import directory as etcd_directory
from orch_etcd import provisioning
from orch_etcd.datastore import EtcdDatastore
from orch_model.datastore import checked_spec
from orch_proto.datastore_pb2 import DatastoreAccess, DatastoreSpec
from orch_raft import storage
from orch_raft.driver import EmbeddedDatastore
from orch_raft.transport.client import GrpcTransport
from orch_raft.transport.interface import Transport
from orch_raft.transport.service import RaftService
from orch_rpc.authorization import current_call

#: A function that creates the datastore, given the store's state machine and an observer.
type DatastoreFactory = Callable[[StateMachine, Observer], Datastore]


def new_raft_id() -> int:
    """Returns a random, non-zero Raft ID for a new manager."""
    return random.SystemRandom().getrandbits(63) or 1


def is_initialised(directory: Path) -> bool:
    """Returns whether a state directory already belongs to a manager that is in a cluster or joining one."""
    return etcd_directory.is_initialised(directory) or storage.is_initialised(directory)


async def create_state(
    directory: Path,
    member: Member,
    cluster_id: str,
    spec: DatastoreSpec,
    *,
    overwrite: bool = False,
    unlock_key: bytes | None = None,
    **backup: Any,
) -> None:
    """Creates the stored state of a cluster with one manager: in the embedded datastore, or in etcd.

    Args:
        directory: the manager's state directory.
        member: the only manager.
        cluster_id: stored in etcd, so that whoever finds the state there can tell which cluster it belongs to.
        spec: how to reach etcd. If it is empty, the embedded datastore is used.
        overwrite: replace the state of a former cluster in etcd.
        unlock_key: encrypts the key file.
        backup: `write_state`, `index` and `term` of a backup to restore, as for `bootstrap_cluster`.

    Raises:
        InvalidDatastore: the spec is not valid.
        ConsensusError: etcd or the directory cannot be used.
    """
    if not spec.ByteSize():
        storage.bootstrap_cluster(directory, member, unlock_key=unlock_key, **backup)
        return
    access = provisioning.new_access(checked_spec(spec))
    # Write the directory first, because that is easier to undo than a write to etcd.
    etcd_directory.write_directory(directory, access, member.raft_id, unlock_key)
    await provisioning.create_state(access, Membership((member,)), cluster_id=cluster_id, overwrite=overwrite, **backup)


async def erase_state(directory: Path) -> None:
    """Deletes the cluster's state from etcd.

    Raises:
        ExternalDatastoreError: the deletion failed. The advice has the `etcdctl` command that deletes the state later.
    """
    spec, member = etcd_directory.read_spec(directory), etcd_directory.read_member(directory)
    try:
        access = provisioning.new_access(spec)  # The real encryption key may be locked, and is not needed.
        access.state_id, access.known_term = member.state_id, member.term
        await provisioning.erase_state(access, last_member=member.raft_id)
    except ExternalDatastoreError as error:
        advice = f"it remains under {spec.prefix} until you run `etcdctl del --prefix {shlex.quote(spec.prefix)}_`"
        raise ExternalDatastoreError(
            error.reason, f"{advice}, or give init or restore --datastore-overwrite"
        ) from error


def datastore_factory(directory: Path, transport: Transport | None, unlock_key: bytes | None) -> DatastoreFactory:
    """Returns a factory for the datastore that a state directory is set up for: etcd or embedded Raft."""
    if etcd_directory.is_initialised(directory):
        return lambda machine, observer: EtcdDatastore(directory, machine, observer=observer, unlock_key=unlock_key)
    return lambda machine, observer: EmbeddedDatastore(
        directory, machine, transport=transport, observer=observer, unlock_key=unlock_key
    )


def _in_use(datastore: Datastore) -> Datastore:
    return datastore.current if isinstance(datastore, ReplaceableDatastore) else datastore


def datastore_access(datastore: Datastore) -> DatastoreAccess | None:
    """Returns the settings and keys that another manager needs in order to read the state from etcd.

    Returns None for the embedded datastore, which replicates the state to other managers itself.
    """
    datastore = _in_use(datastore)
    return datastore.access if isinstance(datastore, EtcdDatastore) else None


def replication_service(datastore: Datastore, transport: GrpcTransport) -> RaftService | None:
    """Returns the gRPC service that receives Raft messages from other managers, or None if the datastore is etcd."""
    datastore = _in_use(datastore)
    if not isinstance(datastore, EmbeddedDatastore):
        return None
    return RaftService(datastore, transport)


def peer_node_id() -> str:
    """Returns the ID of the node at the other end of the current gRPC call's connection.

    The calls that use this are never forwarded, so a caller's claim to be forwarding for someone else is ignored.
    """
    caller = current_call().caller
    return caller.forwarded_by or caller.id


async def rotate_encryption_key(datastore: Datastore) -> bool:
    """Rotates the key that encrypts this manager's local copy of the state.

    Returns False without doing anything if the state is in etcd, where a manager has no local copy.
    """
    datastore = _in_use(datastore)
    if isinstance(datastore, EmbeddedDatastore):
        await datastore.rotate_encryption_key()
        return True
    return False
