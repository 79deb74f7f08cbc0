"""``depends_on`` delays a service's tasks until its dependencies are ready, once per revision."""

from collections.abc import Iterable

import pytest

from orch_manager.control_loops.orchestrator import rolling_update, slots
from orch_manager.control_loops.orchestrator.decisions import Create, ServiceContext
from orch_manager.releases.changes import with_new_spec
from orch_manager.releases.dependencies import Readiness, ServiceLookup, obstacle, restarts_with, start_waiting
from orch_manager.releases.revision_choice import serving_service
from orch_manager.releases.service_phases import only_needs_time
from orch_manager.releases.stops import with_start_checked
from orch_manager.stacks.specs import in_dependency_order
from orch_manager.state import task_states
from orch_model.services.modes import slot_of
from orch_model.services.rollouts import set_wait
from orch_proto import objects_pb2 as objects
from orch_proto.objects_pb2 import Service, Stack, Task, Wait
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Dependency, DependencyCondition, RestartCondition, UpdateState
from support.manager.states import state_of
from support.rollouts import set_update_state

STARTED = DependencyCondition.DEPENDENCY_CONDITION_STARTED
HEALTHY = DependencyCondition.DEPENDENCY_CONDITION_HEALTHY
COMPLETED = DependencyCondition.DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY


def service(name: str, replicas: int = 1, *dependencies: Dependency) -> Service:
    created = Service(id=name, spec_version=2)
    created.spec.annotations.name = name
    created.spec.mode.replicated.replicas = replicas
    created.spec.depends_on.extend(dependencies)
    return created


def task(slot: int, state: int, *, revision: int = 2, desired: int = task_states.RUNNING, started: int = 0) -> Task:
    created = Task(id=f"{slot}-{state}", slot=slot, spec_version=revision)
    created.status.state, created.desired_state = state, desired  # type: ignore[assignment]  # enums' numbers
    created.status.container.started_at_unix_ms = started
    return created


def on(condition: DependencyCondition.ValueType, *, required: bool = True) -> Dependency:
    return Dependency(service="db", condition=condition, required=required)


def found(dependency: Service, tasks: Iterable[Task]) -> tuple[Service, Readiness]:
    readiness, tasks = Readiness(), list(tasks)
    for slot in set(map(slot_of, tasks)):
        readiness.record(dependency, slot, [item for item in tasks if slot_of(item) == slot])
    return dependency, readiness


def waiting_reason(waiting: Service, find: ServiceLookup) -> str:
    return (obstacle(waiting, find) or Wait()).message


def wait(dependency: Dependency, tasks: Iterable[Task], *, replicas: int = 1, waits_for: str = "") -> str:
    db = service("db", replicas)
    if waits_for:
        db.rollout.wait.message = waits_for
    return waiting_reason(service("web", 1, dependency), lambda name: found(db, tasks) if name == "db" else None)


@pytest.mark.parametrize(
    ("condition", "tasks", "waits"),
    [
        (STARTED, [], "waits for db to start"),
        (STARTED, [task(1, task_states.STARTING)], "waits for db to start"),
        (STARTED, [task(1, task_states.STARTING, started=1)], ""),
        (STARTED, [task(1, task_states.RUNNING)], ""),
        (STARTED, [task(1, task_states.RUNNING, revision=1)], "waits for db to start"),
        (STARTED, [task(1, task_states.RUNNING, desired=task_states.SHUTDOWN)], "waits for db to start"),
        (HEALTHY, [task(1, task_states.STARTING, started=1)], "waits for db to be healthy"),
        (HEALTHY, [task(1, task_states.RUNNING)], ""),
        (HEALTHY, [task(1, task_states.COMPLETE, desired=task_states.SHUTDOWN)], "waits for db to be healthy"),
        (COMPLETED, [task(1, task_states.RUNNING)], "waits for db to complete"),
        (COMPLETED, [task(1, task_states.FAILED, desired=task_states.SHUTDOWN)], "waits for db to complete"),
        (COMPLETED, [task(1, task_states.COMPLETE, desired=task_states.SHUTDOWN)], ""),
    ],
)
def test_conditions_follow_compose(condition: DependencyCondition.ValueType, tasks: list[Task], waits: str) -> None:
    """Each condition is met in the states that Compose specifies, and only by tasks of the current revision."""
    assert wait(on(condition), tasks) == waits


def test_all_replicas_must_be_ready() -> None:
    """A dependency is ready only when all its replicas are, and not while it is itself waiting."""
    running = [task(1, task_states.RUNNING), task(2, task_states.RUNNING)]
    assert wait(on(HEALTHY), running, replicas=3) == "waits for db to be healthy (2 of 3)"
    assert wait(on(HEALTHY), running, replicas=2) == ""
    assert wait(on(HEALTHY), running, replicas=2, waits_for="waits for another") != ""


def test_crash_looping_replica_does_not_block() -> None:
    """Once every replica of `db` has been healthy, an update of `web` needs only one of them to be up."""
    ill = task(2, task_states.FAILED, desired=task_states.SHUTDOWN)
    ill.running_since_unix_ms = 1
    assert wait(on(HEALTHY), [task(1, task_states.RUNNING), ill, task(2, task_states.READY)], replicas=2) == ""
    assert wait(on(HEALTHY), [ill, task(2, task_states.READY)]) == "waits for db to be healthy"


def test_optional_dependency_may_fail() -> None:
    """A service waits for an optional dependency to start, but proceeds if it fails or is removed."""
    assert wait(on(HEALTHY, required=False), [task(1, task_states.STARTING)]) == "waits for db to be healthy"
    assert wait(on(HEALTHY, required=False), [task(1, task_states.FAILED, desired=task_states.SHUTDOWN)]) == ""
    assert waiting_reason(service("web", 1, on(HEALTHY)), lambda _name: None) == ""


def test_restored_revision_must_run_again() -> None:
    """A completion from before another revision ran does not count."""
    first = task(1, task_states.COMPLETE, desired=task_states.SHUTDOWN)
    other = task(1, task_states.COMPLETE, revision=1, desired=task_states.SHUTDOWN)
    again = task(1, task_states.RUNNING)
    for number, item in enumerate((first, other, again)):
        item.meta.created_at_unix_ms = number + 1
    assert wait(on(COMPLETED), [first, other]) == "waits for db to complete"
    assert wait(on(COMPLETED), [first, other, again]) == "waits for db to complete"
    again.status.state, again.desired_state = task_states.COMPLETE, task_states.SHUTDOWN
    assert wait(on(COMPLETED), [first, other, again]) == ""


def test_rolled_back_dependency_blocks() -> None:
    """A healthy old revision does not satisfy a service that was deployed together with the new one."""
    db, web = service("db"), service("web", 1, on(HEALTHY))
    start_waiting(web, 10)
    set_update_state(db, UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED)
    for rolled_back_ms, reason in ((20, "waits for db, whose update was rolled back"), (5, "")):
        db.rollout.update.started_at_unix_ms = rolled_back_ms
        assert waiting_reason(web, lambda _name: found(db, [task(1, task_states.RUNNING)])) == reason


def test_paused_dependency_is_not_called_failed() -> None:
    """A user may have paused it."""
    db, web = service("db"), service("web", 1, on(HEALTHY))
    start_waiting(web, 10)
    set_update_state(db, UpdateState.UPDATE_STATE_PAUSED)
    db.rollout.update.started_at_unix_ms = 10
    assert waiting_reason(web, lambda _name: found(db, [])) == "waits for db, whose update is paused"


def test_paused_node_does_not_block_dependents() -> None:
    """After a global update completes, the old task on a paused node counts as ready."""
    agent = service("db")
    getattr(agent.spec.mode, "global").SetInParent()
    agent.global_nodes = 2
    tasks = [task(0, task_states.RUNNING), task(0, task_states.RUNNING, revision=1)]
    tasks[0].node_id, tasks[1].node_id = "a", "b"
    waiting = service("web", 1, on(STARTED))
    assert waiting_reason(waiting, lambda _name: found(agent, tasks)) == "waits for db to start (1 of 2)"
    set_update_state(agent, UpdateState.UPDATE_STATE_COMPLETED)
    assert waiting_reason(waiting, lambda _name: found(agent, tasks)) == ""


def test_waiting_service_only_replaces_tasks() -> None:
    """A waiting service gets no additional tasks, but its existing tasks are still replaced."""
    waiting = service("web", 2, on(HEALTHY))
    start_waiting(waiting, 1)
    assert waiting.rollout.wait.message
    assert not slots.decide(ServiceContext(waiting, [], {}, 0)).actions
    failed = task(1, task_states.FAILED, revision=1)
    created = [
        action
        for action in slots.decide(ServiceContext(waiting, [failed], {}, 0)).actions
        if isinstance(action, Create)
    ]
    assert [item.slot for item in created] == [1]
    set_wait(waiting, None)
    assert len(slots.decide(ServiceContext(waiting, [], {}, 0)).actions) == 2


def test_previous_revision_applies_while_waiting() -> None:
    """While a new revision waits, failed tasks are replaced with the previous revision after the usual delay."""
    current = service("web", 2, on(HEALTHY))
    changed = ServiceSpec()
    changed.CopyFrom(current.spec)
    changed.task.container.image = "web:2"
    waiting = with_new_spec(current, changed, 1)
    assert waiting.rollout.wait.message
    assert serving_service(waiting).spec == current.spec
    initial_tasks = [task(1, task_states.RUNNING), task(2, task_states.FAILED)]
    created = [
        action
        for action in slots.decide(ServiceContext(waiting, initial_tasks, {}, 0)).actions
        if isinstance(action, Create)
    ]
    assert [(item.slot, item.desired_state) for item in created] == [(2, task_states.READY)]
    back = with_new_spec(waiting, current.spec, 2)
    assert not back.rollout.wait.message, "the desired revision is running"


def test_a_new_revision_waits_and_a_scale_does_not() -> None:
    """A change that replaces no tasks does not wait for dependencies."""
    current = service("web", 1, on(HEALTHY))
    scaled, changed = ServiceSpec(), ServiceSpec()
    for spec in (scaled, changed):
        spec.CopyFrom(current.spec)
    scaled.mode.replicated.replicas = 3
    changed.task.container.image = "web:2"
    assert with_new_spec(current, scaled, 0).rollout.wait.message == ""
    assert with_new_spec(current, changed, 0).rollout.wait.message != ""


def test_update_of_one_shot_service_completes() -> None:
    """A slot whose new task has completed and is not restarted counts as updated."""
    job = service("migrate")
    job.spec.task.restart.condition = RestartCondition.RESTART_CONDITION_ON_FAILURE
    set_update_state(job, UpdateState.UPDATE_STATE_UPDATING)
    done = task(1, task_states.COMPLETE, desired=task_states.SHUTDOWN)
    done.spec.CopyFrom(job.spec.task)
    _, change = rolling_update.decide(ServiceContext(job, [done], {}, 60_000))
    assert change is not None
    assert change.step == rolling_update.UpdateStep.COMPLETE


def test_dependencies_are_deployed_first() -> None:
    """Services are sorted by name with dependencies first, which ``restart: true`` relies on."""
    specs = [service("a", 1, Dependency(service="c")), service("b"), service("c", 1, Dependency(service="b"))]
    assert [service.annotations.name for service in in_dependency_order([item.spec for item in specs])] == [
        "b",
        "c",
        "a",
    ]
    assert restarts_with([Dependency(service="c", restart=True)], {"c"})
    assert not restarts_with([Dependency(service="c")], {"c"})


def starting(*dependencies: Dependency) -> Service:
    """Returns a stable service for which the user has just run `orch stack start`."""
    web = service("web", 1, *dependencies)
    web.stable_revision, web.rollout.wait.reason = web.revision, objects.WAIT_REASON_START
    return web


@pytest.mark.parametrize(
    ("phase", "state", "waits"),
    [
        (objects.ROLLOUT_PHASE_IN_PROGRESS, task_states.STARTING, True),
        (objects.ROLLOUT_PHASE_SUCCEEDED, task_states.RUNNING, True),
        (objects.ROLLOUT_PHASE_FAILED, task_states.STARTING, False),
        (objects.ROLLOUT_PHASE_SUCCEEDED, None, False),
    ],
)
def test_a_start_waits_only_for_a_migration_that_is_making_progress(
    phase: objects.RolloutPhase.ValueType, state: int | None, *, waits: bool
) -> None:
    """A migration that has failed or has no task would keep the stable revision down for ever."""
    db, web = service("db"), starting(on(COMPLETED))
    db.rollout.phase, db.spec.task.restart.condition = phase, RestartCondition.RESTART_CONDITION_NONE
    tasks = [task(1, state)] if state else []
    for each in tasks:
        each.service_id = db.id
    checked = with_start_checked(state_of(db, web, *tasks), web, lambda _name: found(db, tasks))
    assert checked.rollout.HasField("wait") == waits


@pytest.mark.parametrize(
    ("phase", "waits"),
    [
        (objects.ROLLOUT_PHASE_IN_PROGRESS, True),
        (objects.ROLLOUT_PHASE_FAILED, False),
        (objects.ROLLOUT_PHASE_PAUSED, False),
    ],
)
def test_a_pruned_service_starts_if_the_release_that_removes_it_is_stuck(
    phase: objects.RolloutPhase.ValueType, *, waits: bool
) -> None:
    """The new service does not work, so nothing else would serve."""
    web = starting()
    web.stack_id, web.is_pending_removal = "shop", True
    state = state_of(web, Stack(id="shop", current={"phase": phase}))
    assert with_start_checked(state, web, lambda _name: None).rollout.HasField("wait") == waits


@pytest.mark.parametrize(
    "change",
    [
        Service(stopped_since_unix_ms=1),
        Service(rollout={"phase": objects.ROLLOUT_PHASE_PAUSED}),
        Service(rollout={"wait": {"message": "waits"}}),
        Service(reconcile_error="a bug"),
        Service(rollout={"evaluation": {"cause": objects.CAUSE_CRASH_LOOP}}),
    ],
)
def test_a_service_that_is_blocked_or_failing_is_not_expected_to_start(change: Service) -> None:
    """Otherwise a deploy would keep excusing the crashes of other services while it waits for this one."""
    db = service("db")
    assert only_needs_time(state_of(db), db)
    db.MergeFrom(change)
    assert not only_needs_time(state_of(db), db)
