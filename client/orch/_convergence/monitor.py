"""Monitors new tasks, so that a deploy succeeds only if they stay up and fails quickly if they do not. No I/O.

A task is stable when its health check has passed, or when it has run for its service's ``update_config.monitor``.
One crash does not fail a deploy: many programs exit until their database is up, and rely on being restarted. But it is
reported, and the replacement has to run for the whole period, even if it is healthy.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import filterfalse

from orch._convergence.evaluation import (
    MAY_COMPLETE,
    NONE_DOWN,
    ServiceConvergence,
    ServiceProgress,
    evaluate_services,
    may_be_one_shot,
    short_name,
)
from orch._convergence.pods import apply_pods, awaited_members
from orch_model.services.modes import Slot, is_job, is_scheduled, monitor_ms, slot_of
from orch_model.services.restart import was_lost
from orch_model.services.slots import is_current
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.types_pb2 import (
    HEALTH_STATE_HEALTHY,
    RESTART_CONDITION_NONE,
    TASK_STATE_COMPLETE,
    TASK_STATE_FAILED,
    TASK_STATE_REJECTED,
    TASK_STATE_RUNNING,
    UPDATE_STATE_UPDATING,
)


@dataclass(frozen=True, slots=True)
class _Restart:
    """A task that exited, and its replacement, which is not stable yet."""

    ended: Task
    replacement: Task

    @property
    def delay_ms(self) -> int:
        """The restart delay that the replacement is waiting for, or 0 once it may start."""
        task = self.replacement
        return task.not_before_unix_ms - task.meta.created_at_unix_ms if task.desired_state < TASK_STATE_RUNNING else 0

    @property
    def is_periodic(self) -> bool:
        """Whether the task succeeded and restarts after a long delay, the usual way to emulate cron in Swarm."""
        delay_ms = min(self.delay_ms, self.ended.spec.restart.delay_ms)
        return self.ended.status.state == TASK_STATE_COMPLETE and delay_ms > defaults.DEPLOY_RESTART_WAIT_MS

    @property
    def is_job_crash_loop(self) -> bool:
        """Whether a job retries indefinitely, with backoff or a long delay, and is no longer worth waiting for."""
        task = self.replacement
        if task.spec.restart.max_attempts or task.status.state >= TASK_STATE_RUNNING:
            return False
        return task.restart_count > defaults.RESTART_BACKOFF_FREE or self.delay_ms > defaults.DEPLOY_RESTART_WAIT_MS

    @property
    def reason(self) -> str:
        """A user-facing description of what happened."""
        name, status = short_name(self.ended), self.ended.status
        if status.state == TASK_STATE_COMPLETE:
            return f"{name} keeps exiting with code 0 (to run it once, set restart_policy.condition to on-failure)"
        times = f" {self.ended.restart_count + 1} times in a row" if self.ended.restart_count else ""
        return f"{name} failed{times}: {status.error or status.message} (it will be restarted)"


class TaskMonitor:
    """Records when each task is first seen during a wait, to avoid relying on node clocks.

    Args:
        since_unix_ms: when the change began. Crashes before that are not reported.
    """

    def __init__(self, since_unix_ms: int = 0) -> None:
        self._since_unix_ms = since_unix_ms
        #: The tasks that have crashed during this wait, by service ID and task ID, oldest first.
        self._crashed: dict[str, dict[str, Task]] = {}
        #: IDs of the tasks that had crashed before.
        self._crashed_earlier: set[str] = set()
        self._up_since_s: dict[str, float] = {}
        #: Exited tasks that are allowed another attempt, with the maximum restart delay to wait for, in milliseconds.
        self._tolerated: dict[str, int] = {}
        #: IDs of the tasks that were not yet stable at some time during this wait.
        self._monitored: set[str] = set()
        self._is_first = True

    def evaluate(
        self,
        services: Sequence[Service],
        tasks: Mapping[str, Sequence[Task]],
        down: Mapping[str, Node] = NONE_DOWN,
        *,
        now_s: float,
        now_unix_s: float,
    ) -> list[ServiceProgress]:
        """Returns the progress of each service, ordered by name.

        Args:
            services: the services to wait for.
            tasks: all their tasks, by service ID.
            down: the nodes that are down, by ID.
            now_s: monotonic time.
            now_unix_s: wall-clock time, used only for the age of tasks that are already running at the first call.
        """
        found = evaluate_services(services, tasks, down)
        restarting: list[tuple[Service, list[_Restart]]] = []
        starting: set[str] = set()
        for service in filterfalse(is_scheduled, services):
            name = service.spec.annotations.name
            own = [task for task in tasks.get(service.id, ()) if is_current(task, service)]
            self._note_running(own, now_s, now_unix_s)
            if name in found:
                found[name] = self._with_crashes(found[name], service, own)
            if name not in found or found[name].verdict not in (
                ServiceConvergence.CONVERGED,
                ServiceConvergence.WORKING,
            ):
                continue
            crashed = {slot_of(task) for task in self._crashed.get(service.id, {}).values()}
            left_s = {task.id: self._left_s(task, service, now_s, after_crash=slot_of(task) in crashed) for task in own}
            is_one_shot = _is_one_shot(service, tasks.get(service.id, ()))
            unstable = [task for task in own if task.desired_state <= TASK_STATE_RUNNING and left_s[task.id] > 0]
            self._monitored.update(task.id for task in unstable)
            if unstable and not is_job(service) and found[name].verdict is ServiceConvergence.CONVERGED:
                goal = "finish or stay up" if is_one_shot else "stay up"
                reason = f"checking that new tasks {goal} for {_period_s(service):g} s"
                found[name] = replace(found[name], verdict=ServiceConvergence.WORKING, reason=reason)
            elif not unstable and is_one_shot and any(map(self._is_unfinished, own)):
                found[name] = replace(found[name], unfinished=True)
            if restarts := _restarts(own, unstable):
                restarting.append((service, restarts))
            elif found[name].verdict is ServiceConvergence.WORKING and (unstable or not found[name].stopping):
                starting.add(name)
        # A member of a pod that waits for a broken one must not earn that one more attempts.
        members = awaited_members(services, found)
        sound = starting | {name for name, each in found.items() if each.verdict is ServiceConvergence.CONVERGED}
        others_starting = any(sound.issuperset(members.get(name, ())) for name in starting)
        for service, restarts in restarting:
            name = service.spec.annotations.name
            if others_starting or self._is_first:
                wait_ms = defaults.DEPLOY_STARTUP_WAIT_MS if others_starting else defaults.DEPLOY_RESTART_WAIT_MS
                self._tolerated.update({each.ended.id: wait_ms for each in restarts})
            found[name] = self._evaluate_restarts(service, found[name], restarts)
        self._is_first = False
        return apply_pods(services, found)

    def _note_running(self, tasks: Sequence[Task], now_s: float, now_unix_s: float) -> None:
        for task in tasks:
            if task.status.state == TASK_STATE_RUNNING and task.id not in self._up_since_s:
                since_ms = task.running_since_unix_ms or task.status.timestamp_unix_ms
                age_s = max(0.0, now_unix_s - since_ms / 1000) if self._is_first else 0.0
                self._up_since_s[task.id] = now_s - age_s

    def _with_crashes(self, progress: ServiceProgress, service: Service, tasks: Sequence[Task]) -> ServiceProgress:
        """Records new crashes, which the task history may forget before the wait ends."""
        crashed = self._crashed.setdefault(service.id, {})
        for task in sorted(filter(_has_crashed, tasks), key=lambda task: task.status.timestamp_unix_ms):
            if self._is_first and task.status.timestamp_unix_ms < self._since_unix_ms:
                self._crashed_earlier.add(task.id)
            elif task.id not in self._crashed_earlier:
                crashed[task.id] = task
        if not crashed:
            return progress
        last = next(reversed(crashed.values()))
        what = f"failed: {last.status.error}" if last.status.state == TASK_STATE_FAILED else "exited with code 0"
        return replace(progress, crashes=len(crashed), last_crash=f"{short_name(last)} {what}", crashed_task=last.id)

    def _is_unfinished(self, task: Task) -> bool:
        is_running = task.status.state == task.desired_state == TASK_STATE_RUNNING
        return is_running and task.id in self._monitored and task.status.health.state != HEALTH_STATE_HEALTHY

    def _left_s(self, task: Task, service: Service, now_s: float, *, after_crash: bool) -> float:
        """Returns the number of seconds until the task is stable."""
        if task.status.state != TASK_STATE_RUNNING:
            return math.inf
        if task.status.health.state == HEALTH_STATE_HEALTHY and not after_crash:
            return 0.0
        return self._up_since_s[task.id] + _period_s(service) - now_s

    def _evaluate_restarts(
        self, service: Service, progress: ServiceProgress, restarts: list[_Restart]
    ) -> ServiceProgress:
        is_updating = service.update_status.state == UPDATE_STATE_UPDATING
        if is_job(service):
            restarts = [each for each in restarts if each.is_job_crash_loop]
        crashes = [each for each in restarts if not each.is_periodic]
        if restarts and not crashes and len(restarts) >= progress.desired:
            return replace(progress, verdict=ServiceConvergence.CONVERGED, reason="")
        for crash in crashes:
            repeated = crash.ended.restart_count > 0 and crash.ended.id not in self._tolerated
            too_late = crash.delay_ms > self._tolerated.get(crash.ended.id, defaults.DEPLOY_RESTART_WAIT_MS)
            # The update's failure action handles the first failure.
            if repeated or (too_late and not is_updating):
                return replace(
                    progress, verdict=ServiceConvergence.FAILED, reason=crash.reason, failing_task=crash.ended.id
                )
        return progress


def _has_crashed(task: Task) -> bool:
    """Returns whether a program failed, or exited although it is meant to keep running."""
    if task.status.state != TASK_STATE_COMPLETE:
        return task.status.state == TASK_STATE_FAILED and not was_lost(task)
    policy = task.spec.restart
    may_end = task.HasField("job_iteration") or policy.condition in MAY_COMPLETE
    return not may_end and policy.delay_ms <= defaults.DEPLOY_RESTART_WAIT_MS


def _is_one_shot(service: Service, tasks: Sequence[Task]) -> bool:
    """Returns whether a service is probably meant to end. Servers use ``on-failure`` too, but have never completed."""
    never_restarts = service.spec.task.restart.condition == RESTART_CONDITION_NONE
    return may_be_one_shot(service) and (
        never_restarts or any(task.status.state == TASK_STATE_COMPLETE for task in tasks)
    )


def _period_s(service: Service) -> float:
    """Returns how long new tasks are monitored.

    Only the restart condition ``none`` extends the default period, because servers commonly use ``on-failure``.
    """
    runs_once = may_be_one_shot(service) and service.spec.task.restart.condition == RESTART_CONDITION_NONE
    if runs_once and not service.spec.update.HasField("monitor_ms"):
        return defaults.DEPLOY_ONE_SHOT_WAIT_MS / 1000
    return monitor_ms(service.spec.update) / 1000


def _restarts(tasks: Sequence[Task], unstable: Sequence[Task]) -> list[_Restart]:
    """Pairs each restarted task that is not yet stable with the task that it replaced."""
    last_ended: dict[Slot, Task] = {
        slot_of(task): task
        for task in sorted(tasks, key=lambda task: task.meta.created_at_unix_ms)
        if task.status.state in (TASK_STATE_COMPLETE, TASK_STATE_FAILED, TASK_STATE_REJECTED)
        and task.desired_state > TASK_STATE_RUNNING
    }
    return [
        _Restart(last_ended[slot_of(task)], task)
        for task in unstable
        if task.restart_count and slot_of(task) in last_ended
    ]
