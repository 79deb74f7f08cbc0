"""When a stack counts as converged, and which reason is shown until then."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_manager.service_status.goals import Goal, Observed
from orch_manager.service_status.reports import is_stuck
from orch_manager.service_status.states import up_to_date
from orch_manager.service_status.task_progress import evaluate_service
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import FailureReason, HealthState, RestartCondition, TaskState, UpdateState
from support.cli.fake_control import exit_status
from support.rollouts import set_update_state

PENDING, STARTING, RUNNING = TaskState.TASK_STATE_PENDING, TaskState.TASK_STATE_STARTING, TaskState.TASK_STATE_RUNNING
SHUTDOWN, FAILED = TaskState.TASK_STATE_SHUTDOWN, TaskState.TASK_STATE_FAILED
NO_NODE = "no suitable node (insufficient memory on 1 node)"


def make_service(replicas: int = 2, image: str = "web:1", revision: int = 5, **fields: Any) -> Service:
    service = Service(id="s", spec_version=revision, **fields)
    service.spec.annotations.name = "shop_web"
    service.spec.mode.replicated.replicas = replicas
    service.spec.task.container.image = image
    return service


def make_task(
    service: Service, slot: int, state: TaskState.ValueType, desired: TaskState.ValueType = RUNNING, **status: Any
) -> Task:
    task = Task(
        id=f"t{slot}-{state}-{desired}",
        service_id=service.id,
        service_name="shop_web",
        slot=slot,
        spec=service.spec.task,
        spec_version=service.spec_version,
        desired_state=desired,
    )
    task.service_labels["com.docker.stack.namespace"] = "shop"
    task.status.state = state
    for name, value in status.items():
        setattr(task.status, name, value)
    return task


def test_converges_when_all_desired_tasks_run() -> None:
    """A service has converged when all desired tasks are running, regardless of finished tasks."""
    service = make_service()
    tasks = [make_task(service, 1, RUNNING), make_task(service, 2, RUNNING), make_task(service, 1, FAILED, SHUTDOWN)]
    status = evaluate_service(service, tasks)
    assert (status.state, status.running, status.reason) == (ServiceStatus.STATE_CONVERGED, 2, "")
    assert evaluate_service(service, tasks[:1]).state == ServiceStatus.STATE_WORKING


def test_completed_task_counts_as_done() -> None:
    """A task that exited with 0 and will not be restarted counts as done."""
    service = make_service()
    service.spec.task.restart.condition = RestartCondition.RESTART_CONDITION_ON_FAILURE
    tasks = [make_task(service, 1, RUNNING), make_task(service, 2, TaskState.TASK_STATE_COMPLETE, SHUTDOWN)]
    assert evaluate_service(service, tasks).state == ServiceStatus.STATE_CONVERGED
    service.spec.task.restart.condition = RestartCondition.RESTART_CONDITION_ANY
    assert evaluate_service(service, tasks).state == ServiceStatus.STATE_WORKING


def test_a_global_service_has_converged_when_the_counted_nodes_run_it() -> None:
    """A global service cannot converge until its nodes are counted. After an update, a node may keep its old task."""
    service = make_service()
    getattr(service.spec.mode, "global").SetInParent()
    assert evaluate_service(service, []).state == ServiceStatus.STATE_WORKING
    service.global_nodes = 0
    nowhere = evaluate_service(service, [])
    assert (nowhere.state, nowhere.reason) == (
        ServiceStatus.STATE_CONVERGED,
        "no active node meets its constraints",
    )
    service.global_nodes = 2
    tasks = [make_task(service, 0, RUNNING), make_task(service, 0, RUNNING)]
    tasks[0].node_id, tasks[1].node_id = "n1", "n2"
    assert evaluate_service(service, tasks[:1]).state == ServiceStatus.STATE_WORKING
    assert evaluate_service(service, tasks).state == ServiceStatus.STATE_CONVERGED
    tasks[0].spec_version, tasks[0].spec.container.image = 4, "web:0"
    set_update_state(service, UpdateState.UPDATE_STATE_UPDATING)
    assert evaluate_service(service, tasks).state == ServiceStatus.STATE_WORKING
    set_update_state(service, UpdateState.UPDATE_STATE_COMPLETED)
    assert evaluate_service(service, tasks).state == ServiceStatus.STATE_CONVERGED


def test_exhausted_attempts_end_the_wait() -> None:
    """A service fails once its restart attempts are exhausted, and reports the last failure."""
    service = make_service(1)
    service.spec.task.restart.max_attempts = 1
    failed = [
        make_task(service, 1, FAILED, SHUTDOWN, timestamp_unix_ms=moment, error=f"exit {moment}") for moment in (1, 2)
    ]
    assert evaluate_service(service, failed[:1]).state == ServiceStatus.STATE_WORKING
    progress = evaluate_service(service, failed)
    assert progress.state == ServiceStatus.STATE_FAILED
    assert "exit 2" in progress.reason
    assert progress.failing_task_id == failed[1].id
    assert exit_status([progress]) == 1
    assert evaluate_service(service, [*failed, make_task(service, 1, STARTING)]).state == ServiceStatus.STATE_WORKING


def test_zero_replicas_converge() -> None:
    """A service with zero replicas converges once no task is meant to run."""
    service = make_service(0)
    assert evaluate_service(service, []).state == ServiceStatus.STATE_CONVERGED
    assert evaluate_service(service, [make_task(service, 1, RUNNING)]).state == ServiceStatus.STATE_WORKING


def test_tasks_of_an_older_specification_are_not_up_to_date() -> None:
    """A task is outdated if its revision is older, even if only the ports differ, or if it must move."""
    service = make_service(1)
    old = make_task(make_service(1, image="web:0", revision=4), 1, RUNNING)
    assert evaluate_service(service, [old]).running == 1
    assert up_to_date(evaluate_service(service, [old])) == 0
    assert up_to_date(evaluate_service(service, [make_task(make_service(1, revision=4), 1, RUNNING)])) == 0
    misplaced = make_task(service, 1, RUNNING)
    misplaced.spec.placement.constraints.append("node.role==worker")
    set_update_state(service, UpdateState.UPDATE_STATE_UPDATING)
    assert up_to_date(evaluate_service(service, [misplaced])) == 0


def test_a_running_update_is_waited_for() -> None:
    """A service does not converge while an update is being monitored. The rollout's phase decides."""
    service = make_service(1)
    tasks = [make_task(service, 1, RUNNING)]
    expected = {
        UpdateState.UPDATE_STATE_UPDATING: ServiceStatus.STATE_WORKING,
        UpdateState.UPDATE_STATE_COMPLETED: ServiceStatus.STATE_CONVERGED,
        UpdateState.UPDATE_STATE_PAUSED: ServiceStatus.STATE_PAUSED,
        UpdateState.UPDATE_STATE_ROLLBACK_STARTED: ServiceStatus.STATE_ROLLING_BACK,
        UpdateState.UPDATE_STATE_ROLLBACK_PAUSED: ServiceStatus.STATE_PAUSED,
        UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED: ServiceStatus.STATE_ROLLED_BACK,
    }
    for state, status in expected.items():
        set_update_state(service, state)
        assert evaluate_service(service, tasks).state == status


def test_unplaced_only_if_no_missing_task_has_a_node() -> None:
    """A service is unplaced only if none of its missing tasks has a node."""
    service = make_service()
    waiting = make_task(service, 2, PENDING, message=NO_NODE, notice=NO_NODE, unschedulable=True)
    stuck = evaluate_service(service, [make_task(service, 1, RUNNING), waiting])
    assert (stuck.state, stuck.reason) == (ServiceStatus.STATE_UNPLACED, f"web.2: {NO_NODE}")
    assert evaluate_service(service, [make_task(service, 1, STARTING), waiting]).state == ServiceStatus.STATE_WORKING


def test_the_reason_is_the_newest_failure_of_a_slot_that_is_missing() -> None:
    """While a slot is down, its latest failure is the reason, and that task's output is shown."""
    service = make_service(1)
    tasks = [
        make_task(service, 1, STARTING),
        make_task(service, 1, FAILED, SHUTDOWN, error="task: non-zero exit (1)", timestamp_unix_ms=1),
        make_task(service, 1, FAILED, FAILED, error="task: non-zero exit (2)", timestamp_unix_ms=2),
    ]
    tasks[0].restart_count = 2
    progress = evaluate_service(service, tasks)
    assert progress.reason == "web.1 failed: task: non-zero exit (2)"
    assert progress.failing_task_id == tasks[2].id
    assert progress.restarts == 2


def test_failing_health_checks_are_reported() -> None:
    """A failing health check is reported with its output."""
    service = make_service(1)
    task = make_task(service, 1, STARTING)
    task.status.health.state = HealthState.HEALTH_STATE_STARTING
    task.status.health.failing_streak = 3
    task.status.health.last_output = "connection refused\n"
    assert evaluate_service(service, [task]).reason == "web.1: the health check failed 3 times: connection refused"


def progress(status: ServiceStatus.State.ValueType) -> ServiceStatus:
    return ServiceStatus(state=status)


@pytest.mark.parametrize(
    ("statuses", "status", "stuck"),
    [
        ([ServiceStatus.STATE_CONVERGED, ServiceStatus.STATE_CONVERGED], 0, False),
        ([], 0, False),
        ([ServiceStatus.STATE_CONVERGED, ServiceStatus.STATE_WORKING], None, False),
        ([ServiceStatus.STATE_PAUSED, ServiceStatus.STATE_CONVERGED], 3, False),
        ([ServiceStatus.STATE_PAUSED, ServiceStatus.STATE_WORKING], None, False),
        ([ServiceStatus.STATE_ROLLED_BACK], 3, False),
        ([ServiceStatus.STATE_ROLLING_BACK], None, False),
        ([ServiceStatus.STATE_UNPLACED, ServiceStatus.STATE_CONVERGED], None, True),
        ([ServiceStatus.STATE_UNPLACED, ServiceStatus.STATE_WORKING], None, False),
    ],
)
def test_exit_status_depends_on_all_services(
    statuses: list[ServiceStatus.State.ValueType],
    status: int | None,
    stuck: bool,  # noqa: FBT001 - a parameter of the table
) -> None:
    """The exit status of a deploy depends on all its services."""
    services = [progress(each) for each in statuses]
    assert exit_status(services) == status
    assert is_stuck(services) is stuck


@given(
    st.lists(
        st.tuples(st.integers(1, 4), st.sampled_from(TaskState.values()), st.sampled_from(TaskState.values())),
        max_size=12,
    )
)
def test_arbitrary_tasks_are_counted_correctly(
    task_specs: list[tuple[int, TaskState.ValueType, TaskState.ValueType]],
) -> None:
    """For any set of tasks, the running count is correct, and convergence means exactly the desired number."""
    service = make_service(3)
    tasks = [make_task(service, slot, state, desired) for slot, state, desired in task_specs]
    result = evaluate_service(service, tasks)
    assert result.running == sum(state == RUNNING for _, state, _ in task_specs)
    if result.state == ServiceStatus.STATE_CONVERGED:
        assert result.running == 3
        assert not result.reason
    else:
        assert result.state in (ServiceStatus.STATE_WORKING, ServiceStatus.STATE_UNPLACED)


def test_removed_services_are_ignored() -> None:
    """A service that is being removed is excluded from the progress."""
    assert Goal((), 0).evaluate(Observed([make_service(pending_delete=True)], {}, {}, 0)) == []


def test_a_rollback_names_the_crash_that_caused_it() -> None:
    """A pause does not name the crash of an earlier revision."""
    service = make_service(1)
    crashed = make_task(make_service(1, revision=6), 1, FAILED, SHUTDOWN, error="exit 3")
    tasks = [make_task(service, 1, RUNNING), crashed]
    service.rollout.update.message = "stopped"
    set_update_state(service, UpdateState.UPDATE_STATE_ROLLBACK_COMPLETED)
    assert evaluate_service(service, tasks).reason == "stopped (web.1 failed: exit 3)"
    set_update_state(service, UpdateState.UPDATE_STATE_PAUSED)
    assert evaluate_service(service, tasks).reason == "stopped"


@pytest.mark.parametrize(("reason", "shown"), [("LOST", NO_NODE), ("NODE_DOWN", NO_NODE), ("OOM", "the end")])
def test_a_lost_task_does_not_hide_why_its_replacement_has_no_node(reason: str, shown: str) -> None:
    """A failure of the program is still the better reason, and so is the loss once there is a node."""
    service = make_service(1)
    old = make_task(
        service, 1, FAILED, SHUTDOWN, error="the end", reason=FailureReason.Value(f"FAILURE_REASON_{reason}")
    )
    unplaced = make_task(service, 1, PENDING, message=NO_NODE, unschedulable=True)
    assert shown in evaluate_service(service, [old, unplaced]).reason
    assert "the end" in evaluate_service(service, [old, make_task(service, 1, STARTING)]).reason


def test_a_failure_from_before_the_change_is_not_reported() -> None:
    """A task that its node lost last week does not explain why a new task in its slot is still starting."""
    service = make_service(1)
    old = make_task(service, 1, FAILED, SHUTDOWN, error="the node lost the container", timestamp_unix_ms=1000)
    new = make_task(service, 1, STARTING, message="starting")
    new.restart_count = 1
    status = evaluate_service(service, [old, new], since_ms=2000)
    assert (status.reason, status.failing_task_id, status.restarts) == ("web.1: starting", "", 0)
