"""Prepares a manager's state at startup: bootstraps, joins, recovers or resumes a cluster."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

from orch_consensus.datastore import Member
from orch_etcd import directory as etcd_directory
from orch_manager import datastores
from orch_manager.datastores import DatastoreFactory
from orch_manager.server.bootstrap import read_initial_objects
from orch_manager.state.autolock import parse_key
from orch_proto.objects_pb2 import StoreChanges
from orch_proto.raft_pb2 import GetDatastoreResponse
from orch_raft.recovery import force_new_cluster
from orch_raft.storage import bootstrap_cluster, check_unlock_key, is_locked, prepare_joiner
from orch_raft.transport.interface import Transport
from orch_rpc.errors import InvalidArgument
from orch_support import loggers

_log = loggers.get("manager")


@dataclass(frozen=True, slots=True)
class StartupOptions:
    """The startup settings that orchd passes to the manager."""

    #: The directory for the Raft log and snapshots.
    state_dir: Path
    node_id: str
    #: The ``host:port`` advertised to other managers. Empty for a standalone manager.
    address: str = ""
    #: The file with the initial objects of a new cluster.
    bootstrap: Path | None = None
    #: The description of the cluster's datastore if this manager joins an existing cluster, or else None.
    join: GetDatastoreResponse | None = None
    #: The paths of a joining manager's client certificate and key for etcd. If empty, those in `join` apply.
    client_certificate: tuple[str, str] = ("", "")
    #: Whether to turn the existing state into a single-manager cluster.
    force_new_cluster: bool = False
    #: A file that may contain the unlock key. It is deleted after reading.
    unlock_key_file: Path | None = None


@dataclass(frozen=True, slots=True)
class PreparedState:
    """The result of `prepare_state`: what the manager needs to open its datastore and, if new, create the cluster."""

    #: Creates the datastore for the prepared state directory.
    make_datastore: DatastoreFactory
    #: The initial objects of a new cluster, which are written unless they already exist.
    initial_objects: StoreChanges | None = None
    #: The autolock key that unlocked the state, or None if the state is not locked.
    unlock_key: bytes | None = None


async def prepare_state(options: StartupOptions, transport: Transport | None) -> PreparedState:
    """Prepares a manager's state directory to create, join, recover or resume a cluster.

    An earlier attempt that was interrupted is resumed.

    Args:
        options: the settings from orchd.
        transport: the Raft transport to the other managers.

    Raises:
        StorageError: the directory is unusable.
        OrchError: the bootstrap file cannot be read.
    """
    return await asyncio.to_thread(_prepare_state, options, transport)


def _prepare_state(options: StartupOptions, transport: Transport | None) -> PreparedState:
    directory = options.state_dir
    unlock_key = _unlock_key(options.unlock_key_file)
    is_new = not datastores.is_initialised(directory)
    initial_objects = _initial_objects(options.bootstrap, is_new=is_new)
    if is_new and initial_objects is not None:
        bootstrap_cluster(directory, Member(datastores.new_raft_id(), options.node_id, options.address))
    elif is_new and options.join is not None:
        unlock_key = _prepare_joiner(directory, options.join, *options.client_certificate)
    elif not is_locked(directory):
        unlock_key = None  # The state is not locked, so the key is obsolete.
    elif not etcd_directory.is_initialised(directory):
        check_unlock_key(directory, unlock_key or b"")
    if options.force_new_cluster and not is_new:
        removed = force_new_cluster(directory, unlock_key=unlock_key)
        _log.warning("cluster.recovered", removed=[member.node_id for member in removed])
    return PreparedState(datastores.datastore_factory(directory, transport, unlock_key), initial_objects, unlock_key)


def _prepare_joiner(directory: Path, datastore: GetDatastoreResponse, cert_file: str, key_file: str) -> bytes | None:
    """Initialises a joining manager's state directory for the cluster's datastore, either embedded or etcd.

    Returns the autolock key with which the directory was locked, or None.
    """
    if not datastore.HasField("access"):
        prepare_joiner(directory, datastores.new_raft_id())
        return None
    if cert_file:
        datastore.access.spec.cert_file, datastore.access.spec.key_file = cert_file, key_file
    unlock_key = datastore.unlock_key or None
    etcd_directory.write_directory(directory, datastore.access, datastores.new_raft_id(), unlock_key)
    return unlock_key


def _initial_objects(bootstrap: Path | None, *, is_new: bool) -> StoreChanges | None:
    # A restarted manager gets the same arguments, but orchd deletes the file once the cluster exists.
    if bootstrap is None or not (is_new or bootstrap.exists()):
        return None
    return read_initial_objects(bootstrap)


def _unlock_key(file: Path | None) -> bytes | None:
    """Reads and deletes the file with the autolock key, and returns the key.

    Returns None if the file is missing or the key is malformed, so that a locked state stays locked.
    """
    if file is None or not file.exists():
        return None
    try:
        text = file.read_text(encoding="utf-8")
    finally:
        file.unlink(missing_ok=True)
    try:
        return parse_key(text)
    except InvalidArgument:
        return None
