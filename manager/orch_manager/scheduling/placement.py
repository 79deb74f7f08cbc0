"""Chooses a node for each task, without any I/O.

Tasks of one service revision are placed as a group. Each task takes the best node from a heap, and the filters run on a
node only when it is the best node left. As in Swarm, nodes on which the revision has repeatedly failed rank last, and
the rest are ordered by their tasks of the service, then by their total tasks. Spread preferences take precedence
(SwarmKit: manager/scheduler/scheduler.go, decision_tree.go). Unlike in Swarm, a task that is being replaced does not
count against its node.
"""

import heapq
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from orch_manager.scheduling.filters import (
    ACCEPTED,
    Requirements,
    explain,
    first_rejection,
    may_fit_after_recovery,
    may_fit_after_stops,
    refusal,
    rejection_after_placement,
)
from orch_manager.scheduling.nodes import NodeInfo, NodeSet
from orch_manager.scheduling.volume_affinity import Affinities, Affinity
from orch_manager.state import task_states
from orch_manager.state.reconcile_errors import attempt
from orch_manager.state.volumes.copies import has_mounts, local_volumes, volume_sources
from orch_model.services.constraints import preference_value
from orch_model.services.modes import slot_of
from orch_model.services.standalone_runs import awaits_start, pinned_node_ids
from orch_proto import defaults
from orch_proto.objects_pb2 import Refusal, Task
from orch_proto.types_pb2 import Device, GenericResource


@dataclass(frozen=True, slots=True)
class Placement:
    """The node chosen for a task. If `node_id` is empty, `reason` explains why."""

    task: Task
    node_id: str
    reason: str
    #: The generic resources that the task gets on that node.
    resources: Sequence[GenericResource] = ()
    #: The task has no node, but tasks that are stopping may make room for it, or an unhealthy node may recover.
    awaits_stop: bool = False
    #: The task has no node, but would have one without the task that it replaces.
    blocked_by_old_task: bool = False
    #: If the task has no node, the reasons why the nodes were rejected.
    refusals: Sequence[Refusal] = ()
    #: The devices that the task gets on its node.
    devices: Sequence[Device] = ()


@dataclass(slots=True)
class PlacementResult:
    """All placements of a round, and how many nodes each filter refused."""

    placements: list[Placement] = field(default_factory=list)
    filtered: Counter[str] = field(default_factory=Counter)
    #: The IDs of the services with a graceful replacement under way. Why one of their tasks has no node may depend on
    #: the old task that it replaces.
    being_replaced: set[str] = field(default_factory=set)


#: A node's rank for a task, where the lowest is the best: (whether the revision keeps failing there, its tasks of the
#: service, all its tasks, node ID).
type _Rank = tuple[bool, int, int, str]


def _rank(requirements: Requirements, info: NodeInfo, now_ms: int) -> _Rank:
    faulty = info.is_faulty(requirements.service_id, requirements.spec_version, now_ms)
    return faulty, *info.load(requirements.service_id), info.node_id


class _Branch:
    """A branch of the tree that groups nodes by a service's spread preferences, such as by zone and then by rack.

    It has either sub-branches or a heap of nodes, and counts the service's tasks below it.
    """

    def __init__(self) -> None:
        self.tasks = 0
        self.branches: dict[str, _Branch] = {}
        self.heap: list[_Rank] = []

    def is_empty(self) -> bool:
        """Returns whether this branch has no node left that could take a task."""
        return not self.heap and all(branch.is_empty() for branch in self.branches.values())


def _build_tree(requirements: Requirements, infos: Iterable[NodeInfo], nodes: NodeSet, now_ms: int) -> _Branch:
    root = _Branch()

    def path_to(info: NodeInfo) -> list[_Branch]:
        path = [root]
        for descriptor in requirements.preferences:
            path.append(path[-1].branches.setdefault(preference_value(info.node, descriptor), _Branch()))
        return path

    for info in infos:
        path_to(info)[-1].heap.append(_rank(requirements, info, now_ms))
    # The tasks on a full node count against its branch too.
    if requirements.preferences:
        for info in nodes.infos.values():
            count, _ = info.load(requirements.service_id)
            if count:
                for branch in path_to(info):
                    branch.tasks += count
    _heapify(root)
    return root


def _heapify(branch: _Branch) -> None:
    heapq.heapify(branch.heap)
    for child in branch.branches.values():
        _heapify(child)


def _pick(root: _Branch) -> tuple[list[_Branch], _Rank] | None:
    """Pops the best node from the spread tree, following the least loaded branch at each level.

    Returns the branches on the path to the node and the node's rank, or None if no node is left.
    """
    path = [root]
    while path[-1].branches:
        available = [(child.tasks, value) for value, child in path[-1].branches.items() if not child.is_empty()]
        if not available:
            return None
        _, emptiest = min(available)
        path.append(path[-1].branches[emptiest])
    if not path[-1].heap:
        return None
    return path, heapq.heappop(path[-1].heap)


def _candidates(task: Task, nodes: NodeSet) -> Iterable[NodeInfo]:
    """Returns the preassigned node of a global task, or all nodes for other tasks."""
    if not task.node_id:
        return nodes.infos.values()
    info = nodes.infos.get(task.node_id)
    return [] if info is None else [info]


def _copy_volume_fields(task: Task, placed: Task) -> None:
    """Copies to `placed` the fields of a task that decide the names of its volumes and which replica owns them."""
    placed.spec.container.mounts.extend(task.spec.container.mounts)
    placed.anonymous_volumes.update(task.anonymous_volumes)
    placed.service_name = task.service_name
    placed.slot = task.slot
    placed.service_labels.update(task.service_labels)
    if task.HasField("job_iteration"):
        placed.job_iteration = task.job_iteration
    if task.spec.HasField("standalone"):
        placed.spec.standalone.SetInParent()


def _as_placed(task: Task, requirements: Requirements, info: NodeInfo) -> Task:
    """Returns a minimal copy of a task as if it were assigned to a node, for reserving its resources there.

    The copy has only the fields that take up room, and the generic resources and devices that the task gets on that
    node.
    """
    placed = Task(id=task.id, service_id=task.service_id, spec_version=task.spec_version, node_id=info.node_id)
    placed.spec.resources.CopyFrom(task.spec.resources)
    for kind, count, names in requirements.generic:
        placed.assigned_resources.extend(info.free_generic(kind, count, names) or ())
    if requirements.devices and not awaits_start(task):
        placed.assigned_devices.extend(info.free_devices(requirements.devices)[0])
    placed.endpoint.CopyFrom(task.endpoint)
    if has_mounts(task):
        _copy_volume_fields(task, placed)
    placed.desired_state = task_states.RUNNING
    placed.status.state = task_states.ASSIGNED
    return placed


def _place_group(
    group: Sequence[Task],
    nodes: NodeSet,
    now_ms: int,
    outcome: PlacementResult,
    *,
    only: Sequence[str] = (),
    blocked: Mapping[str, str] | None = None,
) -> None:
    """Chooses a node for each of a group of identical tasks, and appends the results to `outcome`.

    If `only` is given, just those nodes are considered. `blocked` excludes further nodes, as {node ID: reason}.
    """
    requirements = Requirements.from_task(group[0])
    refused: dict[tuple[str, str], list[str]] = {}
    candidates = [nodes.infos[node_id] for node_id in only] or _candidates(group[0], nodes)
    # If any node will do, the nodes are ranked lazily from the emptiest, so that placing one task does not have to rank
    # them all.
    is_free = not (only or group[0].node_id or requirements.preferences)
    root = _build_tree(requirements, () if is_free else candidates, nodes, now_ms)
    unranked = nodes.by_load()[::-1] if is_free else []
    checked: set[str] = set()

    def pick() -> tuple[list[_Branch], NodeInfo] | None:
        while True:
            # No node can rank better than it would without failures and without tasks of the service.
            while unranked and (not root.heap or (False, 0, unranked[-1].staying, unranked[-1].node_id) < root.heap[0]):
                heapq.heappush(root.heap, _rank(requirements, unranked.pop(), now_ms))
            if (picked := _pick(root)) is None:
                return None
            path, (_, _, _, node_id) = picked
            info = nodes.infos[node_id]
            name, reason = ACCEPTED if info.node_id in checked else first_rejection(requirements, info)
            checked.add(info.node_id)
            if not reason and blocked and info.node_id in blocked:
                name, reason = "volume", blocked[info.node_id]
            if not reason:
                return path, info
            refused.setdefault((name, reason), []).append(info.node_id)
            outcome.filtered[name] += 1

    for position, task in enumerate(group):
        if (picked := pick()) is None:
            reason = explain(Counter({reason: len(node_ids) for (_, reason), node_ids in refused.items()}))
            refusals = [refusal(*key, refused[key]) for key in sorted(refused)[: defaults.TASK_REFUSALS]]
            awaits_stop = any(
                may_fit_after_stops(requirements, info) or may_fit_after_recovery(requirements, info)
                for info in candidates
            )
            outcome.placements += [
                Placement(each, "", reason, awaits_stop=awaits_stop, refusals=refusals) for each in group[position:]
            ]
            return
        path, info = picked
        placed = _as_placed(task, requirements, info)
        nodes.put_task(placed, now_ms)
        for branch in path:
            branch.tasks += 1
        again = rejection_after_placement(requirements, info)
        if again.reason:
            refused.setdefault(again, []).append(info.node.id)
        else:
            heapq.heappush(path[-1].heap, _rank(requirements, info, now_ms))
        reason = f"assigned to {info.node.description.hostname or info.node_id}"
        outcome.placements.append(
            Placement(task, info.node_id, reason, placed.assigned_resources, devices=placed.assigned_devices)
        )


def _try_nodes(
    tasks: Sequence[Task], node_ids: Sequence[str], affinities: Affinities, nodes: NodeSet, now_ms: int
) -> list[Placement]:
    """Places as many tasks as fit on the given nodes, and returns their placements."""
    tentative = PlacementResult()
    _place_group(tasks, nodes, now_ms, tentative, only=node_ids, blocked=affinities.blocked)
    return [placement for placement in tentative.placements if placement.node_id]


def _place_near_data(tasks: list[Task], nodes: NodeSet, now_ms: int, outcome: PlacementResult) -> list[Task]:
    """Places tasks that mount the same volumes on the nodes that have those volumes, or records why they wait.

    The results are appended to `outcome`. Returns the remaining tasks, which no data ties to a node.
    """
    while tasks:
        affinities = Affinities(tasks[0], nodes)
        # Tasks with the same restriction go together, so that their nodes are filtered only once.
        batches: dict[tuple[Affinity, int], list[Task]] = {}
        for task in tasks:
            affinity = affinities.for_task(task)
            may_wait_alone = affinity.is_own or (affinity.needs and nodes.volumes.leaving)
            batches.setdefault((affinity, task.slot if may_wait_alone else 0), []).append(task)
        placed: list[Placement] = []
        waiting: list[Placement] = []
        free: list[Task] = []
        with_affinity = [(affinity, batch) for (affinity, _), batch in batches.items()]
        # A replica that has its own copy of a volume has no other choice of node, so it goes first.
        for affinity, batch in sorted(with_affinity, key=lambda pair: not pair[0].is_own):
            if reason := affinities.waiting_reason(batch[0], affinity):
                awaits_stop = affinities.is_temporary(batch[0], affinity)
                refusals = affinities.refusals(affinity)
                waiting += [Placement(task, "", reason, awaits_stop=awaits_stop, refusals=refusals) for task in batch]
            elif affinity.needs:
                # `waiting_reason` found no obstacle, so at least one task is placed.
                placed += _try_nodes(batch, affinity.node_ids, affinities, nodes, now_ms)
            else:
                free = batch
        if free and not placed and (preferred := affinities.preferred()):
            placed = _try_nodes(free[:1], preferred, affinities, nodes, now_ms)
        if not placed:
            outcome.filtered["volume"] += len(waiting)
            outcome.placements += waiting
            return free
        # A placement can change the choice for the remaining tasks, because the node may be full now.
        outcome.placements += placed
        done = {placement.task.id for placement in placed}
        tasks = [task for task in tasks if task.id not in done]
    return []


def _place_with_volumes(group: Sequence[Task], nodes: NodeSet, now_ms: int, outcome: PlacementResult) -> None:
    """Places tasks on the nodes that have their data, then spreads those that have no data yet."""
    by_volumes: dict[tuple[str, ...], list[Task]] = {}
    for task in group:
        by_volumes.setdefault(tuple(local_volumes(task)), []).append(task)
    unrestricted: dict[tuple[frozenset[tuple[str, str]], bool], list[Task]] = {}
    for tasks in by_volumes.values():
        if free := _place_near_data(tasks, nodes, now_ms, outcome):
            affinities = Affinities(free[0], nodes)
            unrestricted.setdefault((frozenset(affinities.unfit.items()), bool(affinities.locked)), []).extend(free)
    for (blocked, is_locked), tasks in unrestricted.items():
        result = PlacementResult(filtered=outcome.filtered)
        _place_group(tasks, nodes, now_ms, result, blocked=dict(blocked))
        outcome.placements += [replace(item, awaits_stop=item.awaits_stop or is_locked) for item in result.placements]


def _choice_of_nodes(task: Task) -> tuple[bool, bool, int]:
    """Returns a sort key that puts first the tasks that should decide where a new shared volume is created."""
    return not task.slot, not task.spec.placement.constraints, -len(task.spec.container.mounts)


def _conflict_with_old_task(task: Task, old: Task, nodes: NodeSet, now_ms: int) -> str:
    """Returns what keeps a start-first replacement off its old task's node, if only stopping `old` would help.

    An example is "host port 80 in use on node-1". The result is "" if stopping the old task would not give the new task
    a node, or if tasks that are already stopping may make room for it.
    """
    requirements = Requirements.from_task(task)
    info = nodes.infos[old.node_id]
    if any(may_fit_after_stops(requirements, other) for other in _candidates(task, nodes)):
        return ""
    _, reason = first_rejection(requirements, info)
    info.drop(old.id)
    fits = any(placement.node_id for placement in _place_all([task], nodes, now_ms).placements)
    nodes.drop_task(task.id)
    info.put(old)
    return f"{reason} on {info.node.description.hostname or old.node_id}" if fits and reason else ""


def place(tasks: Iterable[Task], nodes: NodeSet, now_ms: int) -> PlacementResult:
    """Chooses a node for each task.

    Args:
        tasks: PENDING tasks. Those of one service revision are treated as identical.
        nodes: updated with each placement to prevent overcommitting. A dry run passes its own copy.
        now_ms: the Unix time, used to expire recorded failures.
    """
    outcome = _place_all(tasks, nodes, now_ms)
    if all(placement.node_id for placement in outcome.placements):
        return outcome
    graceful_replacements = {
        (old.service_id, slot_of(old)): old
        for info in nodes.infos.values()
        for old in info.graceful_replacements.values()
    }
    outcome.being_replaced = {service_id for service_id, _ in graceful_replacements}
    for position, placement in enumerate(outcome.placements):
        task = placement.task
        old = None if placement.node_id else graceful_replacements.get((task.service_id, slot_of(task)))
        if old is not None and (conflict := attempt(task, _conflict_with_old_task, task, old, nodes, now_ms)):
            outcome.placements[position] = Placement(task, "", conflict, awaits_stop=True, blocked_by_old_task=True)
    return outcome


def _place_all(tasks: Iterable[Task], nodes: NodeSet, now_ms: int) -> PlacementResult:
    groups: dict[tuple[str, int, bytes, str], list[Task]] = {}
    outcome = PlacementResult()
    for task in tasks:
        if any(node_id not in nodes.infos for node_id in pinned_node_ids(task)):
            reason = "its node was removed from the cluster, with its files; remove the container and create a new one"
            outcome.placements.append(Placement(task, "", reason))
            continue
        # Two tasks of one revision differ in placement when a constraint was tightened without a restart.
        key = (task.service_id, task.spec_version, task.spec.placement.SerializeToString(), task.node_id)
        groups.setdefault(key, []).append(task)
    # Tasks with volumes have the least choice, so they go first.
    stateful = [
        key
        for key, group in groups.items()
        if attempt(group[0], volume_sources, group[0].spec) or any(task.anonymous_volumes for task in group)
    ]
    for key in sorted(stateful, key=lambda key: _choice_of_nodes(groups[key][0])):
        attempt(groups[key][0], _place_with_volumes, groups.pop(key), nodes, now_ms, outcome)
    for group in groups.values():
        attempt(group[0], _place_group, group, nodes, now_ms, outcome)
    return outcome
