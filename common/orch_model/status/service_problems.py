"""Finds why services lack replicas. A service has one problem for each cause, however many tasks it affects."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from shlex import quote
from typing import Any, Final

from orch_model.bounds.kinds import as_cpus, as_size
from orch_model.services.job_completions import SlotState, current_run
from orch_model.services.modes import Slot, desired_tasks, is_global, is_job, is_standalone, slot_of
from orch_model.services.releases import can_roll_back
from orch_model.services.restart import uptime_ms
from orch_model.services.slots import has_finished_its_work, is_unplaced, not_restarted
from orch_model.status.problem import ClusterProblem, Severity, counted, duration
from orch_model.status.snapshot import Snapshot
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Refusal, Service, Task
from orch_proto.types_pb2 import TASK_STATE_COMPLETE, TASK_STATE_FAILED, TASK_STATE_REJECTED, TASK_STATE_RUNNING

FAULT_ADVICE: Final = "This is a bug in orch; please report it. Changing or removing the object may clear it."
_EXITS: Final = (TASK_STATE_COMPLETE, TASK_STATE_FAILED, TASK_STATE_REJECTED)
_MIB: Final = 1024 * 1024


def service_problems(snapshot: Snapshot, nodes: Mapping[str, ClusterProblem]) -> list[ClusterProblem]:
    """Returns the problems of services and standalone containers, given those of the nodes by their IDs."""
    services = [each for each in snapshot.services.values() if not is_standalone(each)]
    checks = [_Check(snapshot, nodes, each, snapshot.tasks_by_service[each.id]) for each in services]
    checks += [_Check(snapshot, nodes, *each) for each in snapshot.containers]
    found = {check.name: check.problems() for check in checks}
    waiting = [check for check in checks if check.service.waits_for and not check.service.pending_delete]
    # Each pass finds the services that wait for those of the last one.
    while blocked := [(check, problem) for check in waiting if (problem := check.dependency_problem(found))]:
        for check, problem in blocked:
            found[check.name].append(problem)
            waiting.remove(check)
    return [problem for problems in found.values() for problem in problems]


def failure_text(task: Task) -> str:
    """Says how a task ended, such as ``exit code 3``."""
    status, limit = task.status, task.spec.resources.limits.memory_bytes
    if status.reason == types.FAILURE_REASON_OOM:
        return f"out of memory (its limit is {as_size(limit)})" if limit else "out of memory"
    if status.reason == types.FAILURE_REASON_EXIT_CODE or status.state == TASK_STATE_COMPLETE:
        return (
            f"exit code {status.container.exit_code}"
            + " after a process ran out of memory" * status.container.oom_killed
        )
    if status.reason == types.FAILURE_REASON_SIGNAL:
        return f"exit code {status.container.exit_code} (signal {status.container.exit_code - 128})"
    return status.error or status.message


def refusal_text(snapshot: Snapshot, task: Task, refusal: Refusal) -> str:
    """Says what the scheduler has against some nodes, such as ``node-1, node-2: insufficient memory``."""
    names = ", ".join(sorted(map(snapshot.node_name, refusal.node_ids)))
    if (others := refusal.node_count - len(refusal.node_ids)) > 0:
        names += f" and {others} more"
    is_down = refusal.filter == "ready" and all(each in snapshot.down for each in refusal.node_ids)
    reason, reserved = "down" if is_down else refusal.reason, task.spec.resources.reservations
    if refusal.filter == "resource" and (reserved.memory_bytes or reserved.nano_cpus):
        amounts = (
            as_size(reserved.memory_bytes) * bool(reserved.memory_bytes),
            f"{as_cpus(reserved.nano_cpus)} CPUs" * bool(reserved.nano_cpus),
        )
        reason += f" (the task reserves {' and '.join(filter(None, amounts))})"
    if refusal.volume:
        return f"its volume {refusal.volume} is on {names}" + (f", which is {reason}" if is_down else f": {reason}")
    return f"{names}: {reason}" if names else reason


class _Check:
    """The rules for one service."""

    def __init__(
        self, snapshot: Snapshot, nodes: Mapping[str, ClusterProblem], service: Service, tasks: Sequence[Task]
    ) -> None:
        self._snapshot, self._nodes, self._tasks, self._now_ms = snapshot, nodes, tasks, snapshot.now_unix_ms
        self.service, self.name = service, service.spec.annotations.name
        self._live = [task for task in tasks if task.desired_state <= TASK_STATE_RUNNING]
        self._desired = desired_tasks(service) or 0
        down = snapshot.down
        self._up = {
            task.id: task for task in self._live if task.status.state == TASK_STATE_RUNNING and task.node_id not in down
        }
        self._by_slot: dict[Slot, list[Task]] = {}
        #: The running tasks that may be about to crash again.
        self._unsteady = {key for key, task in self._up.items() if task.restart_count and self._is_unsteady(task)}

    def problems(self) -> list[ClusterProblem]:
        """Returns one problem for each cause."""
        if self.service.fault:
            command = f"orch service inspect {quote(self.name)}"
            return [self._problem("fault", "is faulted", self.service.fault, FAULT_ADVICE, command)]
        if self.service.pending_delete:
            return []
        found: dict[str, ClusterProblem] = {}
        for problem in (*self._given_up(), *map(self._task_problem, self._suspects()), self._memory_kills()):
            if problem:
                found.setdefault(problem.key, problem)
        if not found and (problem := self._without_tasks()):
            found[problem.key] = problem
        return [*found.values(), *self._update(next(iter(found), ""))]

    def _problem(
        self, cause_key: str, what: str, cause: str, advice: str, command: str = "", **fields: Any
    ) -> ClusterProblem:
        """Returns a problem that is critical if no replica serves. `orch explain` is the default command."""
        kind: Any = "container" if is_standalone(self.service) else "service"
        is_counted = kind == "service" and not is_job(self.service)
        is_out = is_counted and self._desired and len(self._up) == len(self._unsteady)
        running = len(set(map(slot_of, self._up.values())))
        return ClusterProblem(
            key=f"{kind}/{self.name}/{cause_key}",
            severity=fields.pop("severity", Severity.CRITICAL if is_out else Severity.WARNING),
            kind=kind,
            name=self.name,
            summary=what + f" ({running} of {counted(self._desired, 'replica')} running)" * is_counted,
            cause=cause,
            advice=advice,
            command=command or f"orch explain {quote(self.name)}",
            stack=self._snapshot.stack_name(self.service),
            **fields,
        )

    # ---- tasks that ended ------------------------------------------------------------------------

    def _exits(self, live: Task) -> list[Task]:
        """Returns the consecutive exits in a live task's slot, as far as they are known, newest first."""
        if not (count := live.restart_count + (live.status.state in _EXITS)):
            return []
        if not self._by_slot:
            for task in sorted(self._tasks, key=lambda task: -task.meta.created_at_unix_ms):
                if task.status.state in _EXITS:
                    self._by_slot.setdefault(slot_of(task), []).append(task)
        return self._by_slot.get(slot_of(live), [])[:count]

    def _is_unsteady(self, task: Task) -> bool:
        """Returns whether a restarted task has yet to run for clearly longer than its predecessors did."""
        up_ms = self._now_ms - (task.status.container.started_at_unix_ms or task.running_since_unix_ms)
        if up_ms >= defaults.RESTART_BACKOFF_RESET_MS:
            return False
        exits = self._exits(task)
        if exits and (exits[0].status.state == TASK_STATE_REJECTED or _is_periodic(exits[0])):
            return False
        between_ms = (each for each in map(uptime_ms, exits) if each < defaults.RESTART_BACKOFF_RESET_MS)
        return up_ms < defaults.STATUS_SETTLE_MS + 2 * max(between_ms, default=0)

    def _failure(self, task: Task, times: int) -> ClusterProblem:
        """Describes the last of some consecutive failures."""
        status, name, image = task.status, quote(self.name), task.spec.container.image
        repeats = f", {times} times in a row" if times > 1 else ""
        cause = f"{self._snapshot.task_name(task)} on {self._snapshot.node_name(task.node_id)}{repeats}: "
        if status.reason == types.FAILURE_REASON_OOM:
            words = ("memory", "ran out of memory", *self._memory_advice())
        elif status.reason == types.FAILURE_REASON_UNHEALTHY:
            words = ("health", "fails its health check", "Check the program and its healthcheck.", self._logs)
        elif status.reason == types.FAILURE_REASON_IMAGE:
            advice = "Check its name and tag, and run `orch login` if it is private. Build or load a local image again."
            words = ("image", f"cannot get its image {image}", advice, f"orch pull {quote(image)}")
        elif status.state == TASK_STATE_REJECTED or not status.container.started_at_unix_ms:
            command = "orch cluster policy" if status.reason == types.FAILURE_REASON_POLICY else f"orch explain {name}"
            words = ("rejected", "cannot start", "Correct this on the node, or in the stack file.", command)
        elif status.state == TASK_STATE_COMPLETE:
            advice = (
                "Keep the program in the foreground. If it is meant to end, set its restart condition to on-failure."
            )
            words = ("crash", "keeps exiting" if times > 1 else "has exited", advice, self._logs)
        else:
            words = (
                "crash",
                "keeps crashing" if times > 1 else "has just crashed",
                "Find the error in its output. It is restarted meanwhile.",
                self._logs,
            )
        output = self._snapshot.last_output(task)
        return self._problem(*words[:2], cause + failure_text(task), *words[2:], output=output, task_id=task.id)

    @property
    def _logs(self) -> str:
        return f"orch logs --tail 20 {quote(self.name)}"

    def _memory_advice(self) -> tuple[str, str]:
        limit = self.service.spec.task.resources.limits.memory_bytes
        if not limit or is_standalone(self.service):
            return "Give it more memory, or make it use less.", "orch stats --no-stream"
        advice = "Raise deploy.resources.limits.memory in the stack file, or use less. This doubles the limit for now."
        return advice, f"orch service update --limit-memory {-(-2 * limit // _MIB)}M {quote(self.name)}"

    def _not_restarted(self) -> tuple[list[Task], list[Task]]:
        ended = [task for task in self._tasks if task.desired_state == types.TASK_STATE_SHUTDOWN]
        return not_restarted(self.service, self._live, ended)

    def _given_up(self) -> Iterator[ClusterProblem]:
        """Yields a problem if slots have failed for good."""
        if is_job(self.service):
            run = current_run(self.service, self._tasks).values()
            failed = [slot.task for slot in run if slot.state is SlotState.FAILED]
            what = "has failed" + f" in {len(failed)} of {self._desired} tasks" * (self._desired > 1)
        elif len(self._live) < self._desired and not is_standalone(self.service):
            failed, what = self._not_restarted()[1], "has failed and is not restarted"
        else:
            return
        if last := max(failed, key=lambda task: task.status.timestamp_unix_ms, default=None):
            problem = self._failure(last, last.restart_count + 1)
            yield self._problem(
                "failed",
                what,
                f"{problem.cause}; its restart policy allows no more attempts",
                "Remove the cause, then start it again.",
                f"orch service restart {quote(self.name)}",
                output=problem.output,
                task_id=last.id,
                since_unix_ms=last.status.timestamp_unix_ms,
            )

    def _memory_kills(self) -> ClusterProblem | None:
        """Counts the recent kills since the last update, which may have raised the limit."""
        since_ms = max(self._now_ms - defaults.STATUS_RECENT_MS, self.service.update_status.started_at_unix_ms)
        kills = self._snapshot.memory_kills.get(self.name, {})
        count = sum(number for at_ms, number in kills.values() if at_ms >= since_ms)
        if count < defaults.STATUS_MEMORY_KILLS or not self._live:
            return None
        limit = self.service.spec.task.resources.limits.memory_bytes
        cause = f"killed {count} times in the last hour" + f" (its limit is {as_size(limit)})" * bool(limit)
        return self._problem("memory", "ran out of memory", cause, *self._memory_advice(), severity=Severity.WARNING)

    # ---- tasks that should run -------------------------------------------------------------------

    def _suspects(self) -> Iterator[Task]:
        """Yields the live tasks that are worth a closer look. That look is too slow for all tasks of a large deploy."""
        if len(self._up) == len(self._live) and not self._unsteady:
            return
        recent_ms, down = self._now_ms - defaults.STATUS_UNASSIGNED_MS, self._snapshot.down
        reasons: set[str] = set()
        for task in self._live:
            state = task.status.state
            if task.id in self._up:
                is_suspect = task.id in self._unsteady
            elif state <= types.TASK_STATE_PENDING and not task.restart_count:
                is_suspect = task.status.message not in reasons
                reasons.add(task.status.message)
            else:
                is_old = task.meta.created_at_unix_ms <= recent_ms
                is_suspect = is_old or task.restart_count > 0 or state > TASK_STATE_RUNNING or task.node_id in down
            if is_suspect:
                yield task

    def _task_problem(self, task: Task) -> ClusterProblem | None:
        status, name = task.status, self._snapshot.task_name(task)
        if status.state <= types.TASK_STATE_PENDING and (problem := self._unplaced(task)):
            return problem
        if task.node_id in self._snapshot.down:
            node = self._snapshot.node_name(task.node_id)
            left_ms = self._snapshot.replaced_at_unix_ms(task) - self._now_ms
            advice = (
                f"If the node is not back in {duration(left_ms)}, orch gives up the task. To do that now, drain it."
            )
            cause = f"{name} is on {node}, which is down"
            command, caused_by = f"orch node drain {quote(node)}", self._first_cause([task.node_id])
            return self._problem("node", "is affected by a node failure", cause, advice, command, caused_by=caused_by)
        if exits := self._exits(task):
            if not _is_periodic(exits[0]):
                return self._failure(exits[0], task.restart_count + (status.state in _EXITS))
        elif task.restart_count:
            cause = f"{name} has ended {counted(task.restart_count, 'time')} in a row"
            return self._problem("crash", "keeps crashing", cause, "Find the error in its output.", self._logs)
        return self._slow(task)

    def _first_cause(self, node_ids: Sequence[str]) -> str:
        return next((self._nodes[each].key for each in node_ids if each in self._nodes), "")

    def _unplaced(self, task: Task) -> ClusterProblem | None:
        refusals, name = (
            sorted(task.refusals, key=lambda each: each.filter != "resource"),
            self._snapshot.task_name(task),
        )
        unready = [key for each in refusals if each.filter == "ready" for key in each.node_ids]
        volume = next((each.volume for each in refusals if each.volume), "")
        # A node in trouble is the cause only if it is known to suit the service.
        is_only_choice = volume or all(each.filter == "ready" for each in refusals)
        used = unready if is_only_choice or not unready else {each.node_id for each in self._tasks}
        caused_by = self._first_cause([key for key in unready if key in used])
        if not is_unplaced(task) and not caused_by:
            return None
        reasons = "; ".join(refusal_text(self._snapshot, task, each) for each in refusals)
        filters, command = {each.filter for each in refusals}, ""
        if volume and (
            node := next((self._snapshot.node_name(key) for key in unready if key in self._snapshot.down), "")
        ):
            words = "volume", "is waiting for its data"
            advice = (
                f"Bring {node} back, and the task starts. Only to start it elsewhere WITHOUT its data, force a drain."
            )
            command = f"orch node drain --force {quote(node)}"
        elif volume:
            words, advice = ("volume", "is waiting for its data"), "Let that node take the task, or move the data."
            command = f"orch volume move {quote(volume)} NODE"
        elif "quota" in filters:
            words, command = ("quota", "is held back by a quota"), "orch quota ls"
            advice = "Use less, or ask an admin to raise the quota."
        elif "resource" in filters:
            words = "placement", "has no room"
            advice = "Lower deploy.resources.reservations, run fewer replicas, or add a node."
        else:
            words = "placement", "has no suitable node"
            advice = "Change what the service asks for, or change or add a node."
        if caused_by and not volume:
            advice = f"It starts when the node works again. Otherwise: {advice[0].lower()}{advice[1:]}"
        cause = f"{name} cannot be placed: {reasons or task.status.error or task.status.message}"
        since_ms = task.meta.created_at_unix_ms
        return self._problem(*words, cause, advice, command, since_unix_ms=since_ms, caused_by=caused_by)

    def _slow(self, task: Task) -> ClusterProblem | None:
        """Catches whatever else keeps a task from running."""
        status, name = task.status, self._snapshot.task_name(task)
        since_ms = max(task.meta.created_at_unix_ms, task.not_before_unix_ms)
        waited_ms, health = self._now_ms - since_ms, status.health
        if (
            health.failing_streak
            and self._now_ms - status.container.started_at_unix_ms >= defaults.STATUS_UNASSIGNED_MS
        ):
            cause = f"{name}: {counted(health.failing_streak, 'check')} in a row failed: {health.last_output.strip()}"
            advice = "Check the program and its healthcheck."
            return self._problem("health", "fails its health check", cause, advice, self._logs, task_id=task.id)
        is_assigned = status.state >= types.TASK_STATE_ASSIGNED
        limit_ms = defaults.STATUS_STARTING_MS if is_assigned else defaults.STATUS_UNASSIGNED_MS
        if waited_ms < limit_ms or status.state >= TASK_STATE_RUNNING:
            return None
        cause = f"{name} has not started for {duration(waited_ms)}: {status.error or status.message}"
        severity: dict[str, Any] = {"severity": Severity.WARNING} if is_assigned else {}
        return self._problem(
            "slow", "is slow to start", cause, "See what it waits for.", since_unix_ms=since_ms, **severity
        )

    # ---- the service as a whole ------------------------------------------------------------------

    def _without_tasks(self) -> ClusterProblem | None:
        """Explains replicas that do not even have a task."""
        service = self.service
        if service.waits_for or is_job(service) or len(self._live) >= max(self._desired, is_global(service)):
            return None
        if is_global(service) and service.HasField("global_nodes") and not self._desired:
            cause = f"no active node meets its constraints: {', '.join(service.spec.task.placement.constraints)}"
            advice = "Change the constraints, or label or activate a node."
            caused_by = self._first_cause([each.node_id for each in self._tasks])
            return self._problem(
                "placement", "has no suitable node", cause, advice, "orch node ls", caused_by=caused_by
            )
        missing = self._desired - len(self._live) - len(self._not_restarted()[0])
        since_ms = max([service.meta.updated_at_unix_ms, *(each.meta.updated_at_unix_ms for each in self._tasks)])
        if missing <= 0 or self._now_ms - since_ms < defaults.STATUS_UNASSIGNED_MS:
            return None
        cause = f"no task has been created for {counted(missing, 'replica')}"
        return self._problem("slow", "lacks replicas", cause, "See what happened to it.", since_unix_ms=since_ms)

    def _update(self, caused_by: str) -> Iterator[ClusterProblem]:
        service, name = self.service, quote(self.name)
        status = service.update_status
        fields: dict[str, Any] = {"severity": Severity.WARNING, "since_unix_ms": status.started_at_unix_ms}
        stack = self._snapshot.stacks.get(service.stack_id)
        if status.state in (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED):
            is_update = status.state == types.UPDATE_STATE_PAUSED
            advice, command = "Continue it when you are ready.", f"orch service resume {name}"
            if caused_by and is_update and can_roll_back(service):
                advice = f"Deploy a corrected version, continue with `{command}`, or roll back."
                command = f"orch service rollback {name}"
            what = f"has a paused {'update' if is_update else 'rollback'}"
            yield self._problem("update", what, status.message, advice, command, caused_by=caused_by, **fields)
        elif (
            status.is_automatic_rollback
            and status.state in (types.UPDATE_STATE_ROLLBACK_STARTED, types.UPDATE_STATE_ROLLBACK_COMPLETED)
            and self._now_ms - status.started_at_unix_ms < defaults.STATUS_ROLLBACK_MS
            and not (stack and stack.current.deployed_at_unix_ms > status.started_at_unix_ms)
        ):
            failed = (each for each in self._tasks if each.status.state in (TASK_STATE_FAILED, TASK_STATE_REJECTED))
            cause = "the new version did not come up"
            if last := next((each for each in failed if each.spec_version == service.previous_spec_version), None):
                failure = self._failure(last, 1)
                cause += f": {failure.cause}"
                fields |= {"output": failure.output, "task_id": last.id}
            advice = "The previous version is back. Deploy a corrected one."
            yield self._problem("update", "was rolled back", cause, advice, **fields)

    def dependency_problem(self, found: Mapping[str, list[ClusterProblem]]) -> ClusterProblem | None:
        """Returns a problem if the service waits for one that has a problem, or has waited for too long."""
        service = self.service
        cause = next((problem for each in service.spec.depends_on for problem in found.get(each.service, ())), None)
        since_ms = service.waits_since_unix_ms
        if cause is None and self._now_ms - since_ms < defaults.STATUS_STARTING_MS:
            return None
        problem = self._problem(
            "dependency",
            "is waiting for a dependency",
            f"it {service.waits_for}",
            "It starts by itself when the dependency is ready.",
            f"orch explain {quote(cause.name if cause else self.name)}",
            since_unix_ms=since_ms,
        )
        return replace(problem, caused_by=cause.key) if cause else replace(problem, severity=Severity.WARNING)


def _is_periodic(task: Task) -> bool:
    return task.status.state == TASK_STATE_COMPLETE and (task.HasField("job_iteration") or has_finished_its_work(task))
