"""Replicated services converge to their replica count and follow their restart policy."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_manager.control_loops.orchestrator import rolling_update, slots
from orch_manager.control_loops.orchestrator.decisions import (
    Create,
    Decisions,
    ServiceContext,
    SetDesired,
    SetPlacement,
)
from orch_manager.control_loops.orchestrator.slot_table import Slots
from orch_manager.control_loops.orchestrator.update_progress import measure
from orch_manager.state import task_states
from orch_model.services import restart
from orch_model.services.vacancies import not_restarted
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, NodeState, NodeStopReason, Service, Task
from orch_proto.specs_pb2 import NodeAvailability
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, CanaryStage, RestartCondition, RestartPolicy, UpdateState
from support.rollouts import set_update_state

NOW_MS = 1_000_000_000


def service(replicas: int, *, revision: int = 1) -> Service:
    created = Service(id="service", spec_version=revision)
    created.spec.annotations.name = "web"
    created.spec.mode.replicated.replicas = replicas
    created.spec.task.restart.delay_ms = 0
    return created


def nodes() -> dict[str, Node]:
    up, down, drained = Node(id="up"), Node(id="down"), Node(id="drained")
    up.status.state = drained.status.state = NodeState.NODE_STATE_READY
    down.status.state = NodeState.NODE_STATE_DOWN
    drained.spec.availability = NodeAvailability.NODE_AVAILABILITY_DRAIN
    return {item.id: item for item in (up, down, drained)}


def task(name: str, slot: int, *, state: int = 512, desired: int = 512, node_id: str = "up", revision: int = 1) -> Task:
    created = Task(id=name, service_id="service", slot=slot, spec_version=revision, node_id=node_id)
    created.status.state, created.desired_state = state, desired  # type: ignore[assignment]  # enums' numbers
    created.spec.restart.delay_ms = 0
    created.meta.created_at_unix_ms = NOW_MS - 10_000
    return created


def apply_decisions(desired: Service, initial_tasks: list[Task], where: dict[str, Node], now_ms: int) -> list[Task]:
    """Applies one round of decisions. Every task reaches its desired state immediately."""
    decisions = slots.decide(ServiceContext(desired, initial_tasks, where, now_ms))
    current = {item.id: item for item in initial_tasks}
    for action in decisions.actions:
        if isinstance(action, SetDesired):
            assert action.desired_state > current[action.task.id].desired_state, "desired state only grows"
            current[action.task.id].desired_state = action.desired_state
        elif isinstance(action, Create):
            name = f"new{len(current)}-{now_ms}"
            created = task(
                name, action.slot, state=0, desired=action.desired_state, node_id="", revision=desired.spec_version
            )
            created.not_before_unix_ms, created.meta.created_at_unix_ms = action.not_before_ms, now_ms
            current[name] = created
    for item in current.values():
        if item.desired_state == task_states.RUNNING and not task_states.is_terminal(item):
            item.status.state, item.node_id = task_states.RUNNING, "up"
        elif item.desired_state > task_states.RUNNING and not task_states.is_terminal(item):
            item.status.state = task_states.SHUTDOWN
    return [item for item in current.values() if item.desired_state != task_states.REMOVE]


_STATES = st.sampled_from([0, 64, 192, 384, 512, 576, 640, 704, 768])
_SOUP = st.lists(
    st.tuples(
        st.integers(1, 6),
        _STATES,
        st.sampled_from([384, 512, 512, 512, 640, 800]),
        st.sampled_from(["up", "down", "drained", "gone"]),
        st.integers(1, 2),
    ),
    max_size=20,
)


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(_SOUP, st.integers(0, 6))
def test_converges_to_replica_count(initial_tasks: list[tuple[int, int, int, str, int]], replicas: int) -> None:
    """Any set of tasks converges to one running task per desired slot."""
    requested = service(replicas)
    current = [
        task(f"t{number}", slot, state=state, desired=desired, node_id=node_id, revision=revision)
        for number, (slot, state, desired, node_id, revision) in enumerate(initial_tasks)
    ]
    for round_number in range(6):
        current = apply_decisions(requested, current, nodes(), NOW_MS + round_number * 120_000)
    live = [item for item in current if task_states.should_run(item)]
    done = {
        item.slot
        for item in current
        if item.slot not in {other.slot for other in live} and item.status.state in (576, 704, 768)
    }
    assert all(count == 1 for count in Counter(item.slot for item in live).values())
    assert all(item.status.state == task_states.RUNNING and item.node_id == "up" for item in live)
    # A slot whose last task exited and was already shut down still counts as occupied.
    assert len(live) <= replicas <= len(live) + len(done)
    assert not slots.decide(ServiceContext(requested, current, nodes(), NOW_MS + 10_000_000)).actions


def test_scale_down_order() -> None:
    """Scaling down removes pending tasks first, then tasks on the most crowded node."""
    where = nodes()
    where["other"] = where["up"]
    initial_tasks = [
        task("a", 1),
        task("b", 2, node_id="other"),
        task("c", 3),
        task("waits", 4, state=64, node_id=""),
    ]
    actions = slots.decide(ServiceContext(service(2), initial_tasks, where, NOW_MS)).actions
    assert [(action.task.id, action.desired_state) for action in actions if isinstance(action, SetDesired)] == [
        ("c", task_states.REMOVE),
        ("waits", task_states.REMOVE),
    ]


def test_replacement_honours_restart_delay() -> None:
    """A replacement starts immediately without a delay, and otherwise waits in READY."""
    desired = service(1)
    initial_tasks = [task("a", 1, state=704)]
    create = next(
        a
        for a in slots.decide(ServiceContext(desired, initial_tasks, nodes(), NOW_MS)).actions
        if isinstance(a, Create)
    )
    assert create.desired_state == task_states.RUNNING
    desired.spec.task.restart.ClearField("delay_ms")
    create = next(
        a
        for a in slots.decide(ServiceContext(desired, initial_tasks, nodes(), NOW_MS)).actions
        if isinstance(a, Create)
    )
    assert (create.desired_state, create.not_before_ms) == (task_states.READY, NOW_MS + defaults.RESTART_DELAY_MS)


def test_wait_for_old_task_is_limited() -> None:
    """A replacement waits up to a minute for the old task, and not at all if that task's node is down."""
    old = task("old", 1, desired=640)
    new = task("new", 1, state=384, desired=384)
    new.meta.created_at_unix_ms = NOW_MS
    decisions = slots.decide(ServiceContext(service(1), [old, new], nodes(), NOW_MS + 1000))
    assert not decisions.actions
    assert decisions.wake_ms == NOW_MS + defaults.OLD_TASK_WAIT_MS
    for changed, at_ms in ((old, NOW_MS + 60_000), (task("old", 1, desired=640, node_id="down"), NOW_MS + 1)):
        actions = slots.decide(ServiceContext(service(1), [changed, new], nodes(), at_ms)).actions
        assert [(action.task.id, action.desired_state) for action in actions if isinstance(action, SetDesired)] == [
            ("new", task_states.RUNNING)
        ]


def test_a_disconnect_grace_holds_tasks_on_a_node_that_is_down() -> None:
    """A task is replaced only after the grace period."""
    where = nodes()
    where["down"].status.since_unix_ms = NOW_MS
    held = task("a", 1, node_id="down")
    desired = service(1)
    desired.spec.task.disconnect_grace_ms = 30_000
    decisions = slots.decide(ServiceContext(desired, [held], where, NOW_MS + 29_999))
    assert (decisions.actions, decisions.wake_ms) == ([], NOW_MS + 30_000)
    assert len(slots.decide(ServiceContext(desired, [held], where, NOW_MS + 30_000)).actions) == 2
    where["down"].spec.availability = NodeAvailability.NODE_AVAILABILITY_DRAIN
    assert len(slots.decide(ServiceContext(desired, [held], where, NOW_MS + 1)).actions) == 2, "a drain has no grace"


@pytest.mark.parametrize("reason", [NodeStopReason.NODE_STOP_REASON_SHUTDOWN, NodeStopReason.NODE_STOP_REASON_LEAVE])
@pytest.mark.parametrize(
    ("node_state", "task_state", "desired"),
    [
        (NodeState.NODE_STATE_READY, task_states.RUNNING, task_states.READY),
        (NodeState.NODE_STATE_READY, task_states.SHUTDOWN, task_states.RUNNING),
        (NodeState.NODE_STATE_DOWN, task_states.RUNNING, task_states.RUNNING),
    ],
)
def test_tasks_of_a_stopping_node_are_replaced_without_grace_or_delay(
    reason: NodeStopReason.ValueType, node_state: NodeState.ValueType, task_state: int, desired: int
) -> None:
    """The replacement waits only for the old task to stop, and the stop does not count as a failure."""
    where = nodes()
    node = where["down"]
    node.status.state, node.status.since_unix_ms, node.description.stop_reason = node_state, NOW_MS, reason
    requested = service(1)
    requested.spec.task.disconnect_grace_ms = 600_000
    _, create = slots.decide(
        ServiceContext(requested, [task("a", 1, node_id="down", state=task_state)], where, NOW_MS)
    ).actions
    assert isinstance(create, slots.Create)
    assert (create.desired_state, create.not_before_ms, create.restart_count) == (desired, 0, 0)
    assert task_states.unschedulable_reason(node)


@given(st.integers(0, 100_000), st.integers(1, 60), st.one_of(st.none(), st.integers(0, 500_000)))
def test_backoff_grows_to_its_limit(delay_ms: int, count: int, ceiling: int | None) -> None:
    """Restart delays grow monotonically from the configured delay to the maximum."""
    policy = RestartPolicy(delay_ms=delay_ms, max_delay_ms=ceiling)
    now, following = restart.backoff_ms(policy, count), restart.backoff_ms(policy, count + 1)
    assert delay_ms <= now <= following
    assert restart.backoff_ms(policy, defaults.RESTART_BACKOFF_FREE) == delay_ms
    assert following <= max(delay_ms, ceiling if ceiling is not None else defaults.RESTART_MAX_DELAY_MS)


def test_long_run_resets_backoff() -> None:
    """Running for ten minutes resets the failure count."""
    ended = task("a", 1, state=704)
    ended.restart_count = 9
    ended.status.container.started_at_unix_ms = NOW_MS - 600_000
    ended.status.timestamp_unix_ms = NOW_MS
    assert restart.decide_restart(ended, [ended], RestartPolicy(), NOW_MS).count == 1
    ended.status.container.started_at_unix_ms = NOW_MS - 1000
    assert restart.decide_restart(ended, [ended], RestartPolicy(), NOW_MS).count == 10


@pytest.mark.parametrize("restarts", [149, 150])
def test_max_attempts_may_exceed_the_history(restarts: int) -> None:
    """The limit holds although the slot's history has forgotten the first attempts."""
    policy, history = RestartPolicy(max_attempts=150), [task(str(n), 1, state=task_states.FAILED) for n in range(100)]
    for age, each in enumerate(history):
        each.restart_count = restarts - age
    assert restart.decide_restart(history[0], history, policy, NOW_MS).restart == (restarts < 150)
    limited = service(1)
    limited.spec.task.restart.CopyFrom(policy)
    assert bool(not_restarted(limited, [], history)[1]) == (restarts == 150)


def test_early_rejection_waits_for_delay() -> None:
    """A task that is rejected during preparation is retried only once per restart delay."""
    early = task("early", 1, state=task_states.REJECTED, desired=task_states.READY)
    early.not_before_unix_ms = NOW_MS + 5_000
    waiting = slots.decide(ServiceContext(service(1), [early], nodes(), NOW_MS))
    assert not waiting.actions
    assert waiting.wake_ms == early.not_before_unix_ms
    due = slots.decide(ServiceContext(service(1), [early], nodes(), early.not_before_unix_ms))
    assert [type(action) for action in due.actions] == [SetDesired, Create]


def test_conditions_and_attempts_decide_on_a_restart() -> None:
    """`none` never restarts, `on-failure` ignores success, and max_attempts applies within the window."""
    good, bad = task("a", 1, state=576), task("a", 1, state=704)
    never = RestartPolicy(condition=RestartCondition.RESTART_CONDITION_NONE)
    on_failure = RestartPolicy(condition=RestartCondition.RESTART_CONDITION_ON_FAILURE)
    assert not restart.decide_restart(bad, [bad], never, NOW_MS).restart
    assert not restart.decide_restart(good, [good], on_failure, NOW_MS).restart
    assert restart.decide_restart(bad, [bad], on_failure, NOW_MS).restart
    history = [task(f"t{number}", 1, state=704) for number in range(4)]
    for number, item in enumerate(history):
        item.meta.created_at_unix_ms = NOW_MS - 100_000 + number * 1000
        item.restart_count = number
    limited = RestartPolicy(max_attempts=3)
    assert restart.decide_restart(history[2], history[:3], limited, NOW_MS).restart
    assert not restart.decide_restart(history[3], history, limited, NOW_MS).restart
    limited.window_ms = 50_000
    assert restart.decide_restart(history[3], history, limited, NOW_MS).restart


def updating(replicas: int) -> Service:
    """Returns a service whose revision 2 has been replacing the stable revision 1 for an hour."""
    web = service(replicas, revision=2)
    web.revision, web.stable_revision, web.previous.spec_version = 2, 1, 1
    web.previous.spec.CopyFrom(web.spec)
    set_update_state(web, UpdateState.UPDATE_STATE_UPDATING)
    web.rollout.update.started_at_unix_ms = NOW_MS - 3_600_000
    return web


def test_a_task_whose_node_meets_a_new_constraint_is_kept() -> None:
    """The task takes on the new placement without a restart, and then counts as updated."""
    web, kept = service(1), task("a", 1)
    web.spec.task.placement.constraints.append("node.id==up")
    decisions, _ = rolling_update.decide(ServiceContext(web, [kept], nodes(), NOW_MS))
    assert decisions.actions == [SetPlacement(kept)]


@pytest.mark.parametrize(("state", "is_offered"), [(task_states.STARTING, False), (task_states.RUNNING, True)])
def test_a_canary_awaits_promotion_only_once_it_runs(state: int, *, is_offered: bool) -> None:
    """The change of status is written once."""
    web = updating(2)
    web.rollout.update.canary = CanaryStage.CANARY_STAGE_STARTING
    tasks = [task("canary", 1, state=state, revision=2), task("stable", 2)]
    _, change = rolling_update.decide(ServiceContext(web, tasks, nodes(), NOW_MS))
    assert (change is not None and change.canary == CanaryStage.CANARY_STAGE_WAITING) == is_offered
    web.rollout.update.canary = CanaryStage.CANARY_STAGE_WAITING
    assert rolling_update.decide(ServiceContext(web, tasks, nodes(), NOW_MS))[1] is None


def test_the_progress_deadline_of_a_replica_that_lacked_a_node_counts_from_its_placement() -> None:
    """The wait for a node does not fail the update, but a task that hangs afterwards does."""
    web, hanging = updating(1), task("a", 1, state=task_states.STARTING, revision=2)
    web.rollout.update.unplaced_before = 1
    hanging.meta.created_at_unix_ms, hanging.meta.updated_at_unix_ms = web.rollout.update.started_at_unix_ms, NOW_MS
    due_ms = NOW_MS + defaults.UPDATE_PROGRESS_DEADLINE_MS
    assert rolling_update.decide(ServiceContext(web, [hanging], nodes(), due_ms - 1))[1] is None
    _, change = rolling_update.decide(ServiceContext(web, [hanging], nodes(), due_ms))
    assert change is not None
    assert change.step == rolling_update.UpdateStep.PAUSE


@pytest.mark.parametrize(("failing_streak", "has_volume"), [(2, True), (0, True), (2, False)])
def test_a_failing_revision_that_is_lost_with_its_node_is_not_tried_on_the_standby(
    failing_streak: int, *, has_volume: bool
) -> None:
    """A revision that showed no sign of failing, or that can start elsewhere at once, gets another attempt."""
    desired = service(1, revision=2)
    desired.revision, desired.stable_revision = 2, 1
    set_update_state(desired, UpdateState.UPDATE_STATE_UPDATING)
    desired.rollout.update.started_at_unix_ms = NOW_MS - 20_000
    lost = task("lost", 1, state=task_states.STARTING, desired=task_states.SHUTDOWN, node_id="down", revision=2)
    lost.status.health.failing_streak = failing_streak
    waiting = task("waiting", 1, state=task_states.PENDING, node_id="", revision=2)
    for spec in (desired.spec.task, lost.spec, waiting.spec) if has_volume else ():
        spec.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data", target="/data")
    progress = measure(
        Slots(ServiceContext(desired, [lost, waiting], nodes(), NOW_MS)), desired.spec.update, Decisions()
    )
    assert progress.failed == ([1] if failing_streak and has_volume else [])
