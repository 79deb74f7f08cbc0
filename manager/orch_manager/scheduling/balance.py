"""Finds the fewest moves that rebalance tasks across nodes, without any I/O. See docs/decisions/0087-rebalance.md.

Rebalancing one service at a time can leave the nodes uneven, so all services are solved together as a minimum-cost flow
problem. Tasks flow from their service, through its spread preferences and their node, into one sink. Each arc costs the
square of its task count, weighted in the scheduler's order of ranking, and a move costs least of all. Pushing tasks
round cycles of negative cost, until no such cycle is left, gives a flow of minimum cost (Klein's cycle cancelling).
"""

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, override

from orch_manager.scheduling.filters import Requirements, first_rejection
from orch_manager.scheduling.nodes import NodeInfo, NodeSet
from orch_manager.scheduling.pods import as_one_task
from orch_model.services.constraints import preference_value
from orch_proto.objects_pb2 import Task

#: The cost factor between two levels of the ranking. It is so large that no sum of lower-level costs reaches it.
_WEIGHT: Final = 1 << 40
#: A vertex of the flow graph: a service's ID followed by values of its spread preferences, a `_node_vertex`, or the
#: sink.
type _Vertex = tuple[str, ...]
_SINK: Final[_Vertex] = ()


class Movable:
    """The tasks of one service that a rebalance may move, and what each of them requires of a node.

    Args:
        pod: one task of the service, and one task of each of its sidecars.
    """

    def __init__(self, pod: Sequence[Task]) -> None:
        self.tasks: list[Task] = []
        #: A task that reserves as much as the whole pod.
        self.whole = as_one_task(pod)
        self.needs = [Requirements.from_task(task) for task in (self.whole, *pod[1:])]

    def rejection(self, info: NodeInfo) -> str:
        """Returns why a node cannot take another task of this service with its sidecars, or "" if it can."""
        for needs in self.needs:
            if reason := first_rejection(needs, info).reason:
                return reason
        return ""


@dataclass(slots=True, eq=False)
class _Arc:
    """An arc of the rebalancing flow graph, which carries `count` tasks at a cost of `weight` * `count` squared.

    In its methods, a `step` of 1 adds a task, and a `step` of -1 takes one away.
    """

    weight: int
    count: int

    def cost(self, step: int) -> int:
        """Returns how much the arc's cost would change if one task were added (1) or removed (-1)."""
        return self.weight * (2 * step * self.count + 1)

    def allows(self, step: int) -> bool:
        return self.count + step >= 0

    def push(self, step: int) -> None:
        self.count += step


@dataclass(slots=True, eq=False)
class _Share(_Arc):
    """The arc of the flow graph that carries the tasks of one service on one node."""

    info: NodeInfo
    group: Movable
    movable: list[Task]
    #: The net number of tasks that the plan moves onto this node. Negative if it moves tasks away.
    gain: int = 0

    @override
    def cost(self, step: int) -> int:
        added_moves = step if 2 * self.gain + step > 0 else 0  # an arrival costs 1, and taking one back saves 1
        return _Arc.cost(self, step) + added_moves

    @override
    def allows(self, step: int) -> bool:
        if step < 0:
            return self.gain > -len(self.movable)
        return self.gain < 0 or not self.group.rejection(self.info)

    @override
    def push(self, step: int) -> None:
        """Adds (1) or removes (-1) one task on this node in the plan, reserving resources for an arriving task.

        A task that leaves the node frees no resources, so that the moves can happen in any order.
        """
        self.count += step
        self.gain += step
        example = self.group.whole
        key = f"{example.id}+{max(self.gain, self.gain - step)}"
        if step < 0:
            self.info.drop(key)
        elif self.gain > 0:
            task = Task(id=key, service_id=example.service_id, spec=example.spec, endpoint=example.endpoint)
            for kind, count, names in self.group.needs[0].generic:
                task.assigned_resources.extend(self.info.free_generic(kind, count, names) or ())
            task.assigned_devices.extend(self.info.free_devices(self.group.needs[0].devices)[0])
            self.info.put(task)


def _node_vertex(node_id: str) -> _Vertex:
    return "", node_id


def plan_moves(movable: Sequence[Movable], nodes: NodeSet) -> list[tuple[Task, str]]:
    """Plans a rebalance, and returns the tasks that should move, each with the ID of its new node.

    Args:
        movable: the tasks that may move, grouped by service.
        nodes: all nodes and their tasks. It is modified, because room is reserved for the arriving tasks.
    """
    arcs: dict[tuple[_Vertex, _Vertex], _Arc] = {
        (_node_vertex(node_id), _SINK): _Arc(_WEIGHT, info.staying_pods) for node_id, info in nodes.infos.items()
    }
    # For each service and each of its nodes, the arcs from the service to the sink.
    services: list[dict[_Share, list[_Arc]]] = []
    for group in movable:
        needs = group.needs[0]
        by_node = defaultdict(list)
        for task in sorted(group.tasks, key=lambda task: -task.slot):
            by_node[task.node_id].append(task)
        services.append({})
        for node_id, info in nodes.infos.items():
            count = info.load(needs.service_id)[0]
            path = []
            if not count and group.rejection(info):
                continue
            branch: _Vertex = (needs.service_id,)
            for level, descriptor in enumerate(needs.preferences):
                child = (*branch, preference_value(info.node, descriptor))
                weight = _WEIGHT ** (2 + len(needs.preferences) - level)
                arc = arcs.setdefault((branch, child), _Arc(weight, 0))
                arc.count += count
                path.append(arc)
                branch = child
            arcs[branch, _node_vertex(node_id)] = share = _Share(_WEIGHT**2, count, info, group, by_node[node_id])
            services[-1][share] = [*path, share, arcs[_node_vertex(node_id), _SINK]]
    for least_saving in (_WEIGHT**2, 0):
        for paths in services:
            _move_greedily(paths, least_saving)
    while _cancel_cycles(arcs):
        pass  # a move that was taken back may have made room for another
    moves: list[tuple[Task, str]] = []
    for shares in services:
        leaving = (task for share in shares for task in share.movable[: max(0, -share.gain)])
        moves += zip(leaving, (share.info.node_id for share in shares for _ in range(share.gain)), strict=True)
    return sorted(moves, key=lambda move: (move[0].service_name, move[0].slot))


def _move_greedily(paths: Mapping[_Share, Sequence[_Arc]], least_saving: int) -> None:
    """Moves one service's tasks in the plan from its fullest node to its emptiest, while that lowers the cost.

    Each move must save more than `least_saving`. This greedy pass leaves few negative cycles, which are slow to find.
    """
    while True:
        ranked = sorted(paths, key=lambda share: [arc.count for arc in paths[share]])
        source = next((paths[share] for share in reversed(ranked) if share.allows(-1)), ())
        target = next((paths[share] for share in ranked if share.allows(1)), ())
        steps = []
        for old, new in zip(source, target, strict=False):
            if old is not new:
                steps += [(old, -1), (new, 1)]
        if -sum(arc.cost(step) for arc, step in steps) <= least_saving:
            return
        for arc, step in steps:
            arc.push(step)


def _cancel_cycles(arcs: Mapping[tuple[_Vertex, _Vertex], _Arc]) -> bool:
    """Finds negative-cost cycles in the flow graph with Bellman-Ford, and pushes one task round each of them.

    Returns whether any cycle was found.
    """
    graph = defaultdict(list)
    for (tail, head), arc in arcs.items():
        graph[tail].append((head, arc, 1))
        graph[head].append((tail, arc, -1))
    parents: dict[_Vertex, tuple[_Vertex, _Arc, int]] = {}
    distance = dict.fromkeys(graph, 0)
    queue = deque(graph)
    queued = set(graph)
    has_changed = False
    while queue:
        tail = queue.popleft()
        queued.remove(tail)
        for head, arc, step in graph[tail]:
            length = distance[tail] + arc.cost(step)
            if length >= distance[head] or not arc.allows(step):
                continue
            distance[head] = length
            parents[head] = (tail, arc, step)
            cycle = _closed_cycle(tail, head, parents)
            for vertex in cycle:
                _, used, direction = parents.pop(vertex)
                used.push(direction)
                has_changed = True
            affected = cycle or [head]
            queue.extend(vertex for vertex in affected if vertex not in queued)
            queued.update(affected)
    return has_changed


def _closed_cycle(tail: _Vertex, head: _Vertex, parents: Mapping[_Vertex, tuple[_Vertex, _Arc, int]]) -> list[_Vertex]:
    """Returns the vertices of the cycle that the arc from `tail` to `head` closes, or an empty list."""
    path = [tail]
    while path[-1] != head and path[-1] in parents:
        parent, _, _ = parents[path[-1]]
        path.append(parent)
    return path if path[-1] == head else []
