"""Rebuilds a manager's state and identity from a backup, whichever datastore the backup came from.

The restored cluster has one manager. The CA, services, secrets and all IDs are preserved. What happens to the old nodes
depends on the host that restores the cluster:

- A surviving worker becomes the manager under its own node ID. The old managers are removed, and the workers stay.
- After the loss of all hosts, one new node replaces all the old nodes.
- Otherwise, the host takes the node ID of the manager that created the backup. The other nodes stay as workers, and can
  reconnect with their certificates.
"""

import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_consensus.datastore import Member, term_after_restore
from orch_consensus.errors import StateUnsupported
from orch_manager import datastores
from orch_manager.ca.roots import issue_to_node, rotate_tokens, trusted_roots
from orch_manager.clock import IdSource
from orch_manager.releases.revision_choice import is_paused_or_at_canaries
from orch_manager.releases.stops import as_started
from orch_manager.state.autolock import current_key
from orch_manager.state.task_states import COMPLETE, should_run
from orch_manager.state.volumes.copies import DIVERGED, STALE
from orch_manager.store.errors import StoreError
from orch_manager.store.schema import KINDS, StoreObject
from orch_manager.store.snapshot import snapshot_writer
from orch_manager.store.tables import State
from orch_manager.upgrade.schema_migration import read_migrated
from orch_manager.volumes.backups.records import record_of
from orch_manager.volumes.backups.restored_state import keep_surviving_volumes, pause_backups, remove_nodes
from orch_model.backups.repositories import repository_of
from orch_model.services.modes import is_job, is_standalone, is_stopped, slot_of
from orch_model.services.revisions import is_stable
from orch_model.services.rollouts import is_undecided, was_rolled_back
from orch_proto.backups_pb2 import BackupTarget
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_proto.objects_pb2 import (
    NODE_STATE_READY,
    NODE_STATE_UNKNOWN,
    ROLLOUT_PHASE_MONITORING,
    Cluster,
    Node,
    Service,
    Task,
    VolumeCopy,
)
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NodeRole
from orch_proto.types_pb2 import Meta
from orch_rpc.backups import Backup
from orch_rpc.certificates import new_key, new_request
from orch_rpc.errors import FailedPrecondition, InvalidArgument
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


@dataclass(frozen=True, slots=True)
class Survivor:
    """A worker that has outlived its cluster's managers, and restores the cluster with its tasks still running."""

    cluster_id: str
    node_id: str
    name: str
    #: The volumes for which the worker has data that was in use.
    volumes: Sequence[str] = ()


def restore(
    backup: Backup,
    now_unix_ms: int,
    *,
    target: BackupTarget | None = None,
    only_node: str = "",
    survivor: Survivor | None = None,
) -> Restored:
    """Builds the cluster state and a new manager certificate from a backup, without writing anything.

    A backup of an earlier release goes through the schema migration first.

    Args:
        backup: the backup of the cluster's state.
        now_unix_ms: the current time.
        target: the backup target that the backup came from, or None if it came from a file.
        only_node: the name of a new node that replaces all other nodes. Empty keeps the nodes.
        survivor: the worker that becomes the manager, if this host is one. `only_node` is then ignored.

    Raises:
        InvalidArgument: the backup is unreadable, incomplete or too new.
        FailedPrecondition: the backup's cluster has no certificate authority, or `survivor` does not belong to it.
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
    state = _state_of(items)
    pause_backups(state, cluster, target, now_unix_ms)
    if survivor is not None:
        _require_member(cluster, survivor)
        node = state.get(Node, survivor.node_id) or _new_node(survivor.node_id, survivor.name, backup, now_unix_ms)
        managers = [each for each in state.all(Node) if each.role == NodeRole.NODE_ROLE_MANAGER and each is not node]
        remove_nodes(state, cluster, managers, backup.header.node_id)
        keep_surviving_volumes(state, node.id, survivor.volumes)
        for other in state.all(Node):
            # The other workers know only the old managers' addresses, so the new leader must not wait for them.
            if other is not node and other.status.state == NODE_STATE_READY:
                other.status.state = NODE_STATE_UNKNOWN
    elif only_node:
        node = _new_node(IdSource().new(), only_node, backup, now_unix_ms)
        remove_nodes(state, cluster, state.all(Node), backup.header.node_id)
    else:
        node = state.get(Node, backup.header.node_id) or Node(id=backup.header.node_id)
    for copy in state.all(VolumeCopy):
        copy.is_leased = False  # The original cluster may still renew the lease, or have lifted the fence.
        if copy.state == STALE and not (survivor and _may_stay_stale(state, copy, survivor)):
            copy.state = DIVERGED  # The volume may have moved back to this node since the backup.
    surviving_ids = {each.id for each in state.all(Node) if survivor is not None or each is not node}
    _start_in_dependency_order(state, surviving_ids, now_unix_ms)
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


def _require_member(cluster: Cluster, survivor: Survivor) -> None:
    """Refuses a worker that the backup's cluster does not trust, because its data may be older than the backups."""
    what = "cannot restore the cluster"
    advice = "run this on a new host, or leave first, which stops this node's tasks: orch cluster leave"
    if cluster.id != survivor.cluster_id:
        raise FailedPrecondition(what, "this node is in another cluster", advice)
    if any(each.node_id == survivor.node_id for each in cluster.removed_nodes):
        raise FailedPrecondition(what, "this node was removed from the cluster before the backup", advice)


def _may_stay_stale(state: State, copy: VolumeCopy, survivor: Survivor) -> bool:
    """Returns whether the survivor confirms that its copy is out of use, and the volume has a backup to replace it.

    As a diverged copy, it would block the restore of that backup. The restore keeps its data under another name.
    """
    is_out_of_use = copy.node_id == survivor.node_id and copy.volume not in survivor.volumes
    return is_out_of_use and record_of(state, repository_of(copy.volume)).HasField("last")


def _start_in_dependency_order(state: State, surviving_ids: Collection[str], now_unix_ms: int) -> None:
    """Makes the services that have lost tasks start as after `orch stack start`, which follows `depends_on`.

    Their lost tasks are deleted. Otherwise, those would be replaced at once, and would count as dependencies that are
    up. A rollout that has lost all its tasks waits for its dependencies again. Any other unfinished rollout, such as a
    paused one or a rollback, is left as it is.
    """
    services = state.all(Service)
    ordered_stacks = {service.stack_id for service in services if service.spec.depends_on}
    for service in services:
        if service.stack_id not in ordered_stacks or is_job(service) or is_standalone(service) or is_stopped(service):
            continue
        tasks = state.find(Task, service_id=service.id)
        # A one-shot task that has just completed must not run again.
        live = [task for task in tasks if should_run(task) and task.status.state != COMPLETE]
        surviving_slots = {slot_of(task) for task in live if task.node_id in surviving_ids}
        lost_slots = set(map(slot_of, live)) - surviving_slots
        if not is_stable(service) and (surviving_slots or not _is_rolling_out(service)):
            continue
        for task in tasks:
            if slot_of(task) in lost_slots:
                state.remove(Task, task.id)
        if lost_slots:
            state.put(as_started(state, service, now_unix_ms, has_lost_tasks=True))


def _is_rolling_out(service: Service) -> bool:
    is_active = is_undecided(service) or service.rollout.phase == ROLLOUT_PHASE_MONITORING
    return is_active and not was_rolled_back(service) and not is_paused_or_at_canaries(service)


def _new_node(node_id: str, name: str, backup: Backup, now_unix_ms: int) -> Node:
    meta = Meta(version_index=backup.header.index, created_at_unix_ms=now_unix_ms, updated_at_unix_ms=now_unix_ms)
    node = Node(id=node_id, meta=meta)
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
