"""The restart policy: whether and when a finished task is replaced.

The leader applies it, and so does an agent that cannot reach a leader. It follows Swarm (SwarmKit:
manager/orchestrator/restart/restart.go) and adds a backoff for crash loops. The first consecutive failures use the
policy's delay. After that, the delay doubles up to a maximum. Running for ten minutes resets the count, and so
does a clean exit.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from orch_model.enums import enum_word
from orch_model.services.stop_delay import fixed_stop_delay_ms
from orch_proto import defaults
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import (
    FAILURE_REASON_HOOK,
    FAILURE_REASON_LOST,
    FAILURE_REASON_UNHEALTHY,
    HEALTH_STATE_STARTING,
    RestartCondition,
    RestartPolicy,
    TaskState,
    TaskStatus,
)

#: The limit of `Task.restart_count`, which has 32 bits. A node can report any value, so increments must be capped.
_MAX_RESTART_COUNT = 2**32 - 1
#: The most finished tasks that a slot keeps for its restart policy.
_HISTORY_MAX = 100
#: The states of a task that has ended on its own. Any other final state means an external interruption, which causes no
#: restart delay and does not count as an attempt.
EXIT_STATES = (TaskState.TASK_STATE_COMPLETE, TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED)


@dataclass(frozen=True, slots=True)
class RestartDecision:
    """The result of applying the restart policy to a finished task."""

    #: Whether a new task takes over the slot.
    restart: bool
    #: How long the replacement waits in READY.
    delay_ms: int
    #: The number of consecutive failures, including this one. The replacement inherits it.
    count: int
    #: A human-readable explanation.
    reason: str


def restarts_so_far(history: Sequence[Task], spec_version: int, window_ms: int, now_ms: int) -> int:
    """Counts the restarts of a slot within a time window.

    Args:
        history: all known tasks of the slot.
        spec_version: the revision whose tasks count. A new revision resets the count.
        window_ms: the length of the window, or 0 for no limit.
        now_ms: the end of the window.
    """
    same = sorted(
        (task for task in history if task.spec_version == spec_version), key=lambda task: task.meta.created_at_unix_ms
    )
    restarts = [task for task in same if is_restart(task)]
    if not window_ms:
        return len(restarts)
    return sum(1 for task in restarts if task.meta.created_at_unix_ms >= now_ms - window_ms)


def history_needed(policy: RestartPolicy) -> int:
    """Returns how many finished tasks each slot must keep so that a restart policy can be evaluated.

    The history is needed to count attempts against ``max_attempts``, and to recognise periodic tasks.
    """
    if policy.max_attempts:
        return min(policy.max_attempts + 1, _HISTORY_MAX)
    # With a long restart delay, keep the last run, because only that tells a periodic task from a crashed task.
    return 1 if policy.delay_ms > defaults.DEPLOY_RESTART_WAIT_MS else 0


def has_outlasted_history(task: Task, policy: RestartPolicy) -> bool:
    """Returns whether a task has used up a ``max_attempts`` that is too high to count from the task history.

    A slot keeps only a limited history, so the task's count of consecutive failures is used instead.
    """
    return not policy.window_ms and _HISTORY_MAX <= policy.max_attempts <= task.restart_count


def backoff_ms(policy: RestartPolicy, count: int) -> int:
    """Returns the restart delay after `count` consecutive failures, with exponential backoff up to a maximum."""
    base = policy.delay_ms if policy.HasField("delay_ms") else defaults.RESTART_DELAY_MS
    ceiling = policy.max_delay_ms if policy.HasField("max_delay_ms") else max(base, defaults.RESTART_MAX_DELAY_MS)
    doublings = count - defaults.RESTART_BACKOFF_FREE
    if doublings <= 0 or ceiling <= base:
        return base
    return min(ceiling, max(base, defaults.RESTART_BACKOFF_BASE_MS) << min(doublings, 32))


def was_lost(task: Task) -> bool:
    """Returns whether a task ended because its node lost it, for example in a power cut.

    That is not a failure of the task's process.
    """
    return task.status.reason == FAILURE_REASON_LOST


def stop_wait_ms(old: Task) -> int:
    """Returns the longest time that a replacement task waits for the `old` task to stop."""
    return defaults.OLD_TASK_WAIT_MS + (fixed_stop_delay_ms(old) or 0) + old.spec.container.stop_grace_ms


def uptime_ms(task: Task) -> int:
    """Returns how long the process of a finished task ran."""
    container = task.status.container
    if not container.started_at_unix_ms:
        return 0
    return (container.finished_at_unix_ms or task.status.timestamp_unix_ms) - container.started_at_unix_ms


def is_clean_exit(task: Task) -> bool:
    """Returns whether a task has exited with code 0 after it had worked for a while, which is not a crash.

    Many queue workers exit after a time limit, and expect to be restarted. An earlier exit more likely means that the
    application has put itself in the background, or has nothing to run.
    """
    status = task.status
    was_starting = bool(status.closed_ports) or status.health.state == HEALTH_STATE_STARTING
    was_ready = bool(task.running_since_unix_ms) or not was_starting
    return status.state == TaskState.TASK_STATE_COMPLETE and was_ready and uptime_ms(task) >= defaults.CLEAN_EXIT_MS


def is_restart(task: Task) -> bool:
    """Returns whether the restart policy created a task after a failure, or with a delay after a clean exit."""
    return bool(task.restart_count or task.not_before_unix_ms)


def decide_restart(task: Task, history: Sequence[Task], policy: RestartPolicy, now_ms: int) -> RestartDecision:
    """Decides whether and when to replace a task that finished without being stopped.

    Args:
        task: the finished task.
        history: all known tasks of its slot, including `task`.
        policy: the service's current restart policy.
        now_ms: the current time.
    """
    condition = policy.condition or RestartCondition.RESTART_CONDITION_ANY
    if condition == RestartCondition.RESTART_CONDITION_NONE:
        return RestartDecision(restart=False, delay_ms=0, count=0, reason="its restart policy is none")
    completed = task.status.state == TaskState.TASK_STATE_COMPLETE
    if completed and task.HasField("job_iteration"):
        return RestartDecision(restart=False, delay_ms=0, count=0, reason="it completed, and it belongs to a job")
    if condition == RestartCondition.RESTART_CONDITION_ON_FAILURE and completed:
        return RestartDecision(
            restart=False, delay_ms=0, count=0, reason="it completed, and its restart policy is on-failure"
        )
    if was_lost(task) or task.status.state not in EXIT_STATES:
        return RestartDecision(restart=True, delay_ms=0, count=0, reason=f"task {state_reason(task)}")
    if policy.max_attempts:
        done = restarts_so_far(history, task.spec_version, policy.window_ms, now_ms)
        if has_outlasted_history(task, policy):
            done = task.restart_count
        if done >= policy.max_attempts:
            return RestartDecision(
                restart=False, delay_ms=0, count=0, reason=f"restarted {done} times, reaching max_attempts"
            )
    count = _consecutive_failures(task)
    delay_ms = backoff_ms(policy, count)
    reason = f"task {state_reason(task)}"
    return RestartDecision(restart=True, delay_ms=delay_ms, count=count, reason=reason)


def _consecutive_failures(task: Task) -> int:
    """Returns how many tasks in a row have failed in the slot of a task that has just exited."""
    if is_clean_exit(task):
        return 0
    crashed_late = uptime_ms(task) >= defaults.RESTART_BACKOFF_RESET_MS
    return 1 if crashed_late else min(task.restart_count + 1, _MAX_RESTART_COUNT)


def state_reason(task: Task) -> str:
    """Describes how a task finished, for the status message of its replacement."""
    name = enum_word(TaskState, task.status.state)
    return f"{name} ({error_without_output(task.status)})" if task.status.error else name


def error_without_output(status: TaskStatus) -> str:
    """Returns a task's error in a form that is safe to log.

    The error of a hook or health check is replaced by a fixed text, because its command and output may contain secrets.
    """
    if status.reason == FAILURE_REASON_HOOK:
        return "a hook failed"
    return "unhealthy" if status.reason == FAILURE_REASON_UNHEALTHY else status.error
