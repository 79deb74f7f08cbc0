"""The planner of a rebalance finds the most even spread, with the fewest moves."""

import random
from collections import Counter
from collections.abc import Sequence
from itertools import product

import pytest

from orch_manager.scheduling.balance import Movable, plan_moves
from orch_manager.scheduling.nodes import NodeSet
from orch_manager.state import task_states
from orch_proto.objects_pb2 import NODE_STATE_READY, Node, Task
from orch_proto.types_pb2 import PUBLISH_MODE_HOST


def node(name: str, zone: str = "", memory_bytes: int = 100) -> Node:
    made = Node(id=name)
    made.status.state, made.description.resources.memory_bytes = NODE_STATE_READY, memory_bytes
    made.spec.annotations.labels["zone"] = zone
    return made


def task(service: str, slot: int, node_id: str) -> Task:
    made = Task(id=f"{service}.{slot}", service_id=service, slot=slot, node_id=node_id)
    made.desired_state = made.status.state = task_states.RUNNING
    return made


def plan(nodes: Sequence[Node], tasks: Sequence[Task], movable: Sequence[Task]) -> dict[str, str]:
    view = NodeSet()
    for each in nodes:
        view.put_node(each)
    groups: dict[str, Movable] = {}
    for item in tasks:
        view.put_task(item, 0)
    for item in movable:
        groups.setdefault(item.service_id, Movable([item])).tasks.append(item)
    return {moved.id: node_id for moved, node_id in plan_moves(list(groups.values()), view)}


def random_cluster(rng: random.Random) -> tuple[list[Node], list[Task], list[Task]]:
    """Returns nodes, the tasks on them, and those that may move."""
    nodes = [node(f"n{number}", rng.choice("ab")) for number in range(rng.randint(2, 4))]
    tasks = []
    for service in "xyz":
        barred, limit, is_spread = rng.choice([*nodes, None, None]), rng.choice((0, 0, 2)), rng.random() < 0.4
        allowed = [each.id for each in nodes if each is not barred]
        homes = [rng.choice(allowed[: rng.randint(1, 3)]) for _ in range(rng.randint(1, limit or 4))]
        for slot, node_id in enumerate(homes, 1):
            tasks.append(made := task(service, slot, node_id))
            made.spec.placement.max_replicas_per_node = limit
            made.spec.placement.constraints.extend([f"node.id!={barred.id}"] if barred else [])
            if is_spread:
                made.spec.placement.preferences.add(spread_descriptor="node.labels.zone")
    return nodes, tasks, rng.sample(tasks, min(len(tasks), 5))


def score(nodes: Sequence[Node], tasks: Sequence[Task], moves: dict[str, str]) -> tuple[int, ...] | None:
    """Returns the unevenness over zones, of each service and of the nodes, and the moves. None if it breaks a rule."""
    zones = {each.id: each.spec.annotations.labels["zone"] for each in nodes}
    placed = [(each, moves.get(each.id, each.node_id)) for each in tasks]
    own = Counter((each.service_id, at) for each, at in placed)
    for each, at in placed:
        rules = each.spec.placement
        if f"node.id!={at}" in rules.constraints or 0 < rules.max_replicas_per_node < own[each.service_id, at]:
            return None
    by_zone = Counter((each.service_id, zones[at]) for each, at in placed if each.spec.placement.preferences)
    squares = (sum(n * n for n in counts.values()) for counts in (by_zone, own, Counter(at for _, at in placed)))
    return *squares, sum(each.node_id != at for each, at in placed)


@pytest.mark.parametrize("seeds", [range(40), pytest.param(range(40, 1500), marks=pytest.mark.long)])
def test_no_placement_is_more_even_or_needs_fewer_moves(seeds: range) -> None:
    """The plan equals the best of all possible placements, and a second plan is empty."""
    for seed in seeds:
        nodes, tasks, movable = random_cluster(random.Random(seed))
        choices = product([each.id for each in nodes], repeat=len(movable))
        scores = (score(nodes, tasks, dict(zip((each.id for each in movable), to, strict=True))) for to in choices)
        moves = plan(nodes, tasks, movable)
        assert score(nodes, tasks, moves) == min(filter(None, scores)), seed
        for each in movable:
            each.node_id = moves.get(each.id, each.node_id)
        assert not plan(nodes, tasks, movable), seed


def test_single_replicas_spread_over_new_nodes() -> None:
    """Ten services with one replica each end up four, three and three."""
    tasks = [task(f"s{number}", 1, "old") for number in range(10)]
    assert Counter(plan([node("old"), node("a"), node("b")], tasks, tasks).values()) == {"a": 3, "b": 3}


def test_services_compete_for_the_room_on_a_node() -> None:
    """The moves of all services together respect a node's memory and host ports."""
    large, bound = [task(f"large{n}", 1, "old") for n in range(8)], [task(f"port{n}", 1, "old") for n in range(8)]
    for each in large:
        each.spec.resources.reservations.memory_bytes = 10
    for each in bound:
        each.endpoint.ports.add(published_port=80, mode=PUBLISH_MODE_HOST)
    moves = plan([node("old"), node("new", memory_bytes=25)], [*large, *bound], [*large, *bound])
    assert Counter(task_id.rstrip("0123456789.") for task_id in moves) == {"large": 2, "port": 1}
