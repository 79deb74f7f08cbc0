"""Decides which nodes can take volumes and their tasks, for moves, restores, standbys and failovers."""

import shlex
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from orch_manager.releases.revision_choice import is_lost
from orch_manager.scheduling.data_safety.survey import Survey
from orch_manager.scheduling.filters import FILTERS, Requirements
from orch_manager.scheduling.nodes import NodeInfo, NodeSet
from orch_manager.state import queries, task_states
from orch_manager.state.owners import owner_by_name, team_of
from orch_manager.state.pods import member_examples
from orch_manager.state.volumes.copies import (
    CURRENT,
    LOST,
    copies_of,
    copy_on,
    current_copies,
    is_replica,
    local_volumes,
    node_name,
)
from orch_manager.state.volumes.protection import policies_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.volumes.mounts import (
    dependents,
    mounts_any,
    other_volumes,
    writes,
)
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_standalone
from orch_model.services.releases import serving_specs
from orch_model.services.revisions import waits_for_data
from orch_model.volumes.copies import keep_refusal, must_keep
from orch_model.volumes.protection import is_on_btrfs, pool_problem
from orch_proto.objects_pb2 import Node, Service, Task, Volume, VolumeCopy
from orch_rpc.errors import FailedPrecondition


class _Rejection(NamedTuple):
    """Why a node cannot take some copies."""

    #: Lower for the nodes that came closer, whose reasons and advice are shown first.
    rank: int
    why: str
    advice: str


def targets_with_other_volumes(
    reader: StoreReader, volumes: Sequence[str], source: str, targets: list[str]
) -> list[str]:
    """Narrows the targets for a lost node's volumes to those that already have another volume of their tasks."""
    needed = other_volumes(reader, volumes, source)
    data_nodes = {copy.node_id for name in needed for copy in current_copies(reader, name)}
    return [node_id for node_id in targets if node_id in data_nodes] or targets


def placement_obstacle(reader: StoreReader, tasks: Sequence[Task], node_id: str) -> tuple[str, str] | None:
    """Returns why some tasks could run on a node in neither their new nor their stable revision, and what to do."""
    obstacle = _obstacle(_with_requirements(tasks), _node_infos(reader, [node_id])[0]) if tasks else None
    return obstacle if obstacle and not _is_eligible_when_stable(reader, tasks, node_id) else None


def failover_obstacle(reader: StoreReader, volumes: Sequence[str], source: str, target: str) -> str:
    """Returns why the services of a group could not start after a failover to `target`, or an empty string.

    A job or a reader that would have to wait for another volume is no reason to keep the database down.
    """
    tasks = without_containers(dependents(reader, volumes, source))
    if obstacle := placement_obstacle(reader, tasks, target):
        return obstacle[0]

    def stays_behind(name: str) -> bool:
        copies = [copy for copy in copies_of(reader, name) if copy.state in (CURRENT, LOST)]
        fails_over_too = any(copy.is_leased and copy.standby.node_id == target for copy in copies)
        return bool(copies) and not fails_over_too and all(copy.node_id != target for copy in copies)

    writing = (task for task in tasks if is_replica(task) and any(writes(task, name) for name in volumes))
    needed = {name for task in writing for each in member_examples(reader, task) for name in local_volumes(each)}
    if left := ", ".join(filter(stays_behind, sorted(needed.difference(volumes)))):
        return f"the same tasks also need {left}, which would not fail over to {node_name(reader, target)}"
    return ""


def without_containers(tasks: Iterable[Task]) -> list[Task]:
    """Leaves out standalone containers, so that a forgotten container does not keep a volume from having a standby."""
    return [task for task in tasks if not is_standalone(task)]


def _is_eligible_when_stable(reader: StoreReader, tasks: Iterable[Task], node_id: str) -> bool:
    """Returns whether a node is eligible for some tasks under the placement of their services' stable revisions."""
    stable = _with_stable_placement(reader, tasks)
    return bool(stable) and not _obstacle(_with_requirements(stable), _node_infos(reader, [node_id])[0])


def _with_stable_placement(reader: StoreReader, tasks: Iterable[Task]) -> list[Task]:
    """Returns tasks with the placement from before each unfinished release. Empty if there is no such release."""
    stable = list(map(copy_of, tasks))
    has_release = False
    for task in stable:
        service = reader.get(Service, task.service_id)
        if service and (len(serving_specs(service)) > 1 or waits_for_data(service)):
            # The stable revision does not return to a lost slot, so the task that is there must be able to follow.
            current = reader.get(Task, task.id) if is_lost(task.slot, service) else None
            task.spec.placement.CopyFrom((current.spec if current else service.previous.spec.task).placement)
            has_release = True
    return stable if has_release else []


def suitable_targets(
    reader: StoreReader,
    what: str,
    volumes: Collection[str],
    source: str,
    avoided: Collection[str] = (),
    *,
    for_standby: bool = False,
    needs_room: bool = True,
) -> list[str]:
    """Returns the nodes that could take a node's copies and their tasks: the standby's node, then the least busy.

    Args:
        reader: the cluster state.
        what: the first part of error messages.
        volumes: the volumes to place together.
        source: the node that has them. If it is empty, the tasks are those of the services that mount the volumes.
        avoided: the IDs of the nodes that are about to be drained.
        for_standby: whether a node qualifies even if it has a copy that must be kept.
        needs_room: False to accept a node on which other tasks have the reservations or ports that the tasks need.

    Raises:
        FailedPrecondition: no node qualifies.
    """
    needing = dependents(reader, volumes, source) if source else _future_tasks(reader, volumes)
    tasks = _with_requirements(without_containers(needing) if for_standby else needing)
    # Nothing may mount the volumes yet, but their team must be able to.
    teams = [] if tasks else [team_of(reader, owner_by_name(reader, Volume, volume)) for volume in volumes]
    constraints = tuple(constraint for team in teams for constraint in team.constraints)
    # A service that has not started with the data does not depend on it yet, but its constraints apply to it.
    revisions = _revisions_per_volume(reader, volumes)
    needs_pool = any(is_on_btrfs(policies_of(reader, volume)) for volume in volumes)
    found = []
    for_stable = []
    obstacles = []
    for info in _node_infos(reader, [node.id for node in reader.all(Node) if node.id != source]):
        name = info.node.description.hostname
        copies = [copy_on(reader, each, info.node.id) for each in volumes]
        kept = next((copy for copy in copies if copy and must_keep(copy.state)), None)
        excluding = next((each[0].service_name for each in revisions if _all_exclude(each, info.node)), "")
        reason = "drained too" if info.node.id in avoided else task_states.unschedulable_reason(info.node)
        if reason and info.node.id not in avoided and _meets_constraints(info.node, (task for task, _ in tasks)):
            # Shown before the nodes that a constraint excludes, which were never meant to have the volume.
            advice = f"activate {name} or bring it back (see orch node ls), or add a node"
            obstacles.append(_Rejection(-1, f"{name} is {reason}", advice))
        elif reason:
            obstacles.append(_Rejection(2, f"{name} is {reason}", "add or activate a node"))
        elif any(copy and copy.state == CURRENT for copy in copies):
            obstacles.append(_Rejection(1, f"{name} has a copy of its own", "add a node"))
        elif kept and not for_standby:
            obstacles.append(_Rejection(-2, *keep_refusal(kept.volume, node_name(reader, kept.node_id), kept.state)))
        elif needs_pool and (problem := pool_problem(info.node)):
            obstacles.append(_Rejection(0, f"{name} cannot take a volume on btrfs ({problem})", "add a node"))
        elif obstacle := _obstacle(tasks, info, needs_room=needs_room):
            if not excluding and _is_eligible_when_stable(reader, (task for task, _ in tasks), info.node.id):
                for_stable.append((info.total, name, info.node.id))
            obstacles.append(_Rejection(0, *obstacle))
        elif excluding:
            obstacles.append(_Rejection(1, f"{excluding} may not run on {name}", "add a node"))
        elif broken := first_violated(constraints, info.node):
            obstacles.append(
                _Rejection(1, f"{name} does not meet its team's constraint {broken}", "add a node, or name one")
            )
        else:
            found.append((info.total, name, info.node.id))
    found = found or for_stable
    if not found:
        obstacles.sort()
        why = "; ".join(each.why for each in obstacles[:3]) or "the cluster has no other node"
        raise FailedPrecondition(
            what, f"no node can take it: {why}", obstacles[0].advice if obstacles else "add a node"
        )
    # The volumes that these tasks only read have groups of their own, but should fail over to the same node.
    related = {*volumes, *(name for task, _ in tasks for name in local_volumes(task))} if for_standby else volumes
    standbys = {(copy_on(reader, volume, source) or VolumeCopy()).standby.node_id for volume in related}
    return sorted((node_id for *_, node_id in sorted(found)), key=lambda node_id: node_id not in standbys)


def _meets_constraints(node: Node, tasks: Iterable[Task]) -> bool:
    return not any(first_violated(constraints_of(task.spec), node) for task in tasks)


def excluding_service(reader: StoreReader, volumes: Collection[str], node_id: str) -> str:
    """Returns the name of a service that mounts the volumes if no such service may run on a node, or else ""."""
    revisions = [task for tasks in _revisions_per_volume(reader, volumes) for task in tasks]
    return revisions[0].service_name if _all_exclude(revisions, reader.get(Node, node_id) or Node()) else ""


def _revisions_per_volume(reader: StoreReader, volumes: Collection[str]) -> list[list[Task]]:
    """Returns a task for each revision of each volume's services. Volumes with the same services share an entry."""
    wanted = frozenset(volumes)
    survey = Survey(reader)
    service_ids: dict[str, list[str]] = {volume: [] for volume in volumes}
    revisions = {}
    for service in (each for each in queries.services(reader) if each.spec.task.container.mounts):
        example = task_states.new_task(service, 1, task_id="", now_ms=0)
        mounted = set(local_volumes(example))
        if not wanted <= mounted:  # a name may contain the number of a later slot
            mounted.update(name for each in survey.replicas(service, wanted) for name in local_volumes(each.task))
        if mounted & wanted:
            revisions[service.id] = [example, *_with_stable_placement(reader, [example])]
        for volume in mounted & wanted:
            service_ids[volume].append(service.id)
    return [
        [task for key in keys for task in revisions[key]] for keys in dict.fromkeys(map(tuple, service_ids.values()))
    ]


def _all_exclude(tasks: Sequence[Task], node: Node) -> bool:
    return bool(tasks) and all(first_violated(constraints_of(task.spec), node) for task in tasks)


def _future_tasks(reader: StoreReader, volumes: Collection[str]) -> Iterator[Task]:
    survey = Survey(reader)
    for service in (each for each in queries.services(reader) if each.spec.task.container.mounts):
        example = task_states.new_task(service, 1, task_id="", now_ms=0)
        if mounts_any(example, volumes):
            yield example
        else:  # the name may contain the number of a later slot
            yield from (each.task for each in survey.replicas(service, volumes) if mounts_any(each.task, volumes))


def _node_infos(reader: StoreReader, node_ids: Sequence[str]) -> list[NodeInfo]:
    nodes = NodeSet()
    for node_id in node_ids:
        nodes.put_node(reader.get(Node, node_id) or Node(id=node_id))
        for task in filter(task_states.should_run, reader.find(Task, node_id=node_id)):
            nodes.put_task(task, 0)
    return list(nodes.infos.values())


def _with_requirements(tasks: Iterable[Task]) -> list[tuple[Task, Requirements]]:
    return [(task, Requirements.from_task(task)) for task in tasks if task.slot]


def _obstacle(
    tasks: Sequence[tuple[Task, Requirements]], info: NodeInfo, *, needs_room: bool = True
) -> tuple[str, str] | None:
    """Simulates placing tasks on a node. Returns why one of them cannot run there and what to do, or None."""
    node = info.node.description.hostname
    for task, requirements in tasks:
        for kind, check in FILTERS:
            reason = check(requirements, info)
            is_excused = kind == "resource" and not task.id  # a replica that does not run now needs no room now
            if not reason or is_excused or (kind in ("resource", "host-port") and not needs_room):
                continue
            advice = _constraint_advice(task, info.node) if kind == "constraint" else "choose another node"
            return f"{task.service_name} cannot run on {node} ({reason})", advice
        if task.id:
            info.put(task)
    return None


def _constraint_advice(task: Task, node: Node) -> str:
    if is_standalone(task):
        return f"remove the container first: orch rm --force {task.service_name}"
    broken = first_violated(constraints_of(task.spec), node)
    key, equals, value = (part.strip() for part in broken.partition("=="))
    if equals and key.startswith("node.labels."):
        label = shlex.quote(f"{key.removeprefix('node.labels.')}={value}")
        return f"give the node the label first: orch node update --label-add {label} {node.description.hostname}"
    option = f"--constraint-rm {shlex.quote(broken)}"
    if broken in task.spec.placement.team_constraints:
        return f"choose another node, or have an admin run: orch team update {task.team} {option}"
    return (
        "tasks stay with their data, so you can drop the constraint from the stack file, or with: "
        f"orch service update {option} {task.service_name}"
    )
