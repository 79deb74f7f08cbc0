"""Finds the fewest moves that even out tasks, without any I/O. See docs/decisions/0087-rebalance.md.

Tasks flow from their service, through its spread preferences and their node, into one sink. Each arc costs the square
of its tasks, weighted in the scheduler's order of ranking, and a move costs least of all. Pushing tasks round cycles of
negative cost, until none is left, gives a flow of minimum cost (Klein's cycle cancelling).
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from orch_manager.control_loops.scheduler.filters import Requirements, first_rejection
from orch_manager.control_loops.scheduler.nodes import NodeInfo, NodeSet
from orch_manager.control_loops.scheduler.pods import as_one_task
from orch_model.services.constraints import preference_value
from orch_proto.objects_pb2 import Task

#: The factor between two levels of the ranking. No sum of lower costs reaches it.
_WEIGHT: Final = 1 << 40
_Vertex = tuple[str, ...]


class Movable:
    """The tasks of one service that may move.

    Args:
        pod: one task of the service, and one of each of its sharers.
    """

    def __init__(self, pod: Sequence[Task]) -> None:
        self.tasks: list[Task] = []
        #: A task that reserves as much as the whole pod.
        self.whole = as_one_task(pod)
        self.needs = [Requirements.from_task(task) for task in (self.whole, *pod[1:])]

    def rejection(self, info: NodeInfo) -> str:
        """Returns why a node cannot take a further task, or an empty string."""
        return next(filter(None, (first_rejection(needs, info)[1] for needs in self.needs)), "")


@dataclass(slots=True, eq=False)
class _Arc:
    """A number of tasks. A step of 1 adds one, and a step of -1 takes one away."""

    weight: int
    count: int

    def cost(self, step: int) -> int:
        return self.weight * (2 * step * self.count + 1)

    def allows(self, step: int) -> bool:
        return self.count + step >= 0

    def push(self, step: int) -> None:
        self.count += step


@dataclass(slots=True, eq=False)
class _Share(_Arc):
    """The tasks of one service on one node."""

    info: NodeInfo
    group: Movable
    movable: list[Task]
    #: How many tasks have arrived. Negative if some have left.
    gain: int = 0

    def cost(self, step: int) -> int:
        return _Arc.cost(self, step) + (step if 2 * self.gain + step > 0 else 0)

    def allows(self, step: int) -> bool:
        if step < 0:
            return self.gain > -len(self.movable)
        return self.gain < 0 or not self.group.rejection(self.info)

    def push(self, step: int) -> None:
        """Reserves room for each arrival. What leaves frees none, so that the moves can happen in any order."""
        self.count, self.gain, example = self.count + step, self.gain + step, self.group.whole
        key = f"{example.id}+{max(self.gain, self.gain - step)}"
        if step < 0:
            self.info.drop(key)
        elif self.gain > 0:
            task = Task(id=key, service_id=example.service_id, spec=example.spec, endpoint=example.endpoint)
            for kind, count, names in self.group.needs[0].generic:
                task.assigned_resources.extend(self.info.free_generic(kind, count, names) or ())
            task.assigned_devices.extend(self.info.free_devices(self.group.needs[0].devices)[0])
            self.info.put(task)


def plan_moves(movable: Sequence[Movable], nodes: NodeSet) -> list[tuple[Task, str]]:
    """Returns the tasks that should move, each with the ID of its new node.

    Args:
        movable: the tasks that may move, grouped by service.
        nodes: all nodes and tasks. It is changed.
    """
    arcs: dict[tuple[_Vertex, _Vertex], _Arc] = {
        (("", node_id), ()): _Arc(_WEIGHT, info.staying_pods) for node_id, info in nodes.infos.items()
    }
    services: list[dict[_Share, list[_Arc]]] = []
    for group in movable:
        needs, by_node = group.needs[0], defaultdict(list)
        for task in sorted(group.tasks, key=lambda task: -task.slot):
            by_node[task.node_id].append(task)
        services.append({})
        for node_id, info in nodes.infos.items():
            count, path = info.load(needs.service_id)[0], []
            if not count and group.rejection(info):
                continue
            branch: _Vertex = (needs.service_id,)
            for level, descriptor in enumerate(needs.preferences):
                key = branch, (branch := (*branch, preference_value(info.node, descriptor)))
                path.append(arcs.setdefault(key, _Arc(_WEIGHT ** (2 + len(needs.preferences) - level), 0)))
                path[-1].count += count
            arcs[branch, ("", node_id)] = share = _Share(_WEIGHT**2, count, info, group, by_node[node_id])
            services[-1][share] = [*path, share, arcs[("", node_id), ()]]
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
    """Moves a service's tasks from its fullest node to its emptiest. That leaves few cycles, which are slow to find."""
    while True:
        ranked = sorted(paths, key=lambda share: [arc.count for arc in paths[share]])
        source = next((paths[share] for share in reversed(ranked) if share.allows(-1)), ())
        target = next((paths[share] for share in ranked if share.allows(1)), ())
        steps = [
            each for old, new in zip(source, target, strict=False) if old is not new for each in ((old, -1), (new, 1))
        ]
        if -sum(arc.cost(step) for arc, step in steps) <= least_saving:
            return
        for arc, step in steps:
            arc.push(step)


def _cancel_cycles(arcs: Mapping[tuple[_Vertex, _Vertex], _Arc]) -> bool:
    """Runs Bellman-Ford, and pushes a task round each cycle that it closes. Returns whether there was one."""
    graph = defaultdict(list)
    for (tail, head), arc in arcs.items():
        graph[tail].append((head, arc, 1))
        graph[head].append((tail, arc, -1))
    parents: dict[_Vertex, tuple[_Vertex, _Arc, int]] = {}
    distance, queue, queued, has_changed = dict.fromkeys(graph, 0), deque(graph), set(graph), False
    while queue:
        queued.remove(tail := queue.popleft())
        for head, arc, step in graph[tail]:
            if (length := distance[tail] + arc.cost(step)) >= distance[head] or not arc.allows(step):
                continue
            distance[head], parents[head], path = length, (tail, arc, step), [tail]
            while path[-1] != head and path[-1] in parents:
                path.append(parents[path[-1]][0])
            for vertex in (cycle := path if path[-1] == head else []):
                _, used, direction = parents.pop(vertex)
                used.push(direction)
                has_changed = True
            queue.extend(vertex for vertex in cycle or [head] if vertex not in queued)
            queued.update(cycle or [head])
    return has_changed
