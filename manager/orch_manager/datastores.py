"""What differs between the embedded datastore and etcd: their directories, and what only one of them does.

A state directory belongs to etcd if it names an external datastore.
"""

from __future__ import annotations

import random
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

#: Creates the datastore for a store.
DatastoreFactory = Callable[[StateMachine, Observer], Datastore]


def new_raft_id() -> int:
    """Returns the ID for a new member."""
    return random.SystemRandom().getrandbits(63) or 1


def is_initialised(directory: Path) -> bool:
    """Returns whether the directory belongs to a member of a cluster, or to a joining one."""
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
    """Creates a single-member cluster, in etcd unless `spec` is empty.

    Args:
        directory: the member's state directory.
        member: the only member.
        cluster_id: names the cluster to those who find its state in etcd.
        spec: the external datastore.
        overwrite: replace the state of a former cluster in etcd.
        unlock_key: encrypts the key file.
        backup: `write_state`, `index` and `term`, as for `bootstrap_cluster`.

    Raises:
        InvalidDatastore: the spec is not valid.
        ConsensusError: etcd or the directory cannot be used.
    """
    if not spec.ByteSize():
        storage.bootstrap_cluster(directory, member, unlock_key=unlock_key, **backup)
        return
    access = provisioning.new_access(checked_spec(spec))
    # The directory comes first, because it is easier to take back.
    etcd_directory.write_directory(directory, access, member.raft_id, unlock_key)
    await provisioning.create_state(access, Membership((member,)), cluster_id=cluster_id, overwrite=overwrite, **backup)


async def erase_state(directory: Path) -> None:
    """Deletes the cluster's state from etcd. Raises `ExternalDatastoreError` with the command that does so later."""
    spec, member = etcd_directory.read_spec(directory), etcd_directory.read_member(directory)
    try:
        access = provisioning.new_access(spec)  # The real encryption key may be locked, and is not needed.
        access.state_id, access.known_term = member.state_id, member.term
        await provisioning.erase_state(access, last_member=member.raft_id)
    except ExternalDatastoreError as error:
        advice = f"it remains under {spec.prefix} until you run `etcdctl del --prefix {spec.prefix}_`"
        raise ExternalDatastoreError(
            error.reason, f"{advice}, or give init or restore --datastore-overwrite"
        ) from error


def datastore_factory(directory: Path, transport: Transport | None, unlock_key: bytes | None) -> DatastoreFactory:
    """Returns the function that creates the datastore to which the directory belongs."""
    if etcd_directory.is_initialised(directory):
        return lambda machine, observer: EtcdDatastore(directory, machine, observer=observer, unlock_key=unlock_key)
    return lambda machine, observer: EmbeddedDatastore(
        directory, machine, transport=transport, observer=observer, unlock_key=unlock_key
    )


def _in_use(datastore: Datastore) -> Datastore:
    return datastore.current if isinstance(datastore, ReplaceableDatastore) else datastore


def datastore_access(datastore: Datastore) -> DatastoreAccess | None:
    """Returns what another manager needs to read the state, or None if the datastore sends it the state itself."""
    datastore = _in_use(datastore)
    return datastore.access if isinstance(datastore, EtcdDatastore) else None


def replication_service(datastore: Datastore, transport: GrpcTransport) -> RaftService | None:
    """Returns the receiver of the datastore's messages, or None if it sends none."""
    datastore = _in_use(datastore)
    if not isinstance(datastore, EmbeddedDatastore):
        return None
    return RaftService(datastore, transport)


def peer_node_id() -> str:
    """Returns the directly connected node. Calls that ask for it are never forwarded, whatever they claim."""
    caller = current_call().caller
    return caller.forwarded_by or caller.id


async def rotate_encryption_key(datastore: Datastore) -> bool:
    """Replaces the key that encrypts this manager's own copy of the state. Returns False if it has no such copy."""
    datastore = _in_use(datastore)
    if isinstance(datastore, EmbeddedDatastore):
        await datastore.rotate_encryption_key()
        return True
    return False
