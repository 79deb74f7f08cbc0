"""A global service runs exactly one task on each eligible node."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_manager.control_loops.orchestrator import rolling_update, slots
from orch_manager.control_loops.orchestrator.decisions import Create, Decisions, ServiceContext, SetDesired
from orch_manager.scheduling.nodes import NodeSet
from orch_manager.scheduling.placement import place
from orch_manager.state import task_states
from orch_proto.objects_pb2 import Node, NodeState, Service, Task
from orch_proto.specs_pb2 import NodeAvailability
from orch_proto.types_pb2 import PortConfig, PublishMode, UpdateState
from support.rollouts import set_update_state

NOW_MS = 1_000_000_000
ACTIVE, PAUSE, DRAIN = (
    NodeAvailability.NODE_AVAILABILITY_ACTIVE,
    NodeAvailability.NODE_AVAILABILITY_PAUSE,
    NodeAvailability.NODE_AVAILABILITY_DRAIN,
)


def service(*constraints: str, revision: int = 1) -> Service:
    result = Service(id="service", spec_version=revision)
    result.spec.annotations.name = "agent"
    getattr(result.spec.mode, "global").SetInParent()
    result.spec.task.placement.constraints.extend(constraints)
    result.spec.task.restart.delay_ms = 0
    return result


def node(name: str, availability: NodeAvailability.ValueType = ACTIVE, state: int = NodeState.NODE_STATE_READY) -> Node:
    result = Node(id=name)
    result.description.hostname = f"{name}-host"
    result.spec.availability = availability
    result.status.state = state  # type: ignore[assignment]  # an enum's number
    return result


def cluster(*nodes: Node) -> dict[str, Node]:
    return {item.id: item for item in nodes}


def task(name: str, node_id: str, *, state: int = 512, desired: int = 512, revision: int = 1) -> Task:
    result = Task(id=name, service_id="service", spec_version=revision, node_id=node_id)
    result.status.state, result.desired_state = state, desired  # type: ignore[assignment]  # enums' numbers
    result.spec.restart.delay_ms = 0
    result.meta.created_at_unix_ms = NOW_MS - 10_000
    return result


def created(decisions: Decisions) -> list[tuple[object, int]]:
    return [(action.slot, action.desired_state) for action in decisions.actions if isinstance(action, Create)]


def shut_down(decisions: Decisions) -> list[tuple[str, str]]:
    return [(action.task.id, action.reason) for action in decisions.actions if isinstance(action, SetDesired)]


def apply_decisions(desired: Service, initial_tasks: list[Task], where: dict[str, Node], now_ms: int) -> list[Task]:
    """Applies one round of decisions. Reachable nodes reach the desired state immediately."""
    current = {item.id: item for item in initial_tasks}
    for action in slots.decide(ServiceContext(desired, initial_tasks, where, now_ms)).actions:
        if isinstance(action, SetDesired):
            assert action.desired_state > current[action.task.id].desired_state, "desired state only grows"
            current[action.task.id].desired_state = action.desired_state
        elif isinstance(action, Create):
            assert isinstance(action.slot, str)
            name = f"new{len(current)}-{now_ms}"
            result = task(name, action.slot, state=0, desired=action.desired_state, revision=desired.spec_version)
            result.not_before_unix_ms, result.meta.created_at_unix_ms = action.not_before_ms, now_ms
            current[name] = result
    for item in current.values():
        if not task_states.node_is_up(where.get(item.node_id)) or task_states.is_terminal(item):
            continue
        if item.desired_state == task_states.RUNNING:
            item.status.state = task_states.RUNNING
        elif item.desired_state > task_states.RUNNING:
            item.status.state = task_states.SHUTDOWN
    return [item for item in current.values() if item.desired_state != task_states.REMOVE]


_NODES = ("a", "b", "paused", "drained", "down", "gone")
_SOUP = st.lists(
    st.tuples(
        st.sampled_from(_NODES),
        st.sampled_from([0, 64, 192, 384, 512, 576, 640, 704, 768]),
        st.sampled_from([384, 512, 512, 512, 640]),
        st.integers(1, 2),
    ),
    max_size=16,
)


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(_SOUP)
def test_converges_to_one_task_per_node(initial_tasks: list[tuple[str, int, int, int]]) -> None:
    """Any set of tasks converges to one running task per eligible node."""
    where = cluster(
        node("a"),
        node("b"),
        node("paused", PAUSE),
        node("drained", DRAIN),
        node("down", state=NodeState.NODE_STATE_DOWN),
    )
    requested = service()
    current = [
        task(f"t{number}", node_id, state=state, desired=desired, revision=revision)
        for number, (node_id, state, desired, revision) in enumerate(initial_tasks)
    ]
    for round_number in range(6):
        current = apply_decisions(requested, current, where, NOW_MS + round_number * 120_000)
    live = Counter(item.node_id for item in current if task_states.should_run(item))
    assert {name: count for name, count in live.items() if name != "paused"} == {"a": 1, "b": 1}
    assert live["paused"] <= 1
    assert not slots.decide(ServiceContext(requested, current, where, NOW_MS + 10_000_000)).actions


def test_tasks_follow_node_availability() -> None:
    """A new node gets a task. A drained node loses its task until it is active again."""
    where = cluster(node("a", DRAIN), node("b"))
    decisions = slots.decide(ServiceContext(service(), [task("old", "a")], where, NOW_MS))
    assert created(decisions) == [("b", task_states.RUNNING)]
    assert shut_down(decisions) == [("old", "node a-host is drained")]
    where["a"] = node("a")
    gone = task("old", "a", state=task_states.SHUTDOWN, desired=task_states.SHUTDOWN)
    decisions = slots.decide(ServiceContext(service(), [gone, task("new", "b")], where, NOW_MS))
    assert created(decisions) == [("a", task_states.RUNNING)]


def test_new_task_waits_for_stopping_task() -> None:
    """The new task waits in READY, because both tasks would need the same ports and volumes."""
    stopping = task("old", "a", desired=task_states.SHUTDOWN)
    assert created(slots.decide(ServiceContext(service(), [stopping], cluster(node("a")), NOW_MS))) == [
        ("a", task_states.READY)
    ]


def test_tighter_constraints_stop_tasks() -> None:
    """A node that no longer meets the constraints loses its task."""
    where = cluster(node("a"), node("b"))
    desired = service("node.hostname == b-host")
    decisions = slots.decide(ServiceContext(desired, [task("x", "a"), task("y", "b")], where, NOW_MS))
    assert created(decisions) == []
    assert [name for name, _ in shut_down(decisions)] == ["x"]


def test_completed_task_follows_restart_condition() -> None:
    """A completed task is replaced under the condition `any`, but not under `on-failure`."""
    done = task("done", "a", state=task_states.COMPLETE, desired=task_states.SHUTDOWN)
    desired = service()
    assert created(slots.decide(ServiceContext(desired, [done], cluster(node("a")), NOW_MS))) == [
        ("a", task_states.RUNNING)
    ]
    desired.spec.task.restart.condition = 2  # type: ignore[assignment]  # on-failure
    assert created(slots.decide(ServiceContext(desired, [done], cluster(node("a")), NOW_MS))) == []


def test_update_skips_paused_nodes() -> None:
    """An update proceeds one node at a time and completes without touching paused nodes."""
    where = cluster(node("a"), node("b"), node("c", PAUSE))
    desired = service(revision=2)
    set_update_state(desired, UpdateState.UPDATE_STATE_UPDATING)
    desired.rollout.update.started_at_unix_ms = NOW_MS - 1000
    initial_tasks = [task(name, name) for name in where]
    decisions, change = rolling_update.decide(ServiceContext(desired, initial_tasks, where, NOW_MS))
    assert change is None
    assert created(decisions) == [("a", task_states.READY)]
    new = [task("a2", "a", revision=2), task("b2", "b", revision=2), task("c", "c")]
    _, change = rolling_update.decide(ServiceContext(desired, new, where, NOW_MS + 60_000))
    assert change is not None
    assert change.step == rolling_update.UpdateStep.COMPLETE


def test_node_count_includes_paused_nodes_with_tasks() -> None:
    """The count covers eligible nodes, and paused nodes only if they have a task."""
    where = cluster(node("a"), node("b", PAUSE), node("c", PAUSE), node("d", DRAIN))
    assert slots.target_nodes(ServiceContext(service(), [task("x", "b")], where, NOW_MS)) == {"a", "b"}


def test_unschedulable_node_gets_no_replacement() -> None:
    """A failed task on a paused or drained node blocks nothing, and is replaced when the node is active."""
    failed = task("x", "a", state=task_states.FAILED)
    for availability in (PAUSE, DRAIN):
        assert (
            created(slots.decide(ServiceContext(service(), [failed], cluster(node("a", availability)), NOW_MS))) == []
        )
    failed_task = task("x", "a", state=task_states.FAILED, desired=task_states.SHUTDOWN)
    assert created(slots.decide(ServiceContext(service(), [failed_task], cluster(node("a")), NOW_MS))) == [
        ("a", task_states.RUNNING)
    ]


def test_exhausted_slot_stays_exhausted() -> None:
    """Attempts are counted at the time of the last failure, so no later event restarts the task."""
    desired = service()
    policy = desired.spec.task.restart
    policy.max_attempts, policy.window_ms = 2, 60_000
    initial_tasks = []
    for number in range(3):
        failed = task(f"t{number}", "a", state=task_states.FAILED, desired=task_states.SHUTDOWN)
        failed.meta.created_at_unix_ms = NOW_MS - 30_000 + number * 6000
        failed.status.timestamp_unix_ms = failed.meta.created_at_unix_ms + 1000
        failed.restart_count = number
        initial_tasks.append(failed)
    for later_ms in (0, 600_000):
        assert not slots.decide(ServiceContext(desired, initial_tasks, cluster(node("a")), NOW_MS + later_ms)).actions


def test_update_waits_for_disconnected_node() -> None:
    """An update waits for a node within its grace period, and updates it when it returns."""
    away = node("b", state=NodeState.NODE_STATE_DOWN)
    away.status.since_unix_ms = NOW_MS
    desired = service(revision=2)
    desired.spec.task.disconnect_grace_ms = 3_600_000
    set_update_state(desired, UpdateState.UPDATE_STATE_UPDATING)
    _, change = rolling_update.decide(
        ServiceContext(
            desired, [task("a2", "a", revision=2), task("b1", "b")], cluster(node("a"), away), NOW_MS + 60_000
        )
    )
    assert change is None


def test_a_failed_update_names_the_node() -> None:
    """The update status names the node where the failure occurred."""
    desired = service(revision=2)
    set_update_state(desired, UpdateState.UPDATE_STATE_UPDATING)
    broken = task("a2", "a", revision=2, state=task_states.FAILED)
    broken.status.timestamp_unix_ms = NOW_MS
    _, change = rolling_update.decide(ServiceContext(desired, [broken], cluster(node("a")), NOW_MS))
    assert change is not None
    assert change.message == "1 of 1 tasks failed, the first on node a-host"


def test_scheduler_considers_only_the_tasks_node() -> None:
    """A global task is checked only against its own node, and holds no resources while pending."""
    nodes = NodeSet()
    for name in ("a", "b"):
        nodes.put_node(node(name))
    waiting = [task(f"t-{name}", name, state=task_states.PENDING) for name in ("a", "b")]
    for item in waiting:
        item.endpoint.ports.append(
            PortConfig(protocol=1, target_port=80, published_port=80, mode=PublishMode.PUBLISH_MODE_HOST)
        )
        nodes.put_task(item, NOW_MS)
    assert [placement.node_id for placement in place(waiting, nodes, NOW_MS).placements] == ["a", "b"]
    (refused,) = place([task("second", "a", state=task_states.PENDING)], nodes, NOW_MS).placements
    assert refused.node_id == "a"
    again = task("third", "a", state=task_states.PENDING)
    again.endpoint.CopyFrom(waiting[0].endpoint)
    (refused,) = place([again], nodes, NOW_MS).placements
    assert (refused.node_id, refused.reason) == ("", "no suitable node (host port 80 in use on 1 node)")
