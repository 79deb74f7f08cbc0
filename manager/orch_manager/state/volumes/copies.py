"""Records which nodes have a copy of each named local volume, and which replicas each copy belongs to.

A local volume is a directory on one node. A task that starts on another node gets an empty directory, and after a move
or an import several nodes have different data under one name. The `VolumeCopy` records say which copy is current, and
which copies must not be deleted.

A compromised node can list any volume name, so a copy that is recorded only because its node listed it is
*unconfirmed*. Such a copy keeps the volume's tasks from starting empty elsewhere, but it is not `is_usable` until a
task starts with it or a user names the node.

`copy_changes` changes the records. docs/reference/volumes.md has the rules.
"""

import re
from collections.abc import Iterable
from typing import Final

from orch_manager.state import task_states
from orch_manager.state.owners import owner_by_name, team_of
from orch_manager.store.tables import StoreReader
from orch_model.access.teams import has_quota, starts_with_team
from orch_model.services.modes import is_global, is_standalone
from orch_model.templates.placeholders import NodeFacts, expand
from orch_model.volumes.copies import keep_refusal, must_keep
from orch_model.volumes.drivers import stores_data_on_node
from orch_proto import defaults
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Node, Service, Task, Volume, VolumeCopy, VolumeReplicas
from orch_proto.specs_pb2 import TaskSpec
from orch_proto.types_pb2 import VolumeCopyState
from orch_rpc.errors import Denial, FailedPrecondition, PolicyRefusal

CURRENT: Final = VolumeCopyState.VOLUME_COPY_STATE_CURRENT
UNUSED: Final = VolumeCopyState.VOLUME_COPY_STATE_UNUSED
STALE: Final = VolumeCopyState.VOLUME_COPY_STATE_STALE
ORPHANED: Final = VolumeCopyState.VOLUME_COPY_STATE_ORPHANED
DIVERGED: Final = VolumeCopyState.VOLUME_COPY_STATE_DIVERGED
LOST: Final = VolumeCopyState.VOLUME_COPY_STATE_LOST
REPLACED: Final = (STALE, DIVERGED)
#: No task mounts a copy in these states.
OUT_OF_USE: Final = (*REPLACED, ORPHANED)
#: Matches the placeholders that give each task or node a separate volume. The copies of such volumes are not tracked.
_PER_TASK_OR_NODE: Final = re.compile(r"\{\{[^{}]*\.(?:Node\.|Task\.(?:ID|Name))")


# ---- tasks -------------------------------------------------------------------------------------------


def volume_sources(spec: TaskSpec) -> list[str]:
    """Returns the names of the local volumes in a task spec whose copies orch tracks, with placeholders unexpanded.

    Mounts without a volume name, volumes on network storage, and per-task or per-node volumes are left out.
    """
    sources = (mount.source for mount in spec.container.mounts if stores_data_on_node(mount))
    return [source for source in sources if not _PER_TASK_OR_NODE.search(source)]


def stays_with_volumes(spec: TaskSpec) -> bool:
    """Returns whether tasks with this spec must be scheduled on the node that has their local volumes."""
    return not spec.placement.ignore_volume_location and bool(volume_sources(spec))


def has_data_on_nodes(service: Service) -> bool:
    """Returns whether a service's replicas return to the nodes that have their named or anonymous volumes."""
    return service.has_anonymous_volumes or stays_with_volumes(service.spec.task)


def local_volumes(task: Task) -> list[str]:
    """Returns the names of a task's `named_volumes`, followed by the anonymous volumes that its replica keeps."""
    return named_volumes(task) + sorted(task.anonymous_volumes.values())


def named_volumes(task: Task) -> list[str]:
    """Returns the sorted names of a task's `volume_sources`, with placeholders expanded."""
    if not task.spec.container.mounts:
        return []
    return sorted({expand(source, task, NodeFacts("", "")) for source in volume_sources(task.spec)})


def has_mounts(task: Task) -> bool:
    """Returns whether a task may have `local_volumes`. This is a quick check for code that sees many tasks."""
    return bool(task.spec.container.mounts or task.anonymous_volumes)


def is_replica(task: Task) -> bool:
    """Returns whether a task is a service's replica, so that volume copies can belong to its slot.

    Jobs and standalone containers use copies, but never own them.
    """
    return not task.HasField("job_iteration") and not is_standalone(task)


def has_started(task: Task) -> bool:
    """Returns whether a task has started, and so may have written to its volumes.

    A task that its node rejected has not, so its slot may try another node.
    """
    states = (task_states.STARTING, task_states.RUNNING, task_states.COMPLETE)
    return task.status.state in states or bool(task.status.container.started_at_unix_ms or task.running_since_unix_ms)


# ---- queries -----------------------------------------------------------------------------------------


def copies_of(reader: StoreReader, volume: str) -> list[VolumeCopy]:
    """Returns all copies of a volume, whatever their state."""
    return sorted(reader.find(VolumeCopy, volume=volume), key=lambda copy: copy.node_id)


def current_copies(reader: StoreReader, volume: str) -> list[VolumeCopy]:
    """Returns a volume's current copies, which have its data, or else the copies that were created but never used."""
    copies = copies_of(reader, volume)
    return [copy for copy in copies if copy.state == CURRENT] or [copy for copy in copies if copy.state == UNUSED]


def lost_copies(reader: StoreReader, volume: str) -> list[VolumeCopy]:
    """Returns the records of a volume's copies that were lost because their nodes were removed."""
    return [copy for copy in copies_of(reader, volume) if copy.state == LOST]


def copy_id(volume: str, node_id: str) -> str:
    """Returns the ID of the record for a node's copy of a volume."""
    return f"{node_id}/{volume}"


def copy_on(reader: StoreReader, volume: str, node_id: str) -> VolumeCopy | None:
    """Returns a node's copy of a volume, if it has one."""
    return reader.get(VolumeCopy, copy_id(volume, node_id))


def known_state(copy: VolumeCopy) -> VolumeCopyState.ValueType:
    """Returns a volume copy's recorded state, or DIVERGED if its node has reported that the copy was replaced.

    The two differ if the managers were restored from a backup that predates the replacement. The record then stays
    CURRENT, because the tasks that mount the volume would otherwise start with an empty one.
    """
    return DIVERGED if copy.stale_below > copy.generation else copy.state


def actual_state(reader: StoreReader, node_id: str, found: LocalVolume) -> VolumeCopyState.ValueType:
    """Returns the state of a volume copy that a node has listed, from both the store's record and that listing.

    The record alone can be wrong after a restore or a rejoin. The copy is DIVERGED if the node knows of a replacement
    that the record lacks, and ORPHANED if it has unrecorded data while another copy has taken its place.
    """
    copy = copy_on(reader, found.name, node_id) or VolumeCopy()
    known_below = copy.generation + 1 if copy.state == STALE else copy.generation
    if found.stale_below > known_below:
        return DIVERGED  # The copy was replaced, and nothing shows that the replacement has its data.
    is_mounted = bool(found.used_by) and not found.is_kept
    has_unknown_data = (not copy.id or copy.state == UNUSED) and not found.is_empty and not is_mounted
    return ORPHANED if has_unknown_data and successors_of(reader, found.name) else copy.state


def successors_of(reader: StoreReader, volume: str) -> list[VolumeCopy]:
    """Returns a volume's current or lost copies, which may have superseded a copy that has no record."""
    current = [copy for copy in reader.find(VolumeCopy, volume=volume) if copy.state in (CURRENT, LOST)]
    if current and _is_mounted_only_by_global_services(reader, volume):
        # With global services each node has its own data, which only an import or a move supersedes.
        return [copy for copy in current if copy.generation]
    return current


def _is_mounted_only_by_global_services(reader: StoreReader, volume: str) -> bool:
    """Returns whether a volume is in use, and only by global services.

    This considers both the services that mount it, whose tasks may not have started yet, and the replicas in its
    copies' records, whose services may have been removed.
    """
    services = reader.find(Service, volume=volume, standalone=False)
    slots = {slot for copy in copies_of(reader, volume) for entry in copy.replicas for slot in entry.slots}
    return bool(services or slots) and all(map(is_global, services)) and slots <= {0}


def has_current_copy(reader: StoreReader, volume: str) -> bool:
    """Returns whether a volume has a current copy that its node has not reported as replaced.

    The copy may be unconfirmed.
    """
    return any(known_state(copy) == CURRENT for copy in reader.find(VolumeCopy, volume=volume))


def is_usable(copy: VolumeCopy) -> bool:
    """Returns whether a volume copy is current and confirmed, so that backups, standbys and conversions may use it."""
    return known_state(copy) == CURRENT and not copy.is_unconfirmed


def usable_copies(reader: StoreReader, volume: str) -> list[VolumeCopy]:
    """Returns a volume's copies that are current and confirmed. See `is_usable`."""
    return list(filter(is_usable, copies_of(reader, volume)))


def kept_copies(
    reader: StoreReader, node_id: str, listed: Iterable[LocalVolume] = ()
) -> dict[str, VolumeCopyState.ValueType]:
    """Returns a node's volume copies that must not be deleted (diverged or orphaned), as {volume name: state}.

    `listed` has the volumes that the node has found on its disk, which can reveal more such copies than the records.
    """
    states = {copy.volume: known_state(copy) for copy in reader.find(VolumeCopy, node_id=node_id)}
    states |= {found.name: actual_state(reader, node_id, found) for found in listed}
    return {volume: state for volume, state in states.items() if must_keep(state)}


def require_deletable(
    reader: StoreReader, what: str, volume: str, node_id: str, listed: Iterable[LocalVolume] = ()
) -> None:
    """Checks that a node's copy of a volume may be deleted or overwritten.

    Only `orch volume rm --node` may bypass this check.

    Raises:
        FailedPrecondition: the copy is diverged or orphaned, so it may have data that no other copy has.
    """
    named = (found for found in listed if found.name == volume)
    if state := kept_copies(reader, node_id, named).get(volume):
        raise FailedPrecondition(what, *keep_refusal(volume, node_name(reader, node_id), state))


def locked_copies(reader: StoreReader) -> list[VolumeCopy]:
    """Returns the copies that a move or an import has locked."""
    return reader.find(VolumeCopy, locked=True)


def replica_names(replicas: Iterable[VolumeReplicas]) -> list[str]:
    """Returns the names of the replicas that a volume copy belongs to, such as "shop_db.1".

    The replica of a global service has just the service's name.
    """
    return [
        f"{entry.service_name}.{slot}" if slot else entry.service_name
        for entry in replicas
        for slot in sorted(entry.slots)
    ]


def expected_volumes(reader: StoreReader, task: Task) -> dict[str, int]:
    """Returns the volumes whose data a task should find on its assigned node, as {volume name: copy generation}."""
    copies = (copy_on(reader, volume, task.node_id) for volume in local_volumes(task))
    return {copy.volume: copy.generation for copy in copies if copy and copy.state == CURRENT}


def has_unavailable_volume(reader: StoreReader, task: Task) -> bool:
    """Returns whether a task can no longer use one of its volumes, because the copy on its node is unavailable.

    That is the case if the copy is locked for a move or an import, or is stale, diverged or orphaned.
    """
    copies = (copy_on(reader, volume, task.node_id) for volume in local_volumes(task))
    return any(copy is not None and (copy.state in OUT_OF_USE or copy.HasField("lock")) for copy in copies)


def is_at_limit(reader: StoreReader, team: str) -> bool:
    """Returns whether a team has as many volume copies as a team with a quota may have."""
    copies = (copy for copy in reader.all(VolumeCopy) if copy.state != LOST)
    names = (copy.volume for copy in copies if starts_with_team(copy.volume, team))
    return sum(owner_by_name(reader, Volume, name) == team for name in names) >= defaults.QUOTA_VOLUME_COPIES


def require_room(reader: StoreReader, volume: str, what: str) -> None:
    """Checks that the team which owns a volume may have another volume copy under its quota.

    Raises:
        PolicyRefusal: the team has reached the limit.
    """
    team = team_of(reader, owner_by_name(reader, Volume, volume))
    if has_quota(team) and is_at_limit(reader, team.name):
        why = f"the quota of team {team.name} allows no further volumes"
        raise PolicyRefusal(what, why, "ask an admin to remove unused ones", denial=Denial.QUOTA)


def node_name(reader: StoreReader, node_id: str) -> str:
    """Returns the name of a node for a message or a command: its host name, or its ID if that is ambiguous."""
    node = reader.get(Node, node_id)
    if node is None:
        return next((copy.node_name for copy in reader.find(VolumeCopy, node_id=node_id) if copy.node_name), node_id)
    hostname = node.description.hostname
    return hostname if hostname and len(reader.find(Node, hostname=hostname)) == 1 else node_id
