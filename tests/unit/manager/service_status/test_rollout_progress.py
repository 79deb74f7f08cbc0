"""The leader's rollout status for a change, and how a deploy reports it."""

import pytest

from orch._convergence.progress import progress_of
from orch_manager.releases.service_phases import record_rollout_status
from orch_manager.service_status.goals import Goal, Observed
from orch_manager.service_status.reports import is_stuck
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.services.rollout_status import RolloutInputs, evaluate_rollout, start_evaluation
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import Service, Task
from support.cli.fake_control import exit_status
from support.rollouts import set_update_state

EPOCH_MS = 1_000_000_000
#: By exit status.
PHASES = {
    0: {objects.ROLLOUT_PHASE_SUCCEEDED},
    1: {objects.ROLLOUT_PHASE_FAILED},
}


class Stack:
    """Services of one replica, their leader, and a wait for them."""

    def __init__(self, *names: str) -> None:
        self.services = {name: Service(id=name, stack_id="stack") for name in names}
        self.tasks: dict[str, list[Task]] = {name: [] for name in names}
        for name, service in self.services.items():
            service.spec.annotations.name = name
            service.spec.mode.replicated.replicas = 1
            self._add(name)
        self.goal = Goal(names, 0)
        self.status(0)

    def _add(self, name: str) -> Task:
        count = len(self.tasks[name])
        task = Task(id=f"{name}{count}", service_name=name, slot=1, restart_count=count)
        task.desired_state = types.TASK_STATE_READY
        self.tasks[name].append(task)
        return task

    def start(self, name: str) -> Task:
        task = self.tasks[name][-1]
        task.desired_state = task.status.state = types.TASK_STATE_RUNNING
        return task

    def end(self, name: str, *, code: int = 1, delay_s: int = 5) -> None:
        task = self.tasks[name][-1]
        task.desired_state, task.status.error = types.TASK_STATE_SHUTDOWN, f"exit {code}"
        task.status.state = types.TASK_STATE_FAILED if code else types.TASK_STATE_COMPLETE
        self._add(name).spec.restart.delay_ms = task.spec.restart.delay_ms = delay_s * 1000

    def status(self, now_s: float) -> int | None:
        """Returns the exit status, and checks it against the stored phase. The latest changes happen at `now_s`."""
        now_ms, services = EPOCH_MS + round(now_s * 1000), list(self.services.values())
        for service in services:
            self._evaluate(service, now_ms)
        statuses = self.goal.evaluate(Observed(services, self.tasks, {}, now_ms))
        self.progress = list(map(progress_of, statuses))
        status = exit_status(statuses)
        assert status is None or {service.rollout.phase for service in services} <= PHASES[status]
        return status

    def _evaluate(self, service: Service, now_ms: int) -> None:
        task = self.tasks[service.id][-1]
        if not task.meta.created_at_unix_ms:
            task.meta.created_at_unix_ms, task.not_before_unix_ms = now_ms, now_ms + task.spec.restart.delay_ms
        if task.status.state == types.TASK_STATE_RUNNING and not task.running_since_unix_ms:
            task.running_since_unix_ms = now_ms
        state = State()
        for each in self.services.values():
            state.put(each)
        transaction = Transaction(PendingState(state), now_ms)
        record_rollout_status(transaction, service, self.tasks[service.id], 0, lambda _node_id: 0)
        service.CopyFrom(transaction.get(Service, service.id) or service)


@pytest.mark.parametrize("monitor_s", [None, 30])
def test_a_new_task_must_stay_up_for_the_monitor_period(monitor_s: int | None) -> None:
    """The period is the service's, 5 s by default."""
    stack = Stack("web")
    if monitor_s:
        stack.services["web"].spec.update.monitor_ms = monitor_s * 1000
    stack.start("web")
    end_s = 1 + (monitor_s or 5)
    assert [stack.status(now_s) for now_s in (1, end_s - 0.1, end_s)] == [None, None, 0]


def test_old_tasks_are_not_monitored() -> None:
    """A deploy that changes nothing returns at once."""
    stack = Stack("web")
    stack.start("web").running_since_unix_ms = EPOCH_MS
    stack.goal = Goal(["web"], 0)
    assert stack.status(60) == 0


def test_a_passed_health_check_ends_the_wait() -> None:
    """A healthy task of a new service is not waited for."""
    stack = Stack("web")
    stack.start("web").status.health.state = types.HEALTH_STATE_HEALTHY
    assert stack.status(0) == 0


@pytest.mark.parametrize("is_later", [False, True])
def test_only_an_update_tolerates_failed_slots(*, is_later: bool) -> None:
    """`max_failure_ratio` does not excuse the replicas that a later change adds."""
    stack = Stack("web")
    web = stack.services["web"]
    web.spec.mode.replicated.replicas, web.spec.update.max_failure_ratio = 2, 0.5
    set_update_state(web, types.UPDATE_STATE_COMPLETED)
    web.rollout.update.completed_at_unix_ms = EPOCH_MS
    web.rollout.evaluation.since_unix_ms = EPOCH_MS + (1 if is_later else -1)
    stack.end("web")
    stack.end("web")
    status = evaluate_rollout(
        RolloutInputs(web, stack.tasks["web"], lambda _node_id: False, EPOCH_MS + 9000, proven_slots=1)
    )
    assert status.phase == (objects.ROLLOUT_PHASE_FAILED if is_later else objects.ROLLOUT_PHASE_SUCCEEDED)


def test_an_update_is_waited_out() -> None:
    """It may still be rolled back, although its task is healthy."""
    stack = Stack("web")
    web = stack.services["web"]
    set_update_state(web, types.UPDATE_STATE_UPDATING)
    stack.start("web").status.health.state = types.HEALTH_STATE_HEALTHY
    assert stack.status(10) is None
    set_update_state(web, types.UPDATE_STATE_COMPLETED)
    assert stack.status(30) == 0


@pytest.mark.parametrize(("code", "words"), [(1, "failed 2 times in a row: exit 1"), (0, "keeps exiting with code 0")])
def test_the_second_crash_fails_the_deploy(code: int, words: str) -> None:
    """A crash loop is reported even if the next attempt already runs."""
    stack = Stack("web")
    stack.end("web", code=code)
    assert stack.status(1) is None
    stack.end("web", code=code)
    stack.start("web")
    assert stack.status(7) == 1
    assert words in stack.progress[0].reason
    assert (stack.progress[0].failing_task, stack.progress[0].slots) == ("web1", {"crash-looping": 1})


@pytest.mark.parametrize("code", [0, 1])
def test_a_long_restart_delay_is_not_waited_for(code: int) -> None:
    """The first exit code decides when the next run is an hour away."""
    stack = Stack("web")
    stack.end("web", code=code, delay_s=3600)
    assert stack.status(1) == code


def test_crashes_are_tolerated_while_other_services_start() -> None:
    """A program that exits until its database is up gets another attempt afterwards."""
    stack = Stack("db", "web")
    for now_s in (0, 5, 10):
        stack.end("web")
        assert stack.status(now_s) is None
    stack.start("db").status.health.state = types.HEALTH_STATE_HEALTHY
    assert stack.status(12) is None
    stack.start("web")
    assert [stack.status(15), stack.status(20)] == [None, 0]


def test_a_failure_ends_the_wait_beside_other_problems() -> None:
    """A failed service beside a paused or unplaced one does not run into the timeout."""
    failed, paused, unplaced = (
        ServiceStatus(state=status)
        for status in (ServiceStatus.STATE_FAILED, ServiceStatus.STATE_PAUSED, ServiceStatus.STATE_UNPLACED)
    )
    assert exit_status([failed, paused]) == 1
    assert is_stuck([failed, unplaced])


@pytest.mark.parametrize(
    ("condition", "monitor_s", "end_s"),
    [
        (types.RESTART_CONDITION_NONE, 0, 30),
        (types.RESTART_CONDITION_NONE, 2, 2),
    ],
)
def test_an_unfinished_one_shot_task_is_not_a_plain_success(
    condition: types.RestartCondition.ValueType, monitor_s: int, end_s: int
) -> None:
    """A task that is never restarted is monitored longer by default. One that outlives the wait is pointed out."""
    stack = Stack("migrate")
    spec = stack.services["migrate"].spec
    spec.task.restart.condition = condition
    if monitor_s:
        spec.update.monitor_ms = monitor_s * 1000
    stack.start("migrate")
    assert [stack.status(now_s) for now_s in (0, end_s - 0.1, end_s)] == [None, None, 0]
    assert stack.progress[0].state == "still running"


def test_servers_are_not_mistaken_for_one_shot_tasks() -> None:
    """A published port or a passed health check marks a server, whatever its restart policy."""
    stack = Stack("db", "web")
    for service in stack.services.values():
        service.spec.task.restart.condition = types.RESTART_CONDITION_NONE
    stack.services["web"].spec.endpoint.ports.add(target_port=80)
    stack.start("web")
    stack.start("db").status.health.state = types.HEALTH_STATE_HEALTHY
    assert [stack.status(0), stack.status(5)] == [None, 0]
    assert [service.state for service in stack.progress] == ["converged", "converged"]


def test_on_failure_alone_does_not_mark_a_one_shot_task() -> None:
    """A worker that is restarted on failure simply converges. One that has completed before is pointed out."""
    stack = Stack("migrate", "worker")
    for service in stack.services.values():
        service.spec.task.restart.condition = types.RESTART_CONDITION_ON_FAILURE
    earlier = Task(id="earlier", slot=1, spec_version=9, desired_state=types.TASK_STATE_SHUTDOWN)
    earlier.status.state = types.TASK_STATE_COMPLETE
    stack.tasks["migrate"].insert(0, earlier)
    stack.start("migrate")
    stack.start("worker")
    assert [stack.status(0), stack.status(5)] == [None, 0]
    assert [service.state for service in stack.progress] == ["still running", "converged"]


@pytest.mark.parametrize(("code", "words"), [(1, "web.1 failed: exit 1"), (0, "web.1 exited with code 0")])
def test_a_crash_is_reported_and_its_replacement_monitored(code: int, words: str) -> None:
    """After a crash, a passed health check is not enough. The crash is remembered when the history forgets it."""
    stack = Stack("web")
    stack.start("web")
    stack.end("web", code=code)
    assert stack.status(20) is None
    del stack.tasks["web"][0]
    stack.start("web").status.health.state = types.HEALTH_STATE_HEALTHY
    assert [stack.status(now_s) for now_s in (25, 29.9, 30)] == [None, None, 0]
    (web,) = stack.progress
    assert (web.crashes, web.last_crash, web.crashed_task) == (1, words, "web0")


def test_an_earlier_crash_is_not_reported() -> None:
    """What happened before the command neither delays it nor appears in its result."""
    stack = Stack("web")
    stack.end("web")
    stack.start("web").status.health.state = types.HEALTH_STATE_HEALTHY
    start_evaluation(stack.services["web"], EPOCH_MS)
    stack.goal = Goal(["web"], EPOCH_MS)
    assert [stack.status(0), stack.status(1)] == [0, 0]
    assert stack.progress[0].crashes == 0
